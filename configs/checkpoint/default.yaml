enabled: true
every_s: null  # null: 300, or more for costly or slow writes
every_steps: 0  # > 0: at multiples of this step count instead
keep_last: 2
keep_every: 0  # > 0: also keep the first checkpoint of every so many steps
dir: ""  # "": <run_dir>/checkpoints
bytes_per_s_max: 0.0  # of each node's writing; 0: no limit
stall_timeout_s: 600.0  # a checkpoint is given up if no node makes progress this long
deduplicate: true  # replicated state is written once; false: once by each node
verify: always  # always | sampled | off
data_stage: 0  # above the saved run's: the data starts anew, all else resumes
override_hyperparameters: false  # a resume takes changed optimizer settings, as with --continue
mtbf_s: 0.0  # the job's mean time between failures, for all intervals; 0: by its size and history
remote: ""  # s3://bucket/prefix, gs://, az://, hdfs://, file://; "": no copies in an object store
remote_every_s: null  # null: 1800, or less on machines that may vanish
remote_every_steps: 0  # > 0: instead, the first checkpoint in each so many steps
remote_keep_last: 2
remote_keep_every: 0
remote_bytes_per_s_max: 0.0  # 0: no limit
remote_streams: null  # concurrent requests of each node; null: 4, or 32 for direct uploads
remote_end_s: 600.0  # for uploading the last checkpoint at the end; 0: no upload

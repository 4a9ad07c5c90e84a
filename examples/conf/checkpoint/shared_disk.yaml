# checkpoint=shared_disk: rare, rate-limited checkpoints on a file system that others use too.
dir: ~/checkpoints/${vars.name}
every_s: 30m
bytes_per_s_max: 200MB/s
keep_last: 3
keep_every: 10000

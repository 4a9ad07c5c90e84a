nnodes: 1
min_nodes: 0  # > 0: the job is elastic, and nnodes or local_nodes is its maximum
last_call_s: 10.0  # how long an elastic job waits for more nodes before it resizes
global_accumulation: 0  # > 0: accumulation steps times the world size, at every size
nproc_per_node: 1
node_rank: 0
local_nodes: 0  # > 0: this many nodes on this machine
spares: 0  # nodes more that wait, and take the place of one that is lost
rdzv_endpoint: ""  # host:port of the coordinator, for nnodes > 1
rdzv_id: ""  # equal on every host of one launch; may change when the run resumes
bind: 127.0.0.1
host: 127.0.0.1  # address under which other nodes reach this one
run_id: ""  # "": kept in the run directory
run_dir: ""  # "": ./ftrain-runs/<script name>
log_dir: ""  # "": <run_dir>/logs
log_attempts: 20  # newest attempts whose logs are kept, besides the first three
tee: "3"  # 0 none, 1 stdout, 2 stderr, 3 both, or per local rank: "0:1,1:3"
redirects: "0"
max_restarts: 3  # in a row without getting any further; the next failure ends the run
outage_timeout_s: 600.0  # the sum of the delays between restarts for an error that can pass; 0: it fails like any other
outage_restarts: null  # the restarts for such an error; 0: they count towards max_restarts; null: 10, or 0 if max_restarts is set
run: auto  # which saved run to continue: auto, new (--new), continue (--continue), or a run's number
resume_from: ""  # a glob of the script's own checkpoints
resume_args: null  # added to its arguments if that matches, with {path} and {step} filled in
start_over: auto  # if a restarted script does not resume: stop, or continue; auto: stop unless max_restarts is set
watch: false  # run the job as torchrun would, and only report; preset=watch sets it
attach: false  # attach the first supported trainer that starts to train
preload: []  # modules imported once by the fork server
preload_imports: true  # also the libraries that the script imports first, if safe
disabled_features: []  # optional features that the ranks leave off, or [all]
stop_grace_s: 30.0
drain: false  # SIGTERM to one node moves its ranks to a spare; the job goes on
replace_timeout_s: 0.0  # the job stops if a lost node is not replaced; 0: it waits
threads_per_rank: 0  # 0: cores / local ranks
join_timeout_s: 600.0  # how long another host waits for the coordinator to be there
rejoin_timeout_s: 60.0  # ... and to be there again, once it was
role: default  # the ranks' ROLE_NAME
virtual_local_rank: false  # each rank sees one GPU, and LOCAL_RANK=0
share_gpu: false  # all ranks of a host use its first GPU, for tests and rehearsals
numa_binding: ""  # node, socket, exclusive or core-complex
duplicate_stdout_filters: []  # matching lines also go to filtered_stdout.log
duplicate_stderr_filters: []

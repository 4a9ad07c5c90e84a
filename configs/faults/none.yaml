schedule: []  # any number of faults, each with the keys of the single fault below
seed: 0
replay: ""  # path of a faults.jsonl, or of a run directory

# One single fault, without writing a schedule: faults.kind=sigkill faults.at_step=50
kind: ""  # sigkill sigstop segfault exit exception gil_hang oom skip_collective slow_rank
#           slow_loader hung_loader bit_flip (in a rank), node snapshot_manager fork_server agent
#           bad_node slow_link cut_link flapping_link slow_snapshot_manager slow_fork_server
#           slow_agent (of a node), coordinator slow_coordinator fleet_coordinator slow_disk
#           full_disk failing_disk, nan_once nan_on_node nan_batch spike gradient_flip
at_step: -1  # at most one of at_step, at_s and mtbf_s; with none of them: at step 20
at_s: -1.0
mtbf_s: -1.0
count_max: 1  # for mtbf_s
rank: -1  # -1: random, from seed
node: -1
group: -1  # replica group, in a fleet; also for faults of the schedule that name none
phase: any  # any | forward_backward | optimizer | boundary | recovery
delay_s: 0.0
resume_s: -1.0  # sigstop: SIGCONT after this long; < 0 never
down_s: 0.0  # a coordinator or a node stays down this long
duration_s: -1.0  # of a fault that lasts; < 0: until the job ends
factor: 4.0  # slowdowns: the step, or the helper process, is this many times slower; spike
peer: -1  # link faults: the node at the other end; -1: every other node
direction: send  # link faults, seen from `node`: send | receive | both
bytes_per_s: 1000000.0  # slow_link, slow_disk
latency_s: 0.1  # slow_disk: of each open and sync
period_s: 2.0  # flapping_link: down for half of it, then up

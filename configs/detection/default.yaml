enabled: true
hang_s: 3.0  # limit is max(hang_s, hang_steps x median step)
hang_steps: 10.0
gil_busy_s: 60.0
user_stall_s: 600.0
user_warn_s: 30.0
stall_timeout_s: 0.0  # a reported stall then stops the job; 0: it waits
poll_s: 0.25
node_lease_s: 5.0
suspect_steps: 10  # a NaN this soon after a restore: older state is restored; 0: off
diagnosis: true  # record collectives, and compare the ranks of the whole job
record_collectives: sampled  # sampled | always
slow_ratio: 1.25  # a rank or link is slow if it makes steps this many times longer
stragglers: report  # report | swap
digest_every_steps: null  # compare replicas; 0: never; null: 100, or more if that is costly
loader_stall_s: 30.0  # an idle data loader that other ranks wait for
node_failures_max: 2  # failures of one node's ranks that quarantine it; 0: never
stop_timeout_s: 60.0
quarantine_s: 1800.0
swaps_per_hour_max: 4
spare_timeout_s: 120.0
health_command: ""  # must exit with 0 before a node is admitted
health_timeout_s: 120.0

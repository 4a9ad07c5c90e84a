enabled: true
overhead_max: null  # share of the time to spend on snapshots and parity; null: 0.03 at most
every_steps: null  # null: by the cost and the failure rate
replicated_every_s: 1.0  # at most, while other replica groups have the same state
slots: 3
lean: auto  # two slots, fewer snapshots: auto (if memory is short) | always | never
chunk_bytes: 16777216
memory_share_max: 0.5  # of the memory available at start
finish_capture_s: 0.2
barrier_s_max: 10.0
verify_restore: true
rehash: true
parity: 1  # nodes of a group that may be lost at once, where their state is on no other node
group: 8  # nodes that protect each other
rack: ""
interfaces: ""  # for snapshot traffic, such as "ib0,ib1"; "": that of launch.host
parity_bytes_per_s_max: 0.0
parity_lag_max: null  # snapshot intervals that parity may lag; 0: no limit; null: by the budget
parity_wait_s_max: 10.0  # longest wait for parity; 0: only warn
parity_wait_share_max: 0.25  # long-run share of time spent waiting for parity
scrub_every_s: null  # null: 60, or more while node losses are rare; 0: never
node_mtbf_s: 3.6e7
rack_mtbf_s: 0.0

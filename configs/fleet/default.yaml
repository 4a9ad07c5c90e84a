groups: 0
groups_min: 1
coordinator: ""
group: -1
directory: ""  # set by --replica-groups for the groups that it starts
run_id: ""
bind: 127.0.0.1
host: ""
port: 0
extra_addresses: []
connections: 1
congestion: ""
measure_links: true
gather_s: 20.0
silence_s: 0.5
idle_timeout_s: 10.0
join_timeout_s: 600.0

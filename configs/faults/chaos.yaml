# Something breaks about every 15 s, for ever: Poisson arrivals of the common kinds.
defaults:
  - none
  - _self_

schedule:
  - {kind: sigkill, mtbf_s: 40.0, count_max: 1000000}
  - {kind: segfault, mtbf_s: 120.0, count_max: 1000000}
  - {kind: sigstop, mtbf_s: 120.0, count_max: 1000000}
  - {kind: gil_hang, mtbf_s: 240.0, count_max: 1000000}
  - {kind: snapshot_manager, mtbf_s: 120.0, count_max: 1000000}
  - {kind: fork_server, mtbf_s: 120.0, count_max: 1000000}
  - {kind: node, mtbf_s: 240.0, count_max: 1000000}
  - {kind: coordinator, mtbf_s: 240.0, count_max: 1000000}

# @package _global_
# Run the job as torchrun would, and report what ftrain would have done.
launch:
  watch: true
  max_restarts: 0
  start_over: continue
  outage_timeout_s: 0.0
  tee: "0"
snapshot:
  enabled: false

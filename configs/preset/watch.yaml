# @package _global_
# Run the job as torchrun would, and report what ftrain would have done.
launch:
  watch: true
  max_restarts: 0
  start_over: continue
  outage_timeout_s: 0.0
  tee: "0"
  preload_imports: false
  # All but diagnosis, and the step counter that it needs.
  disabled_features:
    - argument_errors
    - cached
    - compile_caches
    - debugger
    - disk_space
    - fingerprints
    - late_imports
    - launcher_guard
    - nan_origin
    - overflows
    - overhead_budget
    - repeated_warnings
    - resize_check
    - resize_warning
    - restart_check
    - shared_memory
    - skip_init
    - spikes
    - trackers
    - trainer_files
    - unsaved_values
    - warm_spares
    - worker_signals
snapshot:
  enabled: false

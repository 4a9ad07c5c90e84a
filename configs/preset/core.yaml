# @package _global_
# Snapshots, parity, checkpoints, the non-finite check and diagnosis, with the optional features
# that keep a stop, a restart or a trainer's files right.
launch:
  disabled_features:
    - argument_errors
    - cached
    - debugger
    - disk_space
    - fingerprints
    - late_imports
    - nan_origin
    - overflows
    - repeated_warnings
    - resize_check
    - resize_warning
    - restart_check
    - skip_init
    - spikes
    - trackers
    - unsaved_values
    - warm_spares

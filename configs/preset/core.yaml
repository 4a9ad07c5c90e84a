# @package _global_
# Snapshots, parity, checkpoints, the non-finite check and diagnosis, with the optional features
# that keep a stop, a restart or a trainer's files right. Two of those are less obvious:
# - trackers names a trainer's output folder, which decides the run that a launch continues.
# - resize_check lets OneCycleLR finish after a resize, and keeps ranks whose random numbers have
#   come apart from being blamed for corruption.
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
    - resize_warning
    - restart_check
    - skip_init
    - spikes
    - unsaved_values
    - warm_spares

"""Imports the features that every Session has.  Each registers its own observer."""

# ruff: noqa: F401
import ftrain.runtime.budget.observer
import ftrain.runtime.check.observer
import ftrain.runtime.diagnosis.observer
import ftrain.runtime.experiment.observer
import ftrain.runtime.in_place.survivor
import ftrain.runtime.initial_weights.observer
import ftrain.runtime.monitor.progress
import ftrain.runtime.monitor.step_trace
import ftrain.runtime.monitor.uneven
import ftrain.runtime.monitor.updates
import ftrain.runtime.numerics.audit
import ftrain.runtime.numerics.faults
import ftrain.runtime.numerics.non_finite
import ftrain.runtime.numerics.overflows
import ftrain.runtime.numerics.spikes
import ftrain.runtime.observers.faults
import ftrain.runtime.own_checkpoints.adoption
import ftrain.runtime.pipeline.observer
import ftrain.runtime.state.kept_by_name
import ftrain.runtime.state.replica_comparison
import ftrain.runtime.state.resizing
import ftrain.runtime.trackers.observer
import ftrain.runtime.unsaved.check
from ftrain.runtime.observers.base import standard_observers

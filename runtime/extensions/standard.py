"""Imports the features that every Session has.  Each registers its observer.

``optional.py`` has those that only some jobs import.
"""

# ruff: noqa: F401
import ftrain.runtime.extensions.checks.kept_by_name
import ftrain.runtime.extensions.checks.step_trace
import ftrain.runtime.extensions.diagnosis.observer
import ftrain.runtime.extensions.experiment.observer
import ftrain.runtime.extensions.fast_restart.in_place.survivor
import ftrain.runtime.extensions.numerics.audit
import ftrain.runtime.extensions.numerics.faults
import ftrain.runtime.extensions.numerics.non_finite
import ftrain.runtime.extensions.numerics.verified
import ftrain.runtime.extensions.own_checkpoints.adoption
import ftrain.runtime.extensions.resize.check
import ftrain.runtime.extensions.resize.draws
import ftrain.runtime.extensions.resize.schedule_end
import ftrain.runtime.extensions.trackers.observer
import ftrain.runtime.step.observers.budget
import ftrain.runtime.step.observers.faults
import ftrain.runtime.step.observers.long_work
import ftrain.runtime.step.observers.progress
import ftrain.runtime.step.observers.replica_comparison
import ftrain.runtime.step.observers.uneven
import ftrain.runtime.step.observers.updates
from ftrain.runtime.step.observers.base import standard_observers

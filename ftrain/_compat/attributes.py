"""Keeps the released attributes and methods of a class working after they have moved."""

from __future__ import annotations

from operator import attrgetter
from typing import Any, TypeVar

_Class = TypeVar("_Class", bound=type)

# Class -> released attribute -> the dotted path from an instance to where it is today.
ATTRIBUTES: dict[str, dict[str, str]] = {
    # launch/coordinator/
    "FirstCause": {"hear": "on_report", "follow": "on_phase"},
    "JobLapses": {"hear": "on_report"},
    "JobWaits": {"update": "on_phase"},
    "ProtectionCosts": {"hear": "on_report"},
    # runtime/extensions/replicas/ and runtime/integrations/
    "Bucket": {"words": "metadata"},
    "FleetMember": {
        "bytes_healed": "fetched_bytes",
        "end": "end_loop_body",
        "ends": "end_requested",
        "gathering": "accumulating",
        "moving": "before_update",
        "sees_off": "take_departure",
        "standing": "round_state",
        "whole": "state_intact",
    },
    "Gradients": {"done": "carried_passes", "moves": "updates", "now": "current"},
    "Standing": {"came": "set_joining_step", "move": "withdraw", "stand": "offer"},
    "TrainerGroup": {"terms": "matching_settings"},
    # runtime/state/
    "DataPosition": {
        "deal": "shard_batches",
        "deal_samples": "shard_samples",
        "deal_turns": "shard_turns",
        "dealt": "sharded_over_groups",
        "order_terms": "order_settings",
        "terms": "matching_settings",
    },
    # runtime/step/
    "StepLifecycle": {
        "keeper": "generation.backend",
        "records": "generation.records",
        "unsaved_names": "run.unsaved_names",
        "configure_loop": "loop.configure",
        "on_stop": "loop.on_stop",
        "on_update": "loop.on_update",
        "may_end_late": "loop.may_end_late",
        "enters_skips": "loop.enters_skips",
        "overlap_closures": "loop.overlap_closures",
        "roll_back": "guard.roll_back",
        "check_state": "guard.check_state",
        "idle": "_status.idle",
        "flush_records": "_recorder.flushes",
        "bookkeeping": "_timer.durations",
    },
    "Rollback": {
        "vetoes": "obstacles.vetoes",
        "in_loop": "obstacles.in_loop",
        "warming_up": "obstacles.warming_up",
        "step_ended": "obstacles.step_ended",
        "known_obstacle": "obstacles.known",
        "position_read": "replacement.position_read",
        "before_step": "replacement.before_step",
        "join": "replacement.join",
        "first_environment": "replacement.first_environment",
        "restoring": "replacement.restoring",
    },
}


def released_attributes(cls: _Class) -> _Class:
    """Give a class a forwarding property for each of its rows in :data:`ATTRIBUTES`."""
    for name, path in ATTRIBUTES[cls.__name__].items():
        setattr(cls, name, _forwarding(path))
    return cls


def _forwarding(path: str) -> property:
    owner, _, name = path.rpartition(".")

    def assign(instance: object, value: Any) -> None:
        setattr(attrgetter(owner)(instance) if owner else instance, name, value)

    return property(attrgetter(path), assign)

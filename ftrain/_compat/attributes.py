"""Keeps the released attributes and methods of a class working after they have moved."""

from __future__ import annotations

from operator import attrgetter
from typing import Any, TypeVar

_Class = TypeVar("_Class", bound=type)

# Class -> released attribute -> the dotted path from an instance to where it is today.
ATTRIBUTES: dict[str, dict[str, str]] = {
    # recovery/protocol/membership/
    "Membership": {},
    # launch/coordinator/
    "FirstCause": {"hear": "on_report", "follow": "on_phase"},
    "JobLapses": {"hear": "on_report"},
    "JobWaits": {"update": "on_phase"},
    "ProtectionCosts": {"hear": "on_report"},
    # runtime/step/
    "StepLifecycle": {},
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

"""Make a failing schedule as short as it can be while it still fails."""

from __future__ import annotations

from dataclasses import replace

from shrinking import fewest
from sim_cluster import Machines, simulate
from sim_schedule import Schedule


def failure(schedule: Schedule, machines: Machines | None = None) -> str:
    """What goes wrong in a schedule, or ""; any error of a machine counts."""
    try:
        simulate(schedule, machines)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return ""


def shrink(schedule: Schedule, machines: Machines | None = None) -> Schedule:
    """The same with as few faults as still fail."""
    faults = fewest(schedule.faults, lambda few: failure(replace(schedule, faults=few), machines))
    return replace(schedule, faults=faults)

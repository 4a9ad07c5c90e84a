"""The texts that tell the user about a node's memory plan.

``memory_planner.py`` joins these phrases into its notices, warnings and errors.
``protocol/memory_plan.py`` defines the plans, the node's ``StateSize`` and its ``Room``.
"""

from __future__ import annotations

from ftrain.comms.protocol.messages import MemoryLevel
from ftrain.snapshot.memory import in_words
from ftrain.snapshot.protocol.memory_plan import (
    MemoryPlan,
    Room,
    StateSize,
    budget_bytes,
    margin_bytes,
)

# These explain why the user's settings rule out a step down. "They" are the snapshots.
LEAN_FORBIDDEN = "snapshot.lean=never forbids fewer slots"
CHECKPOINTS_FORBIDDEN = (
    "They can't give way further, because checkpoint=off leaves no other copy: turn checkpoints "
    "on, or raise the job's memory limit"
)


def choice_text(plan: MemoryPlan) -> str:
    """Name what a plan keeps, as in ``2 slots per rank and parity``."""
    if plan.level is MemoryLevel.CHECKPOINTS:
        return "checkpoints alone"
    slots = f"{plan.slots} slots per rank"
    return f"{slots} and parity" if plan.parity_bytes else slots


def coverage_text(plan: MemoryPlan, *, replicated: bool, checkpoints: bool) -> str:
    """Say where the state comes from under this plan, after a rank fails or a node is lost.

    ``replicated`` says that other nodes hold the same state, and ``checkpoints`` that the job
    writes checkpoints.
    """
    if plan.level is MemoryLevel.CHECKPOINTS:
        return "Any failure goes back to the newest checkpoint, and the ranks pause to write each"
    source = "goes back to the newest checkpoint" if checkpoints else "loses all steps"
    if plan.parity_bytes:
        source = "is rebuilt from parity"
    elif replicated:
        source = "is copied from the other nodes"
    return f"A failed rank restarts from memory, and a lost node {source}"


def large_state_text(state: StateSize, room: Room) -> str:
    """Give the state's size as the reason why two slots are the default."""
    return f"the state is {100 * state.slot_bytes / room.limit_bytes:.0f} % of the memory"


def no_room_text(wanted: MemoryPlan, state: StateSize, room: Room) -> str:
    """Say what the plan ``wanted`` needs, and which limit keeps it from fitting."""
    most_bytes = budget_bytes(state, room)
    limit = "snapshot.memory_share_max allows"
    if most_bytes < room.allowed_bytes:
        margin = in_words(margin_bytes(state, room.limit_bytes))
        limit = f"the job and a margin of {margin} leave"
    return (
        f"{choice_text(wanted)} need {in_words(wanted.nbytes)}, and {limit} {in_words(most_bytes)}"
    )


def refusal_text(least: MemoryPlan, state: StateSize, room: Room, *, lean: bool) -> str:
    """Return the error for a rank whose snapshots fit at no level, with advice.

    ``least`` is the smallest plan that has snapshots. ``lean`` says that it already has the fewest
    slots, because lean mode is allowed.
    """
    fewer = "no lower snapshot.slots would help, so " if lean else "lower snapshot.slots, "
    return (
        f"on this node, {no_room_text(least, state, room)}: {fewer}raise the job's memory limit "
        "or snapshot.memory_share_max, or switch snapshots off with snapshot=off"
    )


def shortage_text(free_bytes: int, held_bytes: int, limit_bytes: int, *, killed: bool) -> str:
    """Describe the shortage behind a step down: an OOM kill, or too little free memory."""
    held = f"snapshots held {in_words(held_bytes)} of {in_words(limit_bytes)}"
    if killed:
        return f"the kernel killed a process for lack of memory while {held}"
    return f"only {in_words(free_bytes)} of memory were free while {held}"

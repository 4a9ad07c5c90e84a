"""Chooses how much host memory the snapshots of one node take.

The plan is the highest :class:`MemoryLevel` that leaves a margin free for the job:

- ``FULL``: all configured slots, and parity.  A *slot* holds one snapshot of one rank.
- ``LEAN``: two slots per rank, and parity.
- ``NO_PARITY``: two slots per rank.
- ``CHECKPOINTS``: no snapshots.

The snapshot manager (``snapshot/memory_planner.py``) calls :func:`plan_memory` when the ranks
reserve their slots, and again when the job later needs more memory.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from ftrain.comms.protocol.messages import MemoryLevel
from ftrain.snapshot.protocol.custody import LEAN_SLOTS

# A state that is larger than this share of the memory is lean by default.
LARGE_STATE = 0.04
# The share of the memory that snapshots leave free.
MARGIN = 0.05
# The margin is at most this many times the state, since a small state has little to give back.
_MARGIN_STATES = 4
# Parity is held for two rounds: the one that protects, and the one being computed.
_PARITY_ROUNDS = 2


@dataclass(frozen=True, slots=True)
class StateSize:
    """The size of the training state of all ranks of a node."""

    slot_bytes: int  # the part of which each snapshot has its own copy
    frozen_bytes: int = 0  # the frozen tensors, which all snapshots share
    parity_share: float = 0.0  # one round's parity as a share of `nbytes`; 0 if none is needed

    @property
    def nbytes(self) -> int:
        """The size of one snapshot."""
        return self.slot_bytes + self.frozen_bytes


@dataclass(frozen=True, slots=True)
class Room:
    """How much memory a node has for snapshots."""

    limit_bytes: int  # the node's total, or its cgroup's limit
    usable_bytes: int  # what would be free without snapshots
    allowed_bytes: int  # the most that `snapshot.memory_share_max` allows


@dataclass(frozen=True, slots=True)
class SlotRules:
    """What the user's settings allow."""

    slots: int  # per rank at the highest level, including the one that parity keeps
    may_be_lean: bool = True  # False with `snapshot.lean=never`
    lean_above: float = LARGE_STATE  # a state above this share of the memory is lean by default


@dataclass(frozen=True, slots=True)
class MemoryPlan:
    """What a node's snapshots take at one level."""

    level: MemoryLevel
    slots: int  # per rank
    parity_bytes: int
    nbytes: int  # the total of slots, frozen tensors and parity


def plan_memory(
    state: StateSize, room: Room, rules: SlotRules, ceiling: MemoryLevel = MemoryLevel.FULL
) -> MemoryPlan:
    """Return the plan that protects most and fits, at the level ``ceiling`` or below.

    There always is one, because the lowest level takes no memory.
    """
    ceiling = min(ceiling, default_level(state, room.limit_bytes, rules))
    most_bytes = budget_bytes(state, room)
    return next(
        plan
        for plan in possible_plans(state, rules)
        if plan.level <= ceiling and plan.nbytes <= most_bytes
    )


def default_level(state: StateSize, limit_bytes: int, rules: SlotRules) -> MemoryLevel:
    """Return the level that applies while memory is not short."""
    is_large = rules.may_be_lean and state.slot_bytes > rules.lean_above * limit_bytes
    return MemoryLevel.LEAN if is_large else MemoryLevel.FULL


def budget_bytes(state: StateSize, room: Room) -> int:
    """Return the most memory that a plan may take."""
    left_bytes = room.usable_bytes - margin_bytes(state, room.limit_bytes)
    return max(0, min(room.allowed_bytes, left_bytes))


def margin_bytes(state: StateSize, limit_bytes: int) -> int:
    """Return how much memory snapshots leave free, so that they can shrink before it runs out."""
    return min(int(MARGIN * limit_bytes), _MARGIN_STATES * state.nbytes)


def possible_plans(state: StateSize, rules: SlotRules) -> Iterator[MemoryPlan]:
    """Yield the plan of each level that the settings allow, from the highest down."""
    parity_bytes = int(_PARITY_ROUNDS * state.parity_share * state.nbytes)

    def plan(level: MemoryLevel, slots: int, parity_bytes: int) -> MemoryPlan:
        nbytes = slots * state.slot_bytes + state.frozen_bytes + parity_bytes
        return MemoryPlan(level, slots, parity_bytes, nbytes)

    yield plan(MemoryLevel.FULL, rules.slots, parity_bytes)
    fewest_slots = min(rules.slots, LEAN_SLOTS)
    if rules.may_be_lean:
        yield plan(MemoryLevel.LEAN, fewest_slots, parity_bytes)
    else:
        # Lean mode is forbidden, so give up only the slot that was kept for parity.
        fewest_slots = max(fewest_slots, rules.slots - bool(parity_bytes))
    yield plan(MemoryLevel.NO_PARITY, fewest_slots, 0)
    yield MemoryPlan(MemoryLevel.CHECKPOINTS, 0, 0, 0)

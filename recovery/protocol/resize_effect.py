"""Judges the learning rates of the first updates after a resize.

``rates`` has a row for the saved state and one for each update since, with an entry for each
parameter group.  A restored scheduler gives the first update its saved rate, so a jump shows in
one of the first two.  The later ones show how fast the schedule moves by itself.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

UPDATES = 4
_SUSPECTS = 2  # the first updates, in which a change may be the resize's
_JUMP = 0.05  # of the rate

_Rates = Sequence[Sequence[float]]


@dataclass(frozen=True, slots=True, kw_only=True)
class ResizeEffect:
    """What the updates were before a resize at ``step``, and after it.  None: not observed."""

    step: int
    world_size: int
    world_size_before: int
    batch: int | None
    batch_before: int | None
    batch_unit: str  # "samples", or "batches" where their size is unknown
    lr: float | None
    lr_before: float | None
    jumps: bool


def first_change(rates: _Rates) -> tuple[float, float] | None:
    """The saved rate and the next other one, of the first group that has a rate."""
    if not (groups := _groups(rates)):
        return None
    saved, *later = next(filter(any, groups), groups[0])
    return saved, next((one for one in later[:_SUSPECTS] if one != saved), saved)


def jump(rates: _Rates, growth: float) -> tuple[float, float] | None:
    """The rates before and after a jump in any group.  Until there are :data:`UPDATES` of them,
    a fast schedule looks like a jump too."""
    for group in _groups(rates):
        slope = max((b - a for a, b in pairwise(group[_SUSPECTS:])), key=abs, default=0.0)
        for before, after in pairwise(group[: _SUSPECTS + 1]):
            allowed = abs(slope)
            if (after - before) * slope > 0:  # an earlier update may have covered several new ones
                allowed *= 1 + max(1, 1 / growth)
            if not abs(after - before) <= max(allowed, _JUMP * max(abs(before), abs(after))):
                return before, after
    return None


def has_stopped(before: Sequence[float], now: Sequence[float]) -> bool:
    """Whether the rates were positive, and no update can do any good now."""
    return any(one > 0 for one in before) and bool(now) and not any(one > 0 for one in now)


def _groups(rates: _Rates) -> list[tuple[float, ...]]:
    return list(zip(*rates, strict=False)) if len(rates) > 1 else []

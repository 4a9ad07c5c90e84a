"""Follows the updates that a loss scaler skips, and decides when the job has stopped learning.

A *streak* begins with a skipped update, and ends with one that is applied at a usable scale.  It is
normal for as long as the scale keeps falling towards one that may work, however high it began.

The streak is in each checkpoint's state, so retention knows of it before any alarm is due.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

STATE_KEY = "overflows"  # in a rank's small state
MANIFEST_KEY = "overflows_since_step"  # in a manifest's ``extra``
UPDATES_MIN = 20
SCALE_MIN = 2.0**-24  # float16's smallest number: a lower scale rounds a gradient of 1 to zero


@dataclass(frozen=True, slots=True)
class Streak:
    """The updates since the first skipped one, which began at ``step``."""

    step: int
    lowest_scale: float
    updates: int = 1
    skipped: int = 1
    unchanged: int = 0  # updates since the scale last fell
    stopped: bool = False  # no healthy loss scale explains it

    def __str__(self) -> str:
        return (
            f"{self.skipped} of the {self.updates} updates since were skipped, at a loss scale "
            f"as low as {self.lowest_scale:.3g}"
        )


def after_update(
    streak: Streak | None, step: int, skipped: float, scale: float, hysteresis: int = 1
) -> Streak | None:
    """The streak after the update that began at ``step``.

    ``hysteresis``: the number of overflows that the scaler takes to lower its scale.
    """
    usable = scale >= SCALE_MIN
    if streak is None:
        return Streak(step, scale) if skipped else None
    if usable and not skipped:
        return None
    unchanged = 0 if scale < streak.lowest_scale else streak.unchanged + 1
    updates = streak.updates + 1
    stuck = unchanged >= UPDATES_MIN + hysteresis
    return replace(
        streak,
        lowest_scale=min(scale, streak.lowest_scale),
        updates=updates,
        skipped=streak.skipped + bool(skipped),
        unchanged=unchanged,
        stopped=streak.stopped or stuck or (not usable and updates >= UPDATES_MIN),
    )


def saved_streak(state: Mapping[str, Any]) -> Streak | None:
    """The streak at a saved boundary.  A GPU's newest updates were saved before they were read."""
    streak = Streak(*state["streak"]) if state.get("streak") else None
    for update in state.get("unread", ()):
        streak = after_update(streak, *update)
    return streak

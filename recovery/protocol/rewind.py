"""Decides how far a job goes back after a lasting spike, and which checkpoints that needs.

A rewind leaves out the updates around the onset, and restores the newest checkpoint before them.
If trouble returns soon after that range, the next range includes it and reaches twice as far.  When
the budget is used up the job stops before the range, and the range is withdrawn: it did not help.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from ftrain.comms.protocol.messages import Skip
from ftrain.recovery.protocol.membership.replay import Rewind
from ftrain.recovery.protocol.spikes import LASTING_UPDATES

# All in updates.
BEFORE_ONSET, AFTER_ONSET = 10, LASTING_UPDATES
RECURS_WITHIN = 100  # after the end of the last range
BUDGET_WINDOW = 1000  # in which `numerics.rewinds_max` holds
DEPTH = 100  # a checkpoint this far before the newest is kept
_START_OVER_MAX = 1000  # a run this young goes back to its start if no checkpoint is old enough


@dataclass(frozen=True, slots=True)
class RunExtent:
    """The step of the run's oldest usable checkpoint, and its total steps (0: unknown)."""

    oldest: int | None = None
    total_steps: int = 0


def recurring(rewinds: Sequence[Rewind], onset: int, update_steps: int) -> Rewind | None:
    """The last rewind, if trouble at ``onset`` shows that it has not helped."""
    if not rewinds:
        return None
    last, near = rewinds[-1], RECURS_WITHIN * update_steps
    return last if last.skip.step - near <= onset < last.end + near else None


def used_budget(rewinds: Sequence[Rewind], onset: int, update_steps: int) -> int:
    """How many rewinds count against one at ``onset``; a range that grew counts as a whole."""
    earlier = recurring(rewinds, onset, update_steps)
    recent = sum(abs(onset - one.end) < BUDGET_WINDOW * update_steps for one in rewinds)
    return max(recent, earlier.widenings + 1 if earlier else 0)


def plan_rewind(
    rewinds: Sequence[Rewind], onset: int, update_steps: int, run: RunExtent
) -> Rewind | None:
    """The range to leave out; None: the run has no state from before ``onset``."""
    earlier = recurring(rewinds, onset, update_steps)
    widenings = earlier.widenings + 1 if earlier else 0
    unit = update_steps << widenings
    first = min(onset, earlier.skip.step) if earlier else onset
    start = first - min(BEFORE_ONSET * unit, first // update_steps * update_steps)
    end = max(onset + AFTER_ONSET * unit, earlier.end if earlier else 0)
    if run.oldest is not None and run.oldest > start:
        if DEPTH * update_steps < run.oldest <= first:
            start = run.oldest
        elif first > _START_OVER_MAX * update_steps:
            return None
    if run.total_steps > onset:
        end = min(end, run.total_steps)
    return Rewind(Skip(start, end - start, runs_body=True), update_steps, widenings)


def pins(steps: Collection[int], rewinds: Sequence[Rewind], update_steps: int) -> tuple[int, ...]:
    """The checkpoints among ``steps`` that a rewind may need: at most three.

    They are one that is ``DEPTH`` before the newest, the next one, which takes its place later, and
    one for widening a recent range.
    """
    if not steps:
        return ()
    newest, oldest, depth = max(steps), min(steps), DEPTH * update_steps
    horizon = max(oldest, newest - depth)
    wanted = [horizon, min((step for step in steps if step > horizon), default=horizon)]
    if rewinds and newest < rewinds[-1].end + 2 * RECURS_WITHIN * update_steps:
        wanted.append(max(oldest, rewinds[-1].skip.step - depth))
    return tuple(sorted({max(step for step in steps if step <= pin) for pin in wanted}))

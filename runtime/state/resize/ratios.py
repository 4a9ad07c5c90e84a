"""Tells a number that the script computes from the world size from one that the user has edited."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass

# A length in whole epochs follows the ranks only roughly, since each epoch is rounded.
_TOLERANCE = 0.1
_TOLERANCE_IN_LAUNCH = 0.35  # nobody edits a job between two of its restarts on purpose
_SHARE_OF_GROWTH = 0.25  # so that 63 ranks instead of 64 explain no edit of 10 %


@dataclass(frozen=True, slots=True)
class SizeChange:
    """A restore on another number of ranks.

    ``stretch``: the steps that the whole run would take now, over those at the saved size.  None
    if only its schedules can tell.
    """

    growth: float  # the number of ranks, over the saved one
    in_launch: bool = False
    stretch: float | None = None
    updates: int = 0  # that the run has had
    batches: float | None = None  # in an epoch, over those at the saved size

    @property
    def epoch_ratios(self) -> list[float]:
        """The factors by which a number of epochs may have become longer, in steps."""
        nominal = 1 / self.growth
        if self.batches is None or not nominal / 1.5 < self.batches < nominal * 1.5:
            return [nominal]  # the data or the batch size has changed too
        return [nominal, self.batches]

    def explains(self, before: float, after: float, ratio: float) -> bool:
        """Whether a number of steps has been multiplied by ``ratio``, and then rounded."""
        if before <= 0 or after <= 0:
            return False
        if abs(after - before * ratio) < max(1, ratio):
            return True
        tolerance = min(_TOLERANCE, _SHARE_OF_GROWTH * abs(math.log(self.growth)))
        if self.in_launch:
            tolerance = _TOLERANCE_IN_LAUNCH
        return abs(math.log(after / before / ratio)) <= tolerance

    def scales(self, before: object, after: object) -> bool:
        """Whether a value such as a learning rate, or each in a list, is scaled with the ranks."""
        if isinstance(before, list) and isinstance(after, list):
            pairs = zip(before, after, strict=False)
            return all(old == new or self.scales(old, new) for old, new in pairs)
        if not (isinstance(before, float) and isinstance(after, float)):
            return False
        scaled = (before * self.growth**power for power in (1, 0.5, -0.5, -1))
        return any(math.isclose(after, value, rel_tol=1e-6) for value in scaled)

    def schedule_ratios(self, *, per_process: bool) -> list[float]:
        """The factors by which a schedule's length may follow this resize.

        ``per_process``: each update steps the scheduler once for each rank, as Accelerate does.
        """
        ratios = [1.0, *(self.epoch_ratios if self.stretch is None else [self.stretch])]
        if per_process or self.in_launch:
            ratios += [ratio * self.growth for ratio in ratios]
        return ratios


def distance(ratio: float, expected: Iterable[float]) -> float:
    """How far ``ratio`` is from the nearest of the ``expected`` ones."""
    return min(abs(math.log(ratio / one)) for one in expected)

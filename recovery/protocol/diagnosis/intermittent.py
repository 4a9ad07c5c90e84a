"""Finds a rank that is slow in only some steps, by the time that those steps cost.

A *delay* is the time by which a step waits for one rank alone.  Noise and garbage collection give
all ranks delays of the same sizes.  So a rank is named only if it has far more than its share of
the delays of some size, and these make training ``slow_ratio`` times slower.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from ftrain.comms.protocol.diagnosis_messages import StepTimes

_DELAYS_KEPT = 512
_DELAY_S_MIN = 0.002
_SCORE = 15.0  # log-likelihood ratio: 26 delays of one of two ranks, or 12 of one of four
_SHARE_WHEN_SLOW = (0.9, 4.0)  # of the delays: at most this, and this many times a fair share
_DURATION_S = 5.0
_FIRST_RANK_SHARE = 0.2  # of the steps; anything rarer may be logging, evaluation or saving


@dataclass(frozen=True, slots=True)
class Delay:
    """A step that waited for one rank."""

    rank: int
    step: int
    delay_s: float
    in_loading: bool
    weight: int  # steps that this one stands for
    began_s: float  # the sum of the earlier steps' lengths
    steps_before: int = 0  # that were timed


@dataclass(frozen=True, slots=True)
class Pattern:
    """The delays that convict a rank, oldest first."""

    delays: list[Delay]
    duration_s: float

    @property
    def lost_s(self) -> float:
        """What they have cost."""
        return sum(one.delay_s * one.weight for one in self.delays)

    @property
    def in_loading(self) -> bool:
        """Whether most of them were in data loading."""
        return 2 * sum(one.in_loading for one in self.delays) > len(self.delays)

    @property
    def steps(self) -> int:
        """The timed steps from the first delay to the last."""
        return self.delays[-1].steps_before - self.delays[0].steps_before + 1

    @property
    def gaps(self) -> list[int]:
        """The steps from each delay to the next."""
        return [later.step - earlier.step for earlier, later in pairwise(self.delays)]


class DelayTest:
    """Follows the ranks that hold the same part of the model."""

    def __init__(self, slow_ratio: float) -> None:
        self._margin = slow_ratio - 1
        self._delays: deque[Delay] = deque(maxlen=_DELAYS_KEPT)
        self._clock_s = 0.0
        self._steps = 0

    def step(
        self, rows: Sequence[StepTimes], expected: Mapping[int, Sequence[float]], weight: int
    ) -> Pattern | None:
        """Take a step of two or more ranks, with each one's expected own time and loading time."""
        *_, second, row = sorted(rows, key=lambda row: row.busy_s - expected[row.rank][0])
        began_s, self._clock_s = self._clock_s, self._clock_s + row.total_s * weight
        self._steps += weight
        others_s = max(0.0, second.busy_s - expected[second.rank][0])
        delay_s = row.busy_s - expected[row.rank][0] - others_s - row.cpu_wait_s
        if delay_s <= max(_DELAY_S_MIN, self._margin * (row.total_s - delay_s)):
            return None
        in_loading = row.loading_s - expected[row.rank][1] > delay_s / 2
        delay = Delay(row.rank, row.step, delay_s, in_loading, weight, began_s, self._steps - 1)
        self._delays.append(delay)
        pattern = self._pattern(len(rows))
        if pattern and row.rank == min(one.rank for one in rows) and _may_be_scheduled(pattern):
            return None
        return pattern

    def forget(self, rank: int) -> None:
        """The rank's delays so far are explained."""
        self._delays = deque((one for one in self._delays if one.rank != rank), _DELAYS_KEPT)

    def _pattern(self, ranks: int) -> Pattern | None:
        """Look back from the newest delay, at those that are at least half as long."""
        newest = self._delays[-1]
        share = min(_SHARE_WHEN_SLOW[0], _SHARE_WHEN_SLOW[1] / ranks)
        gain, loss = math.log(share * ranks), math.log((1 - share) / (1 - 1 / ranks))
        own, score, lost_s = [], 0.0, 0.0
        for one in reversed(self._delays):
            if one.delay_s < newest.delay_s / 2:
                continue
            if one.rank != newest.rank:
                score += loss
                continue
            own.append(one)
            score += gain
            duration_s = self._clock_s - one.began_s
            lost_s += (
                min(one.delay_s, 2 * newest.delay_s) * one.weight
            )  # one long pause is no proof
            costly = lost_s > self._margin * (duration_s - lost_s)
            if costly and duration_s >= _DURATION_S and score >= _SCORE + math.log(ranks / 2):
                return Pattern(own[::-1], duration_s)
        return None


def _may_be_scheduled(pattern: Pattern) -> bool:
    """Whether the delays look like the duties of a script's first rank."""
    gaps = sorted(pattern.gaps)
    if len(gaps) < _FIRST_RANK_SHARE * sum(gaps):
        return True
    # A few gaps may be off, because a delay was hidden by noise or came from another duty.
    usual = gaps[len(gaps) // 2]
    regular = sum(gap % usual == 0 for gap in gaps) >= 0.7 * len(gaps)
    return usual > 1 and regular and not pattern.in_loading

"""Finds a rank that is slow in only some steps, by the time that those steps cost.

A *delay* is the time by which a step waits for one rank alone.  Noise and garbage collection give
all ranks delays of the same sizes.  So a rank is named only if it has far more than its share of
the delays of some size, and these make training ``slow_ratio`` times slower.  ``stragglers.py``
runs this test, and turns its result into a verdict.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from ftrain.comms.protocol.diagnosis_messages import StepTimes

_DELAYS_KEPT = 512
_DELAY_S_MIN = 0.002  # a shorter delay is ignored
# The log-likelihood ratio for a verdict: 26 delays of one of two ranks, or 13 of one of four.
_VERDICT_SCORE = 15.0
# A slow rank is assumed to have this many times its fair share of the delays, up to this limit.
_TIMES_FAIR_SHARE = 4.0
_SHARE_WHEN_SLOW_MAX = 0.9
_DURATION_S = 5.0  # the delays must be spread over at least this much training
# Delays of the first rank in a smaller share of the steps may be logging, evaluation or saving.
_FIRST_RANK_SHARE = 0.2


@dataclass(frozen=True, slots=True)
class Delay:
    """A step that waited for one rank."""

    rank: int
    step: int
    delay_s: float
    in_loading: bool  # more than half of the delay was in data loading
    weight: int  # the number of steps that this one stands for
    began_s: float  # the sum of the earlier timed steps' lengths
    steps_before: int = 0  # the number of earlier steps, with each timed one at its weight


@dataclass(frozen=True, slots=True)
class Pattern:
    """The delays that show one rank to be slow."""

    delays: list[Delay]  # oldest first
    duration_s: float  # the training time since the first of them began

    @property
    def lost_s(self) -> float:
        """The time that the delays have cost."""
        return sum(delay.delay_s * delay.weight for delay in self.delays)

    @property
    def in_loading(self) -> bool:
        """Whether most of the delays were in data loading."""
        return 2 * sum(delay.in_loading for delay in self.delays) > len(self.delays)

    @property
    def steps(self) -> int:
        """The timed steps from the first delay to the last."""
        return self.delays[-1].steps_before - self.delays[0].steps_before + 1

    @property
    def gaps(self) -> list[int]:
        """The steps from each delay to the next."""
        return [later.step - earlier.step for earlier, later in pairwise(self.delays)]


class DelayTest:
    """Collects the delays of the ranks that hold the same part of the model, and tests them."""

    def __init__(self, slow_ratio: float) -> None:
        self._margin = slow_ratio - 1
        self._delays: deque[Delay] = deque(maxlen=_DELAYS_KEPT)
        # The length and the number of the timed steps so far, each counted with its weight.
        self._clock_s = 0.0
        self._steps = 0

    def step(
        self, rows: Sequence[StepTimes], expected: Mapping[int, Sequence[float]], weight: int
    ) -> Pattern | None:
        """Take one step, and return a pattern if its delay completes the evidence against a rank.

        Args:
            rows: the times of two or more ranks in the step.
            expected: by rank, the expected busy time (loading and compute), and then the expected
                loading time.
            weight: the number of steps that this one stands for.
        """
        *_, runner_up, slowest = sorted(rows, key=lambda row: row.busy_s - expected[row.rank][0])
        began_s = self._clock_s
        self._clock_s += slowest.total_s * weight
        self._steps += weight

        # The delay excludes what the next slowest rank would have cost anyway, and any wait for a
        # CPU core.
        others_s = max(0.0, runner_up.busy_s - expected[runner_up.rank][0])
        delay_s = slowest.busy_s - expected[slowest.rank][0] - others_s - slowest.cpu_wait_s
        if delay_s <= max(_DELAY_S_MIN, self._margin * (slowest.total_s - delay_s)):
            return None
        in_loading = slowest.loading_s - expected[slowest.rank][1] > delay_s / 2
        self._delays.append(
            Delay(slowest.rank, slowest.step, delay_s, in_loading, weight, began_s, self._steps - 1)
        )

        pattern = self._find_pattern(len(rows))
        if pattern and slowest.rank == min(row.rank for row in rows) and _may_be_scheduled(pattern):
            return None
        return pattern

    def forget(self, rank: int) -> None:
        """Drop the rank's delays so far, because a verdict has explained them."""
        self._delays = deque((delay for delay in self._delays if delay.rank != rank), _DELAYS_KEPT)

    def _find_pattern(self, ranks: int) -> Pattern | None:
        """Test whether the rank of the newest delay, among so many ``ranks``, is slow.

        It goes back through the delays that are at least half as long as the newest, until they
        are enough for a verdict.
        """
        newest = self._delays[-1]
        # The log-likelihood ratio of one delay, if it is this rank's and if it is another's.
        share = min(_SHARE_WHEN_SLOW_MAX, _TIMES_FAIR_SHARE / ranks)
        own_score = math.log(share * ranks)
        other_score = math.log((1 - share) / (1 - 1 / ranks))

        own_delays = []
        score = 0.0
        lost_s = 0.0
        for delay in reversed(self._delays):
            if delay.delay_s < newest.delay_s / 2:
                continue
            if delay.rank != newest.rank:
                score += other_score
                continue
            own_delays.append(delay)
            score += own_score
            duration_s = self._clock_s - delay.began_s
            # One long pause is no proof, so a delay counts for at most twice the newest.
            lost_s += min(delay.delay_s, 2 * newest.delay_s) * delay.weight
            is_costly = lost_s > self._margin * (duration_s - lost_s)
            # With more ranks, one of them is more likely to reach the score by chance.
            is_significant = score >= _VERDICT_SCORE + math.log(ranks / 2)
            if is_costly and duration_s >= _DURATION_S and is_significant:
                return Pattern(own_delays[::-1], duration_s)
        return None


def _may_be_scheduled(pattern: Pattern) -> bool:
    """Whether the delays look like a first rank's duties, such as logging or saving.

    They do if they are rare, or if they are periodic and outside data loading.  If short steps are
    thinned out, all delays look so.  A duty in every timed step can't be told from slowness then.
    """
    gaps = sorted(pattern.gaps)
    if len(gaps) < _FIRST_RANK_SHARE * sum(gaps):
        return True
    # A few gaps may be off, because a delay was hidden by noise or came from another duty.
    period = gaps[len(gaps) // 2]
    is_regular = sum(gap % period == 0 for gap in gaps) >= 0.7 * len(gaps)
    return period > 1 and is_regular and not pattern.in_loading

"""Chooses the steps in which a rank times its collectives: a sample, and all while it is slow.

Each rank decides alone.  The sample depends only on the step's number, and the ranks of a job take
their steps together, so they all see a slowdown at about the same step.
"""

from __future__ import annotations

import math
from statistics import fmean, pvariance

SAMPLE_EVERY = 127  # a prime, so that it matches no accumulation or logging interval
_BASELINE_STEPS = 8  # as many as the rules need
FIRST_STEPS = 2 + _BASELINE_STEPS  # of a generation, whose first two warm up
_ORDERED_STEPS, _ORDERED_S = 16, 3.0  # that one order of the coordinator lasts at least
_SLOWDOWN_STEPS, _SLOWDOWN_S = 128, 60.0  # after both, the longer steps count as usual
_AVERAGED_STEPS = 128
_BATCH_STEPS = 32
_OVERHEAD_MARGIN = 2  # a timed step also waits for the other ranks' hooks
_ALLOWANCE_S_MIN = 0.001  # the rules ignore delays under twice that
# These are multiples of the allowance.
_THRESHOLD_MIN = 2.4
_TAIL = 16  # usual steps that are still timed after a slowdown
_ONE_STEP_SHARE = 0.6  # of the threshold, so that no single long step reaches it


class Slowdown:
    """A CUSUM test of whether steps take longer than they used to.

    Its allowance is half of what ``slow_ratio`` permits, and its threshold grows with the noise.
    """

    def __init__(self, slow_ratio: float) -> None:
        self.suspected = False
        self.possible = False  # the newest step alone was long enough
        self._first_s: list[float] = []
        self._share = (slow_ratio - 1) / 2
        self._usual_s = self._variance = 0.0
        self._learned = 0  # steps
        self._unjudged = 0  # steps that only teach what is usual
        self._sum_s = 0.0
        self._longest_s = 0.0  # the largest recent excess; it shrinks by the allowance in each step
        self._threshold_s = 0.0
        self._held_s: list[float] = []  # excesses that are learned unless a slowdown follows
        self._steps, self._seconds = 0, 0.0  # since the suspicion arose
        self._harmless_s = -math.inf  # no step of at most this length can raise one
        self._batch_s: list[float] = []  # such steps, which have yet to be judged

    def add(self, step_s: float, overhead_s: float = 0.0) -> None:
        """Take the next step's duration, of which timing it may have caused ``overhead_s``."""
        batch_s = self._batch_s
        if step_s <= self._harmless_s and not overhead_s and len(batch_s) < _BATCH_STEPS:
            batch_s.append(step_s)
            return
        for earlier_s in batch_s:
            self._judge(earlier_s, 0.0)
        batch_s.clear()
        self._judge(step_s, overhead_s)
        calm = self._learned and not (self._sum_s or self.possible)
        self._harmless_s = self._usual_s + self._allowance_s if calm else -math.inf

    @property
    def _allowance_s(self) -> float:
        return max(_ALLOWANCE_S_MIN, self._share * self._usual_s)

    def _judge(self, step_s: float, overhead_s: float) -> None:
        if not self._learned:
            self._begin(step_s - overhead_s)
            return
        allowance_s = self._allowance_s
        excess_s = step_s - self._usual_s
        longest_s = self._longest_s
        self._longest_s = max(longest_s - allowance_s, excess_s)
        if self._unjudged:
            self._unjudged -= 1
            self._learn(min(excess_s, max(self._usual_s, 2 * longest_s)))
            return
        if not self.suspected:
            variance = self._variance
            noise_s = min(5 * variance / allowance_s, 12 * math.sqrt(variance))
            self._threshold_s = _THRESHOLD_MIN * allowance_s + noise_s
        # One long step may be an evaluation or a save, so it counts in full only if it recurs.
        one_step_s = allowance_s + _ONE_STEP_SHARE * self._threshold_s
        own_s = excess_s - _OVERHEAD_MARGIN * overhead_s
        counted_s = min(own_s, max(one_step_s, longest_s))
        self.possible = own_s > allowance_s + self._threshold_s
        self._sum_s = max(0.0, self._sum_s + counted_s - allowance_s)
        if self.suspected:
            self._follow(step_s, allowance_s, counted_s)
        else:
            self._held_s.append(min(excess_s - overhead_s, max(one_step_s, 2 * longest_s)))
            if self._sum_s > self._threshold_s:
                self.suspected, self._steps, self._seconds = True, 0, 0.0
        if not self._sum_s:
            for held_s in self._held_s:
                self._learn(held_s)
            self._held_s.clear()

    def _begin(self, step_s: float) -> None:
        """The first steps say what is usual, but the longest may have compiled or saved."""
        self._first_s.append(step_s)
        if len(self._first_s) == _BASELINE_STEPS:
            usual = sorted(self._first_s)
            usual[-1] = usual[-2]
            self._usual_s, self._variance = fmean(usual), pvariance(usual)
            self._learned = len(usual)

    def _learn(self, excess_s: float) -> None:
        if self._learned < _AVERAGED_STEPS:
            self._learned += 1
        self._usual_s += excess_s / self._learned
        # Only the longer half counts, so that a job that has become faster does not seem noisy.
        square = 2 * excess_s * excess_s if excess_s > 0 else 0.0
        self._variance += (square - self._variance) / self._learned

    def _follow(self, step_s: float, allowance_s: float, counted_s: float) -> None:
        self._steps += 1
        self._seconds += step_s
        if counted_s > allowance_s and self._sum_s > 2 * self._threshold_s:
            self._held_s.clear()  # the slowdown has gone on, so it was no noise
        most_s = max(self._threshold_s + _TAIL * allowance_s, self._longest_s)
        self._sum_s = min(self._sum_s, most_s)
        if not self._sum_s:
            self.suspected = False
        elif self._steps >= _SLOWDOWN_STEPS and self._seconds >= _SLOWDOWN_S:
            self.suspected = self.possible = False
            self._sum_s = 0.0
            self._held_s.clear()
            self._usual_s, self._learned = self._seconds / self._steps, 1
            self._unjudged = _SLOWDOWN_STEPS


class StepSampler:
    """Says which steps are timed.  All of those before step ``until_step`` are."""

    def __init__(self, slow_ratio: float, until_step: float = 0) -> None:
        self.slowdown = Slowdown(slow_ratio)
        self._until_step, self._until_s = until_step, 0.0
        self._steps = 0  # that this generation has ended

    def order(self, step: int, now_s: float) -> None:
        """The coordinator wants to see the steps from ``step`` on."""
        self._until_step = max(self._until_step, step + _ORDERED_STEPS)
        self._until_s = now_s + _ORDERED_S

    def is_routine(self, step: int) -> bool:
        """Whether every rank times ``step``, which is the current one, whatever has happened."""
        return self._steps < FIRST_STEPS or step % SAMPLE_EVERY == 0

    def next_sample(self, step: int) -> int:
        """The first step after ``step`` that is in the sample."""
        return step - step % SAMPLE_EVERY + SAMPLE_EVERY

    def begin(self, step: int, now_s: float) -> bool:
        """Go on to ``step``, and return whether it is timed.  The very first step always is.

        After an untimed step, only an order, a long step or the sample can change the answer.
        """
        self._steps += 1
        return (
            self.slowdown.suspected
            or self.slowdown.possible
            or step < self._until_step
            or now_s < self._until_s
            or self.is_routine(step)
        )

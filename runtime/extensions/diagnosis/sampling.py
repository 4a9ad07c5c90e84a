"""Chooses the steps in which a rank times its collectives: a sample, and all while it is slow.

Timing needs hooks on the collectives, which cost time.  So a rank usually only measures each step's
duration, and ``Slowdown`` tests whether the steps have become longer.

Each rank decides alone.  The sample depends only on the step's number, and the ranks of a job take
their steps together, so they all see a slowdown at about the same step.
"""

from __future__ import annotations

import math
from statistics import fmean, pvariance

SAMPLE_EVERY = 127  # a prime, so that it matches no accumulation or logging interval
_BASELINE_STEPS = 8  # as many as the coordinator's rules need for a baseline
FIRST_STEPS = 2 + _BASELINE_STEPS  # a generation's first steps are timed; two of them warm up
# An order of the coordinator lasts until both this many steps and this many seconds have passed.
_ORDERED_STEPS = 16
_ORDERED_S = 3.0
# Once a slowdown has lasted for both of these, its longer steps count as usual.
_SLOWDOWN_STEPS = 128
_SLOWDOWN_S = 60.0
_AVERAGED_STEPS = 128  # the window of the moving average that gives the usual duration
_BATCH_STEPS = 32  # steps that can't raise a suspicion are judged this many at a time
_OVERHEAD_MARGIN = 2  # multiplies the hooks' cost, since a step also waits for other ranks' hooks
_ALLOWANCE_S_MIN = 0.001  # the coordinator's rules ignore delays under twice that
_THRESHOLD_MIN = 2.4  # the threshold without noise, in allowances
_TAIL_STEPS = 16  # about so many usual steps are still timed after a slowdown
_ONE_STEP_SHARE = 0.6  # a single long step adds at most this share of the threshold


class Slowdown:
    """A CUSUM test of whether steps take longer than they used to.

    A step's *excess* is its duration minus the usual duration.  Each step adds its excess, less an
    *allowance*, to a sum that never falls below 0.  A slowdown is suspected from when the sum
    passes a threshold until it is back at 0.  The allowance is half of what ``slow_ratio`` permits,
    and the threshold grows with the noise.
    """

    def __init__(self, slow_ratio: float) -> None:
        self.suspected = False
        self.possible = False  # the newest step alone was long enough, so the next one is timed
        self._allowance_share = (slow_ratio - 1) / 2  # of the usual duration

        # What is usual.
        self._first_s: list[float] = []  # the first steps' durations
        self._usual_s = 0.0
        self._variance = 0.0
        self._learned_steps = 0  # the steps in those two averages; 0: there is no baseline yet
        self._unjudged_steps = 0  # the coming steps that are only learned from, and not tested
        self._held_s: list[float] = []  # excesses that are learned unless a slowdown follows

        # The test.
        self._cusum_s = 0.0
        self._threshold_s = 0.0
        # The largest recent excess, which shrinks by the allowance in each step.
        self._recent_excess_s = 0.0
        self._slowdown_steps = 0  # the steps since the suspicion arose
        self._slowdown_s = 0.0  # their duration
        self._harmless_s = -math.inf  # a step of at most this duration can't raise a suspicion
        self._batch_s: list[float] = []  # the durations of such steps, which have yet to be judged

    def add(self, step_s: float, overhead_s: float = 0.0) -> None:
        """Take the next step's duration, of which the hooks may have caused ``overhead_s``.

        ``StepTimer`` calls it for every step, so harmless steps are only collected, and judged
        later.
        """
        batch_s = self._batch_s
        if step_s <= self._harmless_s and not overhead_s and len(batch_s) < _BATCH_STEPS:
            batch_s.append(step_s)
            return

        for earlier_s in batch_s:
            self._judge(earlier_s, 0.0)
        batch_s.clear()
        self._judge(step_s, overhead_s)
        is_calm = self._learned_steps and not (self._cusum_s or self.possible)
        self._harmless_s = self._usual_s + self._allowance_s if is_calm else -math.inf

    @property
    def _allowance_s(self) -> float:
        return max(_ALLOWANCE_S_MIN, self._allowance_share * self._usual_s)

    def _judge(self, step_s: float, overhead_s: float) -> None:
        """Add one step to the test."""
        if not self._learned_steps:
            self._add_first_step(step_s - overhead_s)
            return
        allowance_s = self._allowance_s
        excess_s = step_s - self._usual_s
        recent_excess_s = self._recent_excess_s
        self._recent_excess_s = max(recent_excess_s - allowance_s, excess_s)
        if self._unjudged_steps:
            self._unjudged_steps -= 1
            self._learn(min(excess_s, max(self._usual_s, 2 * recent_excess_s)))
            return

        if not self.suspected:
            variance = self._variance
            noise_s = min(5 * variance / allowance_s, 12 * math.sqrt(variance))
            self._threshold_s = _THRESHOLD_MIN * allowance_s + noise_s
        # One long step may be an evaluation or a save, so it counts in full only if it recurs.
        one_step_max_s = allowance_s + _ONE_STEP_SHARE * self._threshold_s
        net_excess_s = excess_s - _OVERHEAD_MARGIN * overhead_s
        counted_s = min(net_excess_s, max(one_step_max_s, recent_excess_s))
        self.possible = net_excess_s > allowance_s + self._threshold_s
        self._cusum_s = max(0.0, self._cusum_s + counted_s - allowance_s)

        if self.suspected:
            self._follow_slowdown(step_s, allowance_s, counted_s)
        else:
            self._held_s.append(
                min(excess_s - overhead_s, max(one_step_max_s, 2 * recent_excess_s))
            )
            if self._cusum_s > self._threshold_s:
                self.suspected = True
                self._slowdown_steps = 0
                self._slowdown_s = 0.0
        # With the sum back at 0, the held steps have turned out to be noise.
        if not self._cusum_s:
            for held_s in self._held_s:
                self._learn(held_s)
            self._held_s.clear()

    def _add_first_step(self, step_s: float) -> None:
        """Collect the first steps, and make the baseline once there are enough."""
        self._first_s.append(step_s)
        if len(self._first_s) == _BASELINE_STEPS:
            usual = sorted(self._first_s)
            usual[-1] = usual[-2]  # the longest step may have compiled or saved
            self._usual_s = fmean(usual)
            self._variance = pvariance(usual)
            self._learned_steps = len(usual)

    def _learn(self, excess_s: float) -> None:
        """Move the usual duration and the variance towards a step with this excess."""
        if self._learned_steps < _AVERAGED_STEPS:
            self._learned_steps += 1
        self._usual_s += excess_s / self._learned_steps
        # Only the longer half counts, so that a job that has become faster does not seem noisy.
        square = 2 * excess_s * excess_s if excess_s > 0 else 0.0
        self._variance += (square - self._variance) / self._learned_steps

    def _follow_slowdown(self, step_s: float, allowance_s: float, counted_s: float) -> None:
        """Follow a suspected slowdown, until it ends or has become the usual pace."""
        self._slowdown_steps += 1
        self._slowdown_s += step_s
        if counted_s > allowance_s and self._cusum_s > 2 * self._threshold_s:
            self._held_s.clear()  # the slowdown has gone on, so it was no noise
        # Limit the sum, so that it soon returns to 0 after even a long slowdown.
        cusum_max_s = max(self._threshold_s + _TAIL_STEPS * allowance_s, self._recent_excess_s)
        self._cusum_s = min(self._cusum_s, cusum_max_s)
        if not self._cusum_s:
            self.suspected = False
        elif self._slowdown_steps >= _SLOWDOWN_STEPS and self._slowdown_s >= _SLOWDOWN_S:
            self.suspected = False
            self.possible = False
            self._cusum_s = 0.0
            self._held_s.clear()
            self._usual_s = self._slowdown_s / self._slowdown_steps
            self._learned_steps = 1
            self._unjudged_steps = _SLOWDOWN_STEPS


class StepSampler:
    """Says which steps are timed.  ``RankTelemetry`` asks it between two steps.

    All steps before ``until_step`` are timed, and ``math.inf`` means every step.
    """

    def __init__(self, slow_ratio: float, until_step: float = 0) -> None:
        self.slowdown = Slowdown(slow_ratio)
        self._until_step = until_step
        self._until_s = 0.0  # every step is also timed until this time
        self._steps = 0  # the calls of `begin`, which count this generation's first steps

    def order(self, step: int, now_s: float) -> None:
        """Time the steps from ``step`` on for a while, at the coordinator's request."""
        self._until_step = max(self._until_step, step + _ORDERED_STEPS)
        self._until_s = now_s + _ORDERED_S

    def is_routine(self, step: int) -> bool:
        """Whether every rank times ``step``, the current one, even without a suspicion or order."""
        return self._steps < FIRST_STEPS or step % SAMPLE_EVERY == 0

    def next_sample(self, step: int) -> int:
        """Return the first step after ``step`` that is in the sample."""
        return step - step % SAMPLE_EVERY + SAMPLE_EVERY

    def begin(self, step: int, now_s: float) -> bool:
        """Go on to ``step``, and return whether it is timed.  The very first step always is.

        After an untimed step, only an order, a long step or the sample can change the answer.  So
        the caller may skip this call until one of those comes.
        """
        self._steps += 1
        return (
            self.slowdown.suspected
            or self.slowdown.possible
            or step < self._until_step
            or now_s < self._until_s
            or self.is_routine(step)
        )

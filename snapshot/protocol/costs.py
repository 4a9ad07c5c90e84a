"""Estimates from step times how much training time snapshots and parity take from one rank.

Waits and blocking copies are timed directly.  But background work also slows training through
*contention* for cores and memory, which no timer shows.  There are two estimates of it:

1. The *excess*: how much longer the steps took than a *baseline* of recent steps without that work.
   This covers every cause, but needs steps to compare with, and is as noisy as they are.
2. How much longer than usual the training thread waited for a core, up to the background work's own
   time.  This is always available, but misses other causes.

The result is the second estimate, plus whatever the first has found beyond it over many snapshots
or parity rounds, where the noise cancels.  It is then limited to the noise around the first.

With a snapshot at every step there is nothing to compare with, so the last known difference between
the two is assumed to remain.  The same holds for a snapshot during which the script paused, or
other processes took the cores, as the fork server's imports do after each start.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from statistics import fmean, median, median_low

# A step's time and bookkeeping are estimated from this many updates.
RECENT_UPDATES = 32
# The most updates that a baseline holds, and the fewest with which it can be used.
_BASELINE_UPDATES = 32
_BASELINE_UPDATES_MIN = 3
# A baseline that has had no new entry for more than this many snapshots is outdated.
_BASELINE_SNAPSHOTS = 8
# A cost is the median over this many snapshots or rounds.
_SAMPLES = 9
# The difference between the two estimates of contention is pooled over this many episodes.
_POOLED = 64
# Contention is at most this many times a snapshot's own work.  Any more is the script's doing.
_CONTENTION_MAX = 2.0
# An excess of more than this many times that work is a pause of the script, such as an evaluation.
_PAUSE = 20.0
# Bookkeeping counts up to this many times its median.  More is a one-off, as in the first steps.
_OUTLIER = 4.0
# A difference of fewer standard errors than this may be chance.
_ERRORS = 3.0
# For a normal distribution, the standard deviation is this times the median absolute deviation.
_DEVIATION_PER_MAD = 1.48
# If a step waits for a core longer than usual by this share of its time, other processes did that.
_DISTURBED = 0.25


@dataclass(slots=True)
class Update:
    """The measurements of one *update*: the steps from one possible snapshot to the next.

    That is one step, or several under gradient accumulation.  Times are in seconds.
    """

    steps: int = 0
    seconds: float = 0.0  # the wall time, including all waits below
    bookkeeping_s: float = 0.0  # ftrain's work in these steps, even without a snapshot
    blocked_s: float = 0.0  # the training thread was copying or waiting for a snapshot
    parity_wait_s: float = 0.0  # the training thread was waiting for parity
    delay_s: float = 0.0  # the training thread was waiting for a core
    background_s: float = 0.0  # copying and hashing beside the training thread
    snapshot: bool = False  # a snapshot was taken at the first boundary
    capturing: bool = False  # a snapshot was taken there, or was still under way
    parity: bool = False  # a parity round was under way at some time
    parity_rounds: int = 0  # how many rounds ended
    parity_cpu_s: float = 0.0  # the snapshot manager's CPU time for each of them


@dataclass(frozen=True, slots=True)
class Cost:
    """The training time that one snapshot or parity round takes."""

    seconds: float
    steps: int  # for how many steps the work is under way
    compared: bool  # the estimate includes a comparison with steps that had no such work
    background_s: float = 0.0  # the work's own time: the most that a comparison is likely to add


@dataclass(frozen=True, slots=True)
class Costs:
    """A rank's current estimates, from which ``budget.py`` chooses the intervals."""

    step_s: float  # a step's time without any protection
    update_steps: int  # the steps per update
    bookkeeping_s: float  # per step
    snapshot: Cost
    parity: Cost | None  # None until a round has ended


class _Baseline:
    """The time and the wait for a core, per step, in recent updates of one kind.

    It is false while it has too few entries or is outdated.
    """

    def __init__(self) -> None:
        self.age = 0  # how many snapshots were taken since the newest entry
        self._seconds: deque[float] = deque(maxlen=_BASELINE_UPDATES)
        self._delays: deque[float] = deque(maxlen=_BASELINE_UPDATES)

    def add(self, seconds: float, delay_s: float) -> None:
        """Add an update's values per step, after discarding outdated entries."""
        if self.age > _BASELINE_SNAPSHOTS:
            self._seconds.clear()
            self._delays.clear()
        self._seconds.append(seconds)
        self._delays.append(delay_s)
        self.age = 0

    def __bool__(self) -> bool:
        return len(self._seconds) >= _BASELINE_UPDATES_MIN and self.age <= _BASELINE_SNAPSHOTS

    def typical(self) -> tuple[float, float, float]:
        """Return a step's median time, its standard deviation, and the median wait for a core."""
        seconds = median(self._seconds)
        deviation = _DEVIATION_PER_MAD * median(abs(step_s - seconds) for step_s in self._seconds)
        return seconds, deviation, median(self._delays)

    def is_disturbed(self, delay_s: float) -> bool:
        """Whether a step's wait for a core, ``delay_s``, is far above that of the calmer steps."""
        if not self:
            return False
        quartile = len(self._seconds) // 4
        calm_s = sorted(self._seconds)[quartile]
        calm_delay_s = sorted(self._delays)[quartile]
        return delay_s - calm_delay_s > _DISTURBED * calm_s


@dataclass(slots=True)
class _Episode:
    """The sums over the updates during which one snapshot or parity round was under way."""

    steps: int = 0
    blocked_s: float = 0.0
    delay_s: float = 0.0  # the wait for a core, beyond the baseline's
    background_s: float = 0.0
    excess_s: float = 0.0  # how much longer the updates took than the baseline predicts
    variance: float = 0.0  # the variance of `excess_s`; infinite if an update had no baseline

    def add(self, steps: int, seconds: float, delay_s: float, baseline: _Baseline | None) -> None:
        """Add an update's time and its wait for a core, as far as they exceed ``baseline``."""
        self.steps += steps
        usual_s, deviation, usual_delay_s = baseline.typical() if baseline else (0.0, math.inf, 0.0)
        self.excess_s += seconds - steps * usual_s
        self.delay_s += delay_s - steps * usual_delay_s
        self.variance += (steps * deviation) ** 2

    @property
    def core_wait_s(self) -> float:
        """The second estimate of contention: the extra wait for a core, up to the work's time."""
        return max(0.0, min(self.delay_s, self.background_s))


class _Contention:
    """Estimates contention over many episodes of one kind, because noise hides some in each."""

    def __init__(self) -> None:
        # For each episode, its excess beyond the wait for cores, in standard deviations.
        self._unexplained: deque[float] = deque(maxlen=_POOLED)

    def estimate_s(self, episode: _Episode) -> float:
        """Add a finished episode to the pool, and return its contention."""
        expected_s = episode.core_wait_s
        noise_s = math.sqrt(episode.variance)

        # Add what past episodes typically had beyond the wait for cores, if that is more than
        # chance.
        if 0 < noise_s < math.inf:
            pooled = self._unexplained
            pooled.append((episode.excess_s - expected_s) / noise_s)
            typical = median(pooled)
            error = _ERRORS / math.sqrt(len(pooled))
            if typical > error:
                expected_s += noise_s * typical

        # Stay within one standard deviation of this episode's own comparison.
        least_s = episode.excess_s - noise_s
        most_s = episode.excess_s + noise_s
        return max(0.0, min(max(expected_s, least_s), most_s))


class CostMeter:
    """Turns the updates of one rank and generation into :class:`Costs`.

    ``runtime/step/observers/budget.py`` owns it, and feeds it in the training thread.
    """

    def __init__(self) -> None:
        self.lost_s = 0.0  # the training time that protection has taken in all
        self.seconds = 0.0  # the wall time of all updates
        self.snapshots = 0  # how many have been measured
        # Updates without any background work, and with a capture but no parity round.
        self._quiet_baseline = _Baseline()
        self._capture_baseline = _Baseline()
        self._recent: deque[Update] = deque(maxlen=RECENT_UPDATES)
        self._snapshot_episode: _Episode | None = None  # None between snapshots
        self._round_episode = _Episode()
        self._disturbed = False  # other processes slowed the newest quiet update
        self._snapshot_contention = _Contention()
        self._round_contention = _Contention()
        # Time blocked for a snapshot after its episode, as by the restart check.  It is charged to
        # the next snapshot.
        self._blocked_afterwards_s = 0.0
        # Recent snapshots' contention beyond the wait for cores, as found by comparisons.
        self._other_contention_s: deque[float] = deque(maxlen=_SAMPLES)
        self._snapshot_costs: deque[Cost] = deque(maxlen=_SAMPLES)
        self._round_costs: deque[Cost] = deque(maxlen=_SAMPLES)

    def add(self, update: Update) -> None:
        """Account for an update that has just ended."""
        is_first = not self.seconds
        self.seconds += update.seconds
        self.lost_s += update.bookkeeping_s + update.blocked_s + update.parity_wait_s
        # In the first update the script warms up, and the optimizer has no state yet.
        if is_first:
            return

        was_disturbed = self._disturbed
        is_quiet = not (update.capturing or update.parity)
        if is_quiet:
            self._disturbed = self._quiet_baseline.is_disturbed(update.delay_s / update.steps)
        if not (is_quiet and self._disturbed):
            self._recent.append(update)

        # A snapshot's episode ends when the next snapshot begins, or when its capture is over.
        if update.snapshot or not update.capturing:
            self._end_snapshot(disturbed=was_disturbed or self._disturbed)
        if update.snapshot:
            self._snapshot_episode = _Episode()
            self._quiet_baseline.age += 1
            self._capture_baseline.age += 1

        # Charge the update to the snapshot that is under way.
        unblocked_s = _unblocked_s(update)
        delay_s = update.delay_s
        episode = self._snapshot_episode
        if episode is not None:
            episode.blocked_s += update.blocked_s
            episode.background_s += update.background_s
            if not update.parity:
                episode.add(update.steps, unblocked_s, delay_s, self._quiet_baseline)
            elif update.capturing and self._capture_baseline:
                # The snapshot is charged with what a capture usually adds, and the round with
                # the rest.
                usual_s, _, usual_delay_s = self._capture_baseline.typical()
                steps = update.steps
                episode.add(steps, steps * usual_s, steps * usual_delay_s, self._quiet_baseline)
            else:
                # The round is charged with all that this update's comparison shows.
                episode.steps += update.steps
        else:
            self._blocked_afterwards_s += update.blocked_s

        # Charge it to the parity round, or without a round add it to the baseline of its kind.
        baseline = self._capture_baseline if update.capturing else self._quiet_baseline
        if update.parity:
            self._round_episode.blocked_s += update.parity_wait_s
            self._round_episode.add(
                update.steps, unblocked_s, delay_s, baseline or self._quiet_baseline
            )
            if update.parity_rounds:
                self._end_rounds(update)
        else:
            baseline.add(unblocked_s / update.steps, delay_s / update.steps)

    def add_unmeasured(self, steps: int, seconds: float) -> None:
        """Account for steps, without a snapshot or parity round, that were timed as a whole."""
        self.seconds += seconds
        if self._recent:
            self.lost_s += steps * median(
                update.bookkeeping_s / update.steps for update in self._recent
            )

    def costs(self) -> Costs | None:
        """Return the current estimates, or None until a snapshot has been measured."""
        snapshot = _typical(self._snapshot_costs)
        if snapshot is None:
            return None

        recent = self._recent
        per_step_s = [update.bookkeeping_s / update.steps for update in recent]
        usual_bookkeeping_s = median(per_step_s)
        bookkeeping_s = fmean(
            min(seconds, _OUTLIER * usual_bookkeeping_s) for seconds in per_step_s
        )

        if self._quiet_baseline:
            step_s = self._quiet_baseline.typical()[0]
        else:
            step_s = median(_unblocked_s(update) / update.steps for update in recent)
        # Take the bookkeeping out, but keep the result positive.
        step_s = max(step_s - usual_bookkeeping_s, step_s / 10, 1e-6)
        update_steps = median_low(update.steps for update in recent)
        return Costs(step_s, update_steps, bookkeeping_s, snapshot, _typical(self._round_costs))

    def _end_snapshot(self, *, disturbed: bool) -> None:
        """Close the snapshot's episode, if one is open, and record its cost.

        ``disturbed`` means that other processes slowed the update before or after the snapshot.
        """
        episode = self._snapshot_episode
        self._snapshot_episode = None
        if episode is None:
            return
        work_s = episode.blocked_s + episode.background_s
        has_paused = episode.excess_s > _PAUSE * work_s + _ERRORS * math.sqrt(episode.variance)
        if disturbed or has_paused:
            episode.variance = math.inf  # the comparison says nothing about this snapshot

        contention_s = min(self._snapshot_contention.estimate_s(episode), _CONTENTION_MAX * work_s)
        # Remember what a valid comparison finds beyond the wait for cores.  Without a valid one,
        # assume that this amount has remained.
        if self._quiet_baseline and episode.variance < math.inf:
            self._other_contention_s.append(max(0.0, contention_s - episode.core_wait_s))
        elif self._other_contention_s:
            contention_s += median_low(self._other_contention_s)
        self.lost_s += contention_s
        self.snapshots += 1
        seconds = episode.blocked_s + contention_s + self._blocked_afterwards_s
        self._blocked_afterwards_s = 0.0
        compared = bool(self._other_contention_s)
        self._snapshot_costs.append(Cost(seconds, episode.steps, compared, episode.background_s))

    def _end_rounds(self, update: Update) -> None:
        """Close the parity episode, and record the mean cost of the rounds ``update`` ended."""
        episode = self._round_episode
        self._round_episode = _Episode()
        episode.background_s = update.parity_rounds * update.parity_cpu_s
        contention_s = self._round_contention.estimate_s(episode)
        self.lost_s += contention_s
        seconds = (episode.blocked_s + contention_s) / update.parity_rounds
        compared = episode.variance < math.inf
        self._round_costs.append(Cost(seconds, episode.steps, compared, update.parity_cpu_s))


def _unblocked_s(update: Update) -> float:
    """Return an update's time without its waits for snapshots and parity."""
    return max(0.0, update.seconds - update.blocked_s - update.parity_wait_s)


def _typical(costs: deque[Cost]) -> Cost | None:
    """Return the median of ``costs``, or None if there are none.

    Costs that were compared with a baseline are preferred.  The others are a generation's first,
    which include page faults and waits for the previous snapshot.
    """
    if not costs:
        return None
    chosen = [cost for cost in costs if cost.compared] or costs
    return Cost(
        median_low(cost.seconds for cost in chosen),
        median_low(cost.steps for cost in chosen),
        chosen[0].compared,
        median(cost.background_s for cost in chosen),
    )

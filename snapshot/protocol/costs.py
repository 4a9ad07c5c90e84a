"""Estimates what snapshots and parity take from one rank's training, from its step times.

Waits and blocking copies are timed directly.  Contention for cores and memory is not visible as
such, so there are two estimates of it:

* how much longer the steps took than recent steps without that background work;
* how much longer the training thread waited for a core, but at most the background work's time.

The first covers every cause, but needs steps to compare with and is as noisy as they are.  The
second is used as far as that noise allows, together with what the first has found beyond it over
many snapshots or rounds, in which the noise cancels.  With a snapshot at every step there is
nothing to compare with, so that difference is assumed to remain.  The same holds for a snapshot
during which the script paused, or other processes took the cores, as the fork server's imports do
after each start.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from statistics import fmean, median, median_low

RECENT_UPDATES = 32  # from which a step's time and bookkeeping are estimated
_BASELINE_UPDATES = 32
_BASELINE_UPDATES_MIN = 3
_BASELINE_SNAPSHOTS = 8  # a baseline without a new entry for so many snapshots is outdated
_SAMPLES = 9
_POOLED = 64  # snapshots or rounds
_CONTENTION_MAX = 2.0  # times the duration of a snapshot's own work; more is the script's
_PAUSE = 20.0  # times that work; more is a pause of the script, such as an evaluation
_OUTLIER = 4.0  # times the median; longer bookkeeping happens once, as in the first steps
_ERRORS = 3.0  # standard errors; a smaller difference may be chance
_DEVIATION_PER_MAD = 1.48
_DISTURBED = 0.25  # of a step's time; so much more waiting for a core is due to other processes


@dataclass(slots=True)
class Update:
    """The steps from one boundary that can have a snapshot to the next.  Times are in seconds."""

    steps: int = 0
    seconds: float = 0.0  # including all that follows
    bookkeeping_s: float = 0.0  # what a step costs even without a snapshot
    blocked_s: float = 0.0  # by a snapshot
    parity_wait_s: float = 0.0
    delay_s: float = 0.0  # the training thread was waiting for a core
    background_s: float = 0.0  # copying and hashing beside the training thread
    snapshot: bool = False  # one was taken at the first boundary
    capturing: bool = False  # one was taken or still under way there
    parity: bool = False  # a round was under way at some time
    parity_rounds: int = 0  # that ended
    parity_cpu_s: float = 0.0  # of each of them


@dataclass(frozen=True, slots=True)
class Cost:
    """The training time that one snapshot or parity round takes."""

    seconds: float
    steps: int  # during which it is under way
    compared: bool  # with steps that had no such work
    background_s: float = 0.0  # the most that a comparison is likely to add


@dataclass(frozen=True, slots=True)
class Costs:
    """A rank's current estimates."""

    step_s: float  # without any protection
    update_steps: int
    bookkeeping_s: float  # per step
    snapshot: Cost
    parity: Cost | None  # None: no round has ended yet


class _Baseline:
    """Recent updates of one kind, per step."""

    def __init__(self) -> None:
        self.age = 0  # in snapshots
        self._seconds: deque[float] = deque(maxlen=_BASELINE_UPDATES)
        self._delays: deque[float] = deque(maxlen=_BASELINE_UPDATES)

    def add(self, seconds: float, delay_s: float) -> None:
        if self.age > _BASELINE_SNAPSHOTS:
            self._seconds.clear()
            self._delays.clear()
        self._seconds.append(seconds)
        self._delays.append(delay_s)
        self.age = 0

    def __bool__(self) -> bool:
        return len(self._seconds) >= _BASELINE_UPDATES_MIN and self.age <= _BASELINE_SNAPSHOTS

    def typical(self) -> tuple[float, float, float]:
        """A step's time, the standard deviation of that, and its wait for a core."""
        seconds = median(self._seconds)
        deviation = _DEVIATION_PER_MAD * median(abs(one - seconds) for one in self._seconds)
        return seconds, deviation, median(self._delays)

    def is_disturbed(self, delay_s: float) -> bool:
        """Whether a step that waited ``delay_s`` for a core did so much longer than calm ones."""
        if not self:
            return False
        quartile = len(self._seconds) // 4
        calm_s, calm_delay_s = sorted(self._seconds)[quartile], sorted(self._delays)[quartile]
        return delay_s - calm_delay_s > _DISTURBED * calm_s


@dataclass(slots=True)
class _Episode:
    """The updates during one snapshot or parity round."""

    steps: int = 0
    blocked_s: float = 0.0
    delay_s: float = 0.0
    background_s: float = 0.0
    excess_s: float = 0.0
    variance: float = 0.0  # of the excess; infinite if an update had no baseline

    def add(self, steps: int, seconds: float, delay_s: float, baseline: _Baseline | None) -> None:
        self.steps += steps
        usual_s, deviation, usual_delay_s = baseline.typical() if baseline else (0.0, math.inf, 0.0)
        self.excess_s += seconds - steps * usual_s
        self.delay_s += delay_s - steps * usual_delay_s
        self.variance += (steps * deviation) ** 2

    @property
    def for_cores_s(self) -> float:
        return max(0.0, min(self.delay_s, self.background_s))


class _Contention:
    """Estimates contention over episodes of one kind: in a single one, step noise hides some."""

    def __init__(self) -> None:
        self._unexplained: deque[float] = deque(maxlen=_POOLED)  # in standard deviations

    def estimate_s(self, episode: _Episode) -> float:
        expected_s, noise_s = episode.for_cores_s, math.sqrt(episode.variance)
        if 0 < noise_s < math.inf:
            pooled = self._unexplained
            pooled.append((episode.excess_s - expected_s) / noise_s)
            typical, error = median(pooled), _ERRORS / math.sqrt(len(pooled))
            expected_s += noise_s * typical * (typical > error)
        least_s, most_s = episode.excess_s - noise_s, episode.excess_s + noise_s
        return max(0.0, min(max(expected_s, least_s), most_s))


class CostMeter:
    """Takes each :class:`Update` of one generation."""

    def __init__(self) -> None:
        self.lost_s = 0.0  # in all
        self.seconds = 0.0  # of all updates
        self.snapshots = 0  # whose cost is known
        self._quiet, self._capturing = _Baseline(), _Baseline()  # both without parity
        self._recent: deque[Update] = deque(maxlen=RECENT_UPDATES)
        self._snapshot: _Episode | None = None
        self._round = _Episode()
        self._disturbed = False  # other processes slowed the newest quiet update
        self._of_snapshots, self._of_rounds = _Contention(), _Contention()
        self._afterwards_s = 0.0  # blocked for a snapshot that was complete: by the restart check
        self._unseen: deque[float] = deque(maxlen=_SAMPLES)  # contention that was not for cores
        self._snapshot_costs: deque[Cost] = deque(maxlen=_SAMPLES)
        self._round_costs: deque[Cost] = deque(maxlen=_SAMPLES)

    def add(self, update: Update) -> None:
        """The next update has ended."""
        first = not self.seconds
        self.seconds += update.seconds
        self.lost_s += update.bookkeeping_s + update.blocked_s + update.parity_wait_s
        if first:  # the script warms up, and the optimizer has no state yet
            return
        was_disturbed, quiet = self._disturbed, not (update.capturing or update.parity)
        if quiet:
            self._disturbed = self._quiet.is_disturbed(update.delay_s / update.steps)
        if not (quiet and self._disturbed):
            self._recent.append(update)
        if update.snapshot or not update.capturing:
            self._end_snapshot(disturbed=was_disturbed or self._disturbed)
        if update.snapshot:
            self._snapshot = _Episode()
            self._quiet.age += 1
            self._capturing.age += 1
        rest_s, delay_s = _rest_s(update), update.delay_s
        if (episode := self._snapshot) is not None:
            episode.blocked_s += update.blocked_s
            episode.background_s += update.background_s
            if not update.parity:
                episode.add(update.steps, rest_s, delay_s, self._quiet)
            elif update.capturing and self._capturing:  # the round is charged with the rest only
                usual_s, _, usual_delay_s = self._capturing.typical()
                steps = update.steps
                episode.add(steps, steps * usual_s, steps * usual_delay_s, self._quiet)
            else:  # the round is charged with all that this step's comparison shows
                episode.steps += update.steps
        else:
            self._afterwards_s += update.blocked_s
        same = self._capturing if update.capturing else self._quiet
        if update.parity:
            self._round.blocked_s += update.parity_wait_s
            self._round.add(update.steps, rest_s, delay_s, same or self._quiet)
            if update.parity_rounds:
                self._end_rounds(update)
        else:
            same.add(rest_s / update.steps, delay_s / update.steps)

    def add_unmeasured(self, steps: int, seconds: float) -> None:
        """Steps without a snapshot or a parity round have ended, and were only timed as a whole."""
        self.seconds += seconds
        if self._recent:
            self.lost_s += steps * median(one.bookkeeping_s / one.steps for one in self._recent)

    def costs(self) -> Costs | None:
        """None until a snapshot has been measured."""
        if (snapshot := _typical(self._snapshot_costs)) is None:
            return None
        recent = self._recent
        each_s = [one.bookkeeping_s / one.steps for one in recent]
        usual_s = median(each_s)
        bookkeeping_s = fmean(min(one, _OUTLIER * usual_s) for one in each_s)
        if self._quiet:
            step_s = self._quiet.typical()[0]
        else:
            step_s = median(_rest_s(one) / one.steps for one in recent)
        step_s = max(step_s - usual_s, step_s / 10, 1e-6)
        steps = median_low(one.steps for one in recent)
        return Costs(step_s, steps, bookkeeping_s, snapshot, _typical(self._round_costs))

    def _end_snapshot(self, *, disturbed: bool) -> None:
        """``disturbed``: other processes slowed the update before or after the snapshot."""
        episode, self._snapshot = self._snapshot, None
        if episode is None:
            return
        work_s = episode.blocked_s + episode.background_s
        if disturbed or episode.excess_s > _PAUSE * work_s + _ERRORS * math.sqrt(episode.variance):
            episode.variance = math.inf
        contention_s = min(self._of_snapshots.estimate_s(episode), _CONTENTION_MAX * work_s)
        if self._quiet and episode.variance < math.inf:
            self._unseen.append(max(0.0, contention_s - episode.for_cores_s))
        elif self._unseen:
            contention_s += median_low(self._unseen)
        self.lost_s += contention_s
        self.snapshots += 1
        seconds = episode.blocked_s + contention_s + self._afterwards_s
        self._afterwards_s, compared = 0.0, bool(self._unseen)
        self._snapshot_costs.append(Cost(seconds, episode.steps, compared, episode.background_s))

    def _end_rounds(self, update: Update) -> None:
        episode, self._round = self._round, _Episode()
        episode.background_s = update.parity_rounds * update.parity_cpu_s
        contention_s = self._of_rounds.estimate_s(episode)
        self.lost_s += contention_s
        seconds = (episode.blocked_s + contention_s) / update.parity_rounds
        compared = episode.variance < math.inf
        self._round_costs.append(Cost(seconds, episode.steps, compared, update.parity_cpu_s))


def _rest_s(update: Update) -> float:
    return max(0.0, update.seconds - update.blocked_s - update.parity_wait_s)


def _typical(costs: deque[Cost]) -> Cost | None:
    """The median cost, preferring those compared with a baseline: a generation's first ones include
    page faults, and waits for the previous snapshot."""
    if not costs:
        return None
    chosen = [cost for cost in costs if cost.compared] or costs
    return Cost(
        median_low(cost.seconds for cost in chosen),
        median_low(cost.steps for cost in chosen),
        chosen[0].compared,
        median(cost.background_s for cost in chosen),
    )

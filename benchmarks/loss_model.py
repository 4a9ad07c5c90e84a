"""The time that a job loses to its protection and to given failures, from what each part costs.

ftrain's intervals come from its own :class:`Budget` and :class:`FailureHistory`.  A failure is
charged the mean age of the newest copy that survives it, so that luck plays no part.  Times are
on a clock that stands still during a restart.
"""

from __future__ import annotations

import itertools
import math
import random
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from ftrain.checkpoint.interval import interval_for_rate_s
from ftrain.configs.schema import CheckpointConfig, FtrainConfig
from ftrain.recovery.protocol.failure_history import FailureHistory
from ftrain.snapshot.protocol.budget import (
    Budget,
    Needs,
    parity_steps,
    scrub_interval_s,
    snapshot_cost_s,
)
from ftrain.snapshot.protocol.costs import Cost, Costs

Failure = tuple[float, bool]  # its time, and whether a node is lost
_REVIEW_SHARE = 0.2  # of the time since the newest failure; the intervals change little within it
_RUNS_MAX = 60
_FAILURES_IN_RUNS = 60
_DEFAULTS = CheckpointConfig()


@dataclass(frozen=True)
class Job:
    """Seconds of training that each thing costs."""

    step_s: float
    snapshot_s: float
    parity_s: float = 0.0  # 0: the snapshots survive a node loss
    bookkeeping_s: float = 0.0  # of each step
    rank_pause_s: float = 0.0
    node_pause_s: float = 0.0
    checkpoint_s: float = 0.0  # besides its snapshot
    checkpoint_every_s: float = math.inf
    launcher_share: float = 0.0  # of the nodes' CPU time, which training would otherwise have
    parity_lag_s: float = 0.0  # from a snapshot until its parity is complete; training goes on
    checkpoint_lag_s: float = 0.0  # from a snapshot until its checkpoint is written
    lean: bool = False  # every snapshot gets parity, also a checkpoint's
    node_loss_needs_checkpoint: bool = False  # no other node has the state or its parity
    two_slots: bool = False  # as in lean mode, but also without parity
    beyond_parity_share: float = 0.0  # of the node losses; they go back to a checkpoint too
    scrub_s: float = 0.0
    scrub_every_s: float = 60.0  # the failure rate lengthens it
    checkpoints_follow_rate: bool = False  # and also checkpoint_every_s
    published_mtbf_s: float = 0.0  # that ftrain starts from

    def saving_share(self, every_s: float, parity_every_s: float) -> float:
        """Of the training time, with these intervals."""
        checkpoints = 1 / self.checkpoint_every_s
        snapshots = checkpoints + 1 / every_s
        if self.lean or self.two_slots:
            checkpoints, snapshots = self._shared_rates(every_s)
        rounds = snapshots if self.lean else 1 / parity_every_s
        share = self.bookkeeping_s / self.step_s + self.launcher_share
        share += checkpoints * self.checkpoint_s + snapshots * self.snapshot_s
        return share + rounds * self.parity_s + self.scrub_s / self.scrub_every_s

    def _shared_rates(self, every_s: float) -> tuple[float, float]:
        """Checkpoints and snapshots a second, if a checkpoint uses a recent snapshot where it can.

        The interval counts from that snapshot, so checkpoints come a little early.
        """
        early_s = every_s / 4 if every_s < self.checkpoint_every_s else 0.0
        checkpoints = 1 / (self.checkpoint_every_s - early_s)
        return checkpoints, max(checkpoints, 1 / every_s)

    def failure_s(self, node_lost: bool, every_s: float, parity_every_s: float) -> float:
        """The pause, and the mean time back to the newer of two copies with unrelated phases."""
        # A checkpoint's snapshot is in memory before it is written.
        snapshot_age_s = _newer_age_s(every_s, self.checkpoint_every_s)
        if self.lean or self.two_slots:
            snapshot_age_s = min(every_s, self.checkpoint_every_s) / 2
        if not node_lost:
            return self.rank_pause_s + snapshot_age_s
        checkpoint_age_s = self.checkpoint_lag_s + self.checkpoint_every_s / 2
        if self.node_loss_needs_checkpoint:
            return self.node_pause_s + checkpoint_age_s
        age_s = self.parity_lag_s + snapshot_age_s
        if not self.lean:
            own_s = parity_every_s if self.parity_s else every_s
            later_s = max(0.0, self.checkpoint_lag_s - self.parity_lag_s)
            age_s = self.parity_lag_s + _newer_age_s(own_s, self.checkpoint_every_s, later_s)
        if self.beyond_parity_share:
            age_s += self.beyond_parity_share * (checkpoint_age_s - age_s)
        return self.node_pause_s + age_s


def _newer_age_s(first_s: float, second_s: float, later_s: float = 0.0) -> float:
    """The mean age of the newer of two periodic copies, if the second arrives ``later_s`` late."""
    if later_s >= first_s:
        return first_s / 2
    short_s, long_s = sorted((first_s - later_s, second_s))
    contested = 1 - later_s / first_s  # the chance that the first copy is older than that delay
    beyond_s = short_s / 2 - short_s**2 / (6 * long_s)
    return later_s * (1 + contested) / 2 + contested * beyond_s


def random_failures(mtbf_s: float, end_s: float, node_share: float, seed: int) -> list[Failure]:
    """Independent ones, of which ``node_share`` are node losses."""
    chance = random.Random(seed)
    times = itertools.accumulate(chance.expovariate(1 / mtbf_s) for _ in itertools.count())
    times = itertools.takewhile(lambda at_s: at_s < end_s, times)
    return [(at_s, chance.random() < node_share) for at_s in times]


def typical_failures(mtbf_s: float, count: int, node_share: float) -> list[Failure]:
    """Like random ones, but with the quantiles as their gaps, so that a few are representative."""
    gaps = [-math.log((n + 0.5) / count) for n in range(count)]
    lost = [_is_node_loss(n, node_share) for n in range(count)]
    order = random.Random(0).sample(range(count), count)
    scale_s = count * mtbf_s / sum(gaps)
    times = itertools.accumulate(gaps[n] * scale_s for n in order)
    return [(at_s, lost[n]) for at_s, n in zip(times, order, strict=True)]


def typical_runs(mtbf_s: float, run_s: float, node_share: float) -> list[list[Failure]]:
    """The failures of a few runs that stand for all: their numbers are Poisson's quantiles."""
    mean = run_s / mtbf_s
    runs = max(1, min(_RUNS_MAX, round(_FAILURES_IN_RUNS / mean)))
    if runs == 1:
        return [typical_failures(mtbf_s, round(mean), node_share)]
    chance = random.Random(0)
    found: list[list[Failure]] = []
    count = 0
    exactly = at_most = math.exp(-mean)
    drawn = 0
    for run in range(runs):
        while at_most < (run + 0.5) / runs:
            count += 1
            exactly *= mean / count
            at_most += exactly
        times = sorted(chance.uniform(0, run_s) for _ in range(count))
        found.append([(at_s, _is_node_loss(drawn + n, node_share)) for n, at_s in enumerate(times)])
        drawn += count
    return found


def _is_node_loss(number: int, node_share: float) -> bool:
    """Node losses are spread evenly over a series of failures."""
    return round((number + 1) * node_share) > round(number * node_share)


@dataclass(frozen=True)
class Period:
    """A part of a run in which the intervals stay the same.

    Attributes:
        job: the job with the checkpoint and scrub intervals that apply.
        intervals: those of snapshots and parity, in seconds.
        node_lost: whether the failure that ends the period loses a node; None without a failure.
    """

    began_s: float
    ended_s: float
    job: Job
    intervals: tuple[float, float]
    node_lost: bool | None = None


def periods(
    job: Job, failures: Sequence[Failure], end_s: float, history: FailureHistory | None = None
) -> Iterator[Period]:
    """A run under ftrain's rules for its intervals."""
    budget = Budget(
        FtrainConfig(checkpoint=CheckpointConfig(durable_every_s=job.checkpoint_every_s))
    )
    history = history or FailureHistory()
    parity = Cost(job.parity_s, max(1, math.ceil(job.parity_lag_s / job.step_s)), True)
    costs = Costs(job.step_s, 1, job.bookkeeping_s, Cost(job.snapshot_s, 1, True), parity)
    needs = Needs(parity=job.parity_s > 0, lean=job.lean)
    checkpoint_s = snapshot_cost_s(costs, needs) + job.checkpoint_s
    follows_rate = job.checkpoints_follow_rate
    allowed_s = now_s = 0.0
    period = Period(0.0, 0.0, job, (job.step_s, job.step_s))
    for at_s, node_lost in (*(one for one in failures if one[0] < end_s), (end_s, None)):
        while now_s < at_s:
            mtbf = history.mtbf(1, published_s=job.published_mtbf_s)
            if follows_rate:
                allowed_s = interval_for_rate_s(_DEFAULTS, checkpoint_s, mtbf.node_s, allowed_s)
            budget.choose(costs, replace(needs, mtbf=mtbf, checkpoint_every_s=allowed_s), 100)
            parity_every = max(budget.parity_every, parity.steps)  # rounds don't overlap
            steps = budget.every, parity_steps(budget.every, parity_every)
            timed = replace(
                job,
                checkpoint_every_s=max(job.checkpoint_every_s, allowed_s),
                scrub_every_s=scrub_interval_s(job.scrub_every_s, mtbf.node_s),
            )
            # The estimate changes fastest just after the start or a failure.
            quiet_s = now_s - history.failures.newest_node_s
            next_s = min(at_s, now_s + max(job.step_s, _REVIEW_SHARE * quiet_s))
            period = Period(now_s, next_s, timed, (steps[0] * job.step_s, steps[1] * job.step_s))
            yield period
            history = history.after_training(next_s - now_s, 1)
            now_s = next_s
        if node_lost is not None:
            yield replace(period, began_s=at_s, ended_s=at_s, node_lost=node_lost)
            history = history.after_failure(node_lost=node_lost)
        if node_lost and job.node_loss_needs_checkpoint:  # the launch has ended unsaved
            follows_rate = False
            allowed_s = 0.0


def adaptive_loss_s(
    job: Job,
    failures: Sequence[Failure],
    end_s: float,
    *,
    from_s: float = 0.0,
    history: FailureHistory | None = None,
) -> float:
    """What a job with ftrain's default settings loses between ``from_s`` and ``end_s``."""
    lost_s = 0.0
    for period in periods(job, failures, end_s, history):
        seconds = max(0.0, period.ended_s - max(period.began_s, from_s))
        lost_s += seconds * period.job.saving_share(*period.intervals)
        if period.node_lost is not None and period.began_s >= from_s:
            lost_s += period.job.failure_s(period.node_lost, *period.intervals)
    return lost_s


def expected_share(job: Job, mtbf_s: float, node_share: float, run_s: float) -> float:
    """The mean share of a new run's training time that is lost, if failures are independent.

    A failure is as likely at one time as at another, so each period is charged with its share of
    one.  The drawn failures only move the intervals, and a few runs are therefore enough.
    """
    run_s = min(run_s, _FAILURES_IN_RUNS * mtbf_s)  # by then, the start no longer matters
    runs = Counter(map(tuple, typical_runs(mtbf_s, run_s, node_share)))
    lost_s = 0.0
    for failures, weight in runs.items():
        for period in periods(job, failures, run_s):
            timed = period.job
            failure_s = node_share * timed.failure_s(True, *period.intervals)
            failure_s += (1 - node_share) * timed.failure_s(False, *period.intervals)
            share = timed.saving_share(*period.intervals) + failure_s / mtbf_s
            lost_s += weight * (period.ended_s - period.began_s) * share
    return lost_s / (runs.total() * run_s)


def best_fixed_loss_s(job: Job, failures: Sequence[Failure], seconds: float) -> float:
    """What it loses in ``seconds`` with the intervals that are best in hindsight."""
    intervals_s = sorted({round(1.1**power) * job.step_s for power in range(220)})
    counts = Counter(node_lost for _, node_lost in failures)
    return min(
        seconds * job.saving_share(*pair)
        + sum(count * job.failure_s(node_lost, *pair) for node_lost, count in counts.items())
        for pair in itertools.combinations_with_replacement(intervals_s, 2)
    )


def periodic_loss_share(save_s: float, every_s: float, lag_s: float, mtbf_s: float) -> float:
    """The share of the time between restarts that a job with one fixed save interval loses.

    A save costs ``save_s``, and is usable ``lag_s`` later.  Half an interval for each failure would
    overstate the loss of long intervals, so this sums each save's chance to precede the failure.
    """
    survives = math.exp(-(every_s + save_s) / mtbf_s)
    usable_saves = math.exp(-lag_s / mtbf_s) * survives / (1 - survives)
    return 1 - usable_saves * every_s / mtbf_s

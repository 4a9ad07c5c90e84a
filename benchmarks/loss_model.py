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
from collections.abc import Sequence
from dataclasses import dataclass

from ftrain.configs.schema import CheckpointConfig, FtrainConfig
from ftrain.recovery.protocol.failure_history import FailureHistory
from ftrain.snapshot.protocol.budget import Budget, Needs, parity_steps
from ftrain.snapshot.protocol.costs import Cost, Costs

Failure = tuple[float, bool]  # its time, and whether a node is lost
_REVIEW_SHARE = 0.1  # of the assumed time between failures; the intervals hardly change within it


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

    def saving_share(self, every_s: float, parity_every_s: float) -> float:
        """Of the training time, with these intervals."""
        checkpoints = (self.snapshot_s + self.checkpoint_s) / self.checkpoint_every_s
        saves = self.snapshot_s / every_s + self.parity_s / parity_every_s
        return self.bookkeeping_s / self.step_s + self.launcher_share + checkpoints + saves

    def failure_s(self, node_lost: bool, every_s: float, parity_every_s: float) -> float:
        """The pause, and the mean time back to the newer of two copies with unrelated phases."""
        own_s = parity_every_s if node_lost and self.parity_s else every_s
        short_s, long_s = sorted((own_s, self.checkpoint_every_s))
        pause_s = self.node_pause_s if node_lost else self.rank_pause_s
        return pause_s + short_s / 2 - short_s**2 / (6 * long_s)


def random_failures(mtbf_s: float, end_s: float, node_share: float, seed: int) -> list[Failure]:
    """Independent ones, of which ``node_share`` are node losses."""
    chance = random.Random(seed)
    times = itertools.accumulate(chance.expovariate(1 / mtbf_s) for _ in itertools.count())
    return [(at, chance.random() < node_share) for at in itertools.takewhile(end_s.__gt__, times)]


def adaptive_loss_s(
    job: Job,
    failures: Sequence[Failure],
    end_s: float,
    *,
    from_s: float = 0.0,
    history: FailureHistory | None = None,
) -> float:
    """What a job with ftrain's default settings loses between ``from_s`` and ``end_s``."""
    checkpoints = CheckpointConfig(durable_every_s=job.checkpoint_every_s)
    budget, history = Budget(FtrainConfig(checkpoint=checkpoints)), history or FailureHistory()
    snapshot, parity = (Cost(seconds, 1, True) for seconds in (job.snapshot_s, job.parity_s))
    costs = Costs(job.step_s, 1, job.bookkeeping_s, snapshot, parity)
    now_s = lost_s = 0.0
    intervals = job.step_s, job.step_s
    for at_s, node_lost in (*(one for one in failures if one[0] < end_s), (end_s, None)):
        while now_s < at_s:
            mtbf = history.mtbf(1)
            budget.choose(costs, Needs(parity=job.parity_s > 0, mtbf=mtbf), 100)
            steps = budget.every, parity_steps(budget.every, budget.parity_every)
            intervals = steps[0] * job.step_s, steps[1] * job.step_s
            next_s = min(at_s, now_s + max(job.step_s, _REVIEW_SHARE * mtbf.any_s))
            lost_s += max(0.0, next_s - max(now_s, from_s)) * job.saving_share(*intervals)
            history, now_s = history.after_training(next_s - now_s, 1), next_s
        if node_lost is not None:
            lost_s += job.failure_s(node_lost, *intervals) * (at_s >= from_s)
            history = history.after_failure(node_lost=node_lost)
    return lost_s


def best_fixed_loss_s(job: Job, failures: Sequence[Failure], seconds: float) -> float:
    """What it loses in ``seconds`` with the intervals that are best in hindsight."""
    intervals_s = sorted({round(1.1**power) * job.step_s for power in range(220)})
    counts = Counter(node_lost for _, node_lost in failures)
    return min(
        seconds * job.saving_share(*pair)
        + sum(count * job.failure_s(node_lost, *pair) for node_lost, count in counts.items())
        for pair in itertools.combinations_with_replacement(intervals_s, 2)
    )

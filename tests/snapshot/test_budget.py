"""The cost estimates and the intervals, against a model of a job whose true costs are known."""

import math
import random
from dataclasses import dataclass, replace

import pytest

from ftrain.comms.protocol.messages import NO_MTBF, Mtbf
from ftrain.configs.schema import CheckpointConfig, FtrainConfig, SnapshotConfig
from ftrain.snapshot.protocol.budget import Budget, Needs, parity_steps, scrub_interval_s
from ftrain.snapshot.protocol.costs import Cost, CostMeter, Costs, Update
from ftrain.snapshot.protocol.schedule import NEVER


@dataclass(frozen=True)
class Job:
    step_s: float = 0.1
    noise: float = 0.02
    blocked_s: float = 0.1  # by a snapshot
    capture_steps: int = 2
    background_s: float = 10.0  # of work beside each of those, at most for the whole step
    cores_s: float = 0.0  # that each of those loses by waiting for a core
    memory_s: float = 0.0  # likewise by contention that no counter shows
    parity_steps: int = 0
    parity_s: float = 0.0  # that each of those loses
    parity_memory_s: float = 0.0  # likewise, without waiting for a core
    sample_s: float = 0.0  # for the restart check, one update after a snapshot
    lean: bool = False
    others_s: float = 0.0  # that each step waits for a core because of other processes


class Run:
    def __init__(self, **config):
        self.meter, self.budget = CostMeter(), Budget(FtrainConfig(**config))
        self.draw = random.Random(0)
        self.since_snapshot = self.since_parity = NEVER
        self.changes, self.mtbf = 0, NO_MTBF

    def step(self, job):
        """Returns the step's time, and the part of it that protection took."""
        budget = self.budget
        if snapshot := self.since_snapshot >= budget.every:
            self.since_snapshot = 0
            if self.since_parity >= max(budget.parity_every, job.parity_steps):
                self.since_parity = 0
        update = Update(1, bookkeeping_s=0.0003, snapshot=snapshot, parity_cpu_s=1.0)
        update.blocked_s = job.blocked_s * snapshot * (4 if self.meter.snapshots < 3 else 1)
        update.blocked_s += job.sample_s * (self.since_snapshot == 1)
        update.capturing = self.since_snapshot < job.capture_steps
        update.parity = self.since_parity < job.parity_steps
        update.parity_rounds = int(self.since_parity == job.parity_steps - 1)
        update.delay_s = job.cores_s * update.capturing + job.parity_s * update.parity
        update.background_s = min(job.step_s, job.background_s) * update.capturing
        lost_s = 0.0003 + update.blocked_s + update.delay_s + job.memory_s * update.capturing
        lost_s += job.parity_memory_s * update.parity
        update.seconds = job.step_s * self.draw.lognormvariate(0, job.noise) + lost_s
        update.seconds += job.others_s
        update.delay_s += job.others_s
        self.meter.add(update)
        self.since_snapshot += 1
        self.since_parity += 1
        if self.meter.snapshots >= 2 and self.since_snapshot % 4 == 1:
            before, needs = budget.every, Needs(job.parity_steps > 0, job.lean, mtbf=self.mtbf)
            budget.choose(self.meter.costs(), needs, self.meter.snapshots)
            self.changes += budget.every != before
        return update.seconds, lost_s

    def shares(self, job, steps=3000):
        """The true and the reported share of protection, after time to adapt."""
        for _ in range(steps // 3):
            self.step(job)
        before_s, self.changes = self.meter.lost_s, 0
        seconds, lost_s = map(sum, zip(*(self.step(job) for _ in range(steps)), strict=True))
        return lost_s / seconds, (self.meter.lost_s - before_s) / seconds


@pytest.mark.slow
@pytest.mark.parametrize(
    "job",
    [
        Job(),
        Job(blocked_s=0.005, capture_steps=1),
        Job(cores_s=0.05),
        Job(blocked_s=0.001, capture_steps=3, memory_s=0.03),
        Job(noise=0.3, cores_s=0.05),
        Job(parity_steps=15, parity_s=0.03),
        Job(parity_steps=4, parity_s=0.002),
        Job(parity_steps=15, parity_s=0.01, lean=True),
        Job(blocked_s=0.004, capture_steps=1, sample_s=0.004),
        # Contention that is about as large as the steps' noise, and that no counter shows.
        Job(blocked_s=0.003, capture_steps=1, memory_s=0.002),
        Job(blocked_s=0.003, capture_steps=1, parity_steps=2, parity_memory_s=0.002),
        # Only some snapshots have parity, and those still slow their steps down.
        Job(blocked_s=0.002, capture_steps=2, cores_s=0.01, parity_steps=3, parity_s=0.01),
    ],
)
def test_the_budget_is_kept_and_used_and_the_cost_is_reported(job):
    run = Run()
    true, reported = run.shares(job)
    assert 0.018 < true <= 0.03
    assert reported == pytest.approx(true, abs=0.005)
    assert run.changes <= 5 or job.noise > 0.1


@pytest.mark.parametrize("noise", [0.02, 0.5])
def test_cheap_snapshots_stay_at_every_step_however_much_the_steps_vary(noise):
    run = Run()
    run.shares(Job(step_s=1.0, noise=noise, blocked_s=0.005, capture_steps=1), steps=300)
    assert (run.budget.every, run.changes) == (1, 0)


@pytest.mark.parametrize("first", range(8, 40, 3))
def test_a_burst_of_other_work_after_the_start_does_not_lengthen_the_interval(first):
    job = Job(blocked_s=0.03, capture_steps=1, background_s=0.015, cores_s=0.01)
    calm, run, longest = Run(), Run(), 0
    calm.shares(job, steps=300)
    for step in range(300):
        run.step(replace(job, others_s=0.1) if first <= step < first + 15 else job)
        longest = max(longest, run.budget.every)
    assert longest <= 1.25 * calm.budget.every


def test_evaluations_in_the_steps_with_a_snapshot_do_not_lengthen_the_interval():
    job = Job(blocked_s=0.03, capture_steps=1, background_s=0.015, cores_s=0.01)
    calm, run = Run(), Run()
    calm.shares(job, steps=300)
    for _ in range(400):
        evaluates = run.budget.every > 1 and run.since_snapshot >= run.budget.every
        run.step(replace(job, step_s=10.0) if evaluates else job)
    assert run.budget.every <= 1.25 * calm.budget.every


def test_the_budget_is_kept_while_other_work_comes_and_goes():
    job = Job(blocked_s=0.01, capture_steps=1, background_s=0.02, memory_s=0.03)
    run, draw = Run(), random.Random(1)
    steps = [run.step(replace(job, others_s=0.05 * (draw.random() < 0.3))) for _ in range(4000)]
    seconds, lost_s = map(sum, zip(*steps[1000:], strict=True))
    assert 0.015 < lost_s / seconds <= 0.03


def test_the_interval_follows_the_job():
    run, job = Run(), Job()
    run.shares(job, steps=600)
    assert 38 <= run.budget.every <= 48
    run.shares(replace(job, step_s=10.0, capture_steps=1), steps=150)
    assert run.budget.every == 1
    assert run.shares(replace(job, blocked_s=0.3), steps=2400)[0] <= 0.03


def test_a_snapshot_that_takes_long_is_not_waited_for_although_it_costs_little():
    run = Run()
    run.budget.every = 30
    run.shares(Job(blocked_s=0.0001, capture_steps=10), steps=300)
    assert run.budget.every >= 9


@pytest.mark.parametrize(
    ("config", "every"),
    [
        ({"snapshot": SnapshotConfig(overhead_max=1)}, 1),
        ({"snapshot": SnapshotConfig(overhead_max=0.0001)}, NEVER),
        ({"checkpoint": CheckpointConfig(durable_every_steps=20)}, NEVER),
    ],
)
def test_the_ends_of_the_range(config, every):
    run = Run(**config)
    run.shares(Job(), steps=90)
    assert run.budget.every == every


@pytest.mark.parametrize("mtbf_s", [600, 3600, 86400])
def test_a_measured_cost_gives_youngs_interval(mtbf_s):
    run = Run()
    run.mtbf = Mtbf(mtbf_s, mtbf_s)
    run.shares(Job(), steps=3000)
    assert run.budget.every * 0.1 == pytest.approx(math.sqrt(2 * 0.1 * mtbf_s), rel=0.15)


def test_the_budget_is_the_ceiling_and_a_failure_returns_to_it_at_once():
    job, spending, run = Job(parity_steps=15, parity_s=0.03), Run(), Run()
    run.mtbf = Mtbf(1, 1)
    assert run.shares(job) == spending.shares(job)
    costs, budget = run.meter.costs(), run.budget
    short = budget.every, budget.parity_every
    budget.choose(costs, Needs(parity=True, mtbf=Mtbf(3600, 86400)), 100)
    assert budget.every > 3 * short[0]
    assert (parity_every := budget.parity_every) > 3 * short[1]
    budget.choose(costs, Needs(parity=True, mtbf=Mtbf(1, 86400)), 100)  # only a rank was lost
    assert (budget.every, budget.parity_every) == (pytest.approx(short[0], rel=0.15), parity_every)
    budget.choose(costs, Needs(parity=True, mtbf=Mtbf(1, 1)), 100)
    assert (budget.every, budget.parity_every) == pytest.approx(short, rel=0.15)


@pytest.mark.parametrize(
    ("needs", "update_steps", "intervals"),
    [
        (Needs(parity=True), 1, (100, 600)),
        (Needs(parity=True), 8, (96, 576)),
        (Needs(parity=True, lean=True), 1, (316, 0)),  # each snapshot costs a round too
        (Needs(parity=True, groups=4), 1, (200, 1200)),  # each group's saves stall all groups
    ],
)
def test_the_intervals_of_each_kind_of_protection(needs, update_steps, intervals):
    costs = Costs(1.0, update_steps, 0.0, Cost(0.05, 1, True), Cost(0.45, 1, True))
    budget = Budget(FtrainConfig())
    budget.choose(costs, replace(needs, mtbf=Mtbf(1e5, 4e5)), 100)
    parity = budget.parity_every and parity_steps(budget.every, budget.parity_every)
    assert (budget.every, parity) == intervals


@pytest.mark.parametrize(
    ("needs", "snapshots", "rounds"),
    [
        (Needs(parity=True), 1 / 500 + 1 / 300, 1 / 500),
        (Needs(two_slots=True), 1 / 300, 0),
        (Needs(parity=True, lean=True), 1 / 300, 1 / 300),
        (Needs(parity=True, lean=True, checkpoint_every_s=1800), 1 / 500, 1 / 500),
    ],
)
def test_the_reported_cost_counts_a_shared_snapshot_once(needs, snapshots, rounds):
    costs = Costs(1.0, 1, 0.0, Cost(0.1, 1, True), Cost(0.4, 1, True))
    share = Budget(FtrainConfig()).share(costs, needs, 500, 0)
    assert share == pytest.approx(0.1 * snapshots + 0.4 * rounds, rel=0.01)


@pytest.mark.parametrize(("mtbf_s", "every_s"), [(0, 60), (3600, 60), (36_000, 360), (1e7, 1800)])
def test_scrubbing_follows_the_time_between_node_losses(mtbf_s, every_s):
    assert scrub_interval_s(60, mtbf_s) == every_s


def test_an_interval_beyond_that_of_checkpoints_does_not_turn_snapshots_off():
    budget = Budget(FtrainConfig())
    budget.choose(Costs(1.0, 1, 0.0, Cost(0.5, 1, True), None), Needs(mtbf=Mtbf(1e6, 1e6)), 100)
    assert budget.every == 1000

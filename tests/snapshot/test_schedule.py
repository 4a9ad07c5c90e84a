"""Ranks that measure different costs take their snapshots at the same steps: a simulation."""

import random
from collections import Counter
from dataclasses import replace
from itertools import pairwise

import pytest

from ftrain.comms.protocol.messages import VersionId
from ftrain.configs.schema import FtrainConfig
from ftrain.snapshot.protocol.budget import Budget, Needs
from ftrain.snapshot.protocol.costs import Cost, Costs
from ftrain.snapshot.protocol.protection import Begin, Protection, Unable
from ftrain.snapshot.protocol.schedule import NEVER, Scheduler, Timetable, Wish, serves_checkpoint

EPOCH, STEPS, CALM_AT, TICK_STEPS, LEAD = 2, 700, 400, 10, 16
SETTLED_AT = CALM_AT + 150  # after the last replay, a few ticks and the longest interval


class Rank:
    def __init__(self, draw):
        self.budget, self.timetable = Budget(FtrainConfig()), Timetable()
        self.snapshots, self.wished = [], None
        self.measure(draw)

    def measure(self, draw):
        cost = Cost(draw.choice([0.01, 0.1, 1.0]) * draw.random(), 1, compared=True)
        self.budget.choose(Costs(1.0, 1, 0.0, cost, None), Needs(), 10)


class World:
    """Until ``CALM_AT`` costs change, and with ``faulty`` messages and managers fail."""

    def __init__(self, seed, *, faulty, kind=Scheduler, own_wishes=False):
        self.draw = draw = random.Random(seed)
        self.kind, self.faulty, self.own_wishes = kind, faulty, own_wishes
        self.nodes, self.fan_out = range(draw.randint(1, 5)), draw.choice([1, 2, 8])
        self.ranks = [[Rank(draw) for _ in range(draw.randint(1, 2))] for _ in self.nodes]
        self.accumulation = draw.choice([1, 1, 3])
        self.step = self.starts = 0
        self.flying, self.faults, self.longest = [], Counter(), 1
        self.managers = [self.start(node) for node in self.nodes]

    def start(self, node):
        self.starts += 1
        manager = self.kind(node, 1000 * self.starts)
        manager.new_group(EPOCH, self.nodes, self.fan_out)
        return manager

    def happens(self, fault, probability):
        if found := self.faulty and self.step < CALM_AT and self.draw.random() < probability:
            self.faults[fault] += 1
        return found

    def send(self, node, message):
        if self.happens("replay", 0.05):
            self.flying.append((self.step + self.draw.randint(1, 60), node, message))
        if self.happens("old generation", 0.06):
            old = replace(message, epoch=EPOCH - 1, every=1000)
            old = old if isinstance(old, Wish) else replace(old, serial=10**9)
            self.flying.append((self.step, node, old))
        if not self.happens("loss", 0.3):
            self.flying.append((self.step + self.draw.randint(0, 1), node, message))

    def run_managers(self):
        for node in self.nodes:
            if self.happens("restart", 0.01):
                self.managers[node] = self.start(node)
            if (self.step + node) % TICK_STEPS == 0:
                self.managers[node].tick()
        arrived = [one for one in self.flying if one[0] <= self.step]
        self.flying = [one for one in self.flying if one[0] > self.step]
        for _, node, message in arrived:
            self.managers[node].receive(message)
        for manager, ranks in zip(self.managers, self.ranks, strict=True):
            ready = manager.ready()
            for node, message in ready.messages:
                self.send(node, message)
            for schedule in ready.effects:
                for rank in ranks:
                    own = replace(schedule, every=rank.budget.every)
                    rank.timetable.add(own if self.own_wishes else schedule)

    def run_rank(self, node, number, rank):
        step = self.step
        if step < CALM_AT and self.draw.random() < 0.01:
            rank.measure(self.draw)
        self.longest = max(self.longest, rank.budget.every)
        if rank.wished != rank.budget.every or step % TICK_STEPS == 0:
            rank.wished = rank.budget.every
            self.managers[node].wish(number, Wish(EPOCH, rank.wished, 1, step + LEAD))
        if step % self.accumulation == 0 and rank.timetable.is_due(step - self.accumulation, step):
            rank.snapshots.append(step)

    def run(self):
        for self.step in range(1, STEPS):
            self.run_managers()
            for node, ranks in enumerate(self.ranks):
                for number, rank in enumerate(ranks):
                    self.run_rank(node, number, rank)
        everyone = [rank for ranks in self.ranks for rank in ranks]
        since = SETTLED_AT if self.faulty else 0
        taken = {tuple(step for step in rank.snapshots if step >= since) for rank in everyone}
        assert len(taken) == 1, "the ranks disagree"
        needed, slack = max(rank.budget.every for rank in everyone), self.accumulation - 1
        for before, after in pairwise([*everyone[0].snapshots, STEPS]):
            if before >= SETTLED_AT and after < STEPS:
                assert abs(after - before - needed) <= slack, "not the interval that is needed"
            if after >= since + self.longest + slack:
                assert after - before <= self.longest + slack, "a gap that no rank needed"
        return self.faults


def test_without_faults_ranks_agree_on_every_snapshot():
    for seed in range(25):
        World(seed, faulty=False).run()


def test_after_faults_ranks_agree_again():
    faults = sum((World(seed, faulty=True).run() for seed in range(26)), Counter())
    assert len(faults) == 4
    assert min(faults.values()) >= 200, faults


@pytest.mark.fresh_seed
def test_after_fresh_faults_ranks_agree_again(fresh_seed):
    for seed in range(fresh_seed, fresh_seed + 25):
        World(seed, faulty=True).run()


class WithoutLead(Scheduler):
    def _first_step(self, wish):
        return wish.from_step - LEAD


class Shortest(Scheduler):
    def _combined(self, wishes):
        return replace(super()._combined(wishes), every=min(wish.every for wish in wishes))


class NoRepeats(Scheduler):
    def tick(self):
        pass


class AnyGeneration(Scheduler):
    def receive(self, message):
        super().receive(replace(message, epoch=EPOCH))


class SameSerials(Scheduler):
    def __init__(self, me, first_serial):
        super().__init__(me, 0)


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"faulty": False, "own_wishes": True}, id="each rank by its own cost"),
        *({"faulty": False, "kind": kind} for kind in (WithoutLead, Shortest)),
        *({"faulty": True, "kind": kind} for kind in (NoRepeats, AnyGeneration, SameSerials)),
    ],
)
def test_mutants_are_caught(options):
    with pytest.raises(AssertionError, match=r"disagree|needed"):
        any(World(seed, **options).run() is None for seed in range(25))


def test_a_schedule_without_snapshots_can_be_followed_by_another_one():
    root = Scheduler(0, 0)
    root.new_group(EPOCH, [0])
    root.wish(0, Wish(EPOCH, NEVER, NEVER, from_step=20))
    root.wish(0, Wish(EPOCH, NEVER, 1, from_step=50))
    assert [one.from_step for one in root.ready().effects] == [20, 50]


def test_ranks_that_hear_of_a_checkpoint_at_different_steps_meet_soon():
    def snapshots(heard_at, every=1):
        steps = range(heard_at, 200, every)
        return [step for step in steps if serves_checkpoint(100, step - every, step)]

    assert snapshots(98) == [100, 104, 116, 164]
    assert snapshots(102) == [104, 116, 164]
    assert snapshots(96, every=8) == [104, 120, 168]
    assert not any(serves_checkpoint(-1, step - 1, step) for step in range(100))


def test_parity_rounds_keep_their_interval_unless_one_is_given_up():
    leader = Protection(0, first_round=1)
    leader.new_group(EPOCH, [0, 1], None)

    def round_for(step):
        leader.held_by_all(VersionId(EPOCH, step), every=30)
        return [one.version.step for one in leader.ready().effects if isinstance(one, Begin)]

    assert (round_for(10), round_for(20)) == ([10], [])
    leader.receive(Unable(EPOCH, 1))
    assert not leader.ready().effects, "step 20 was not kept for later"
    assert round_for(30) == [30]

"""Ranks that stand still for a while, among other faults, in the simulated world."""

import random
from dataclasses import replace
from functools import partial

import pytest
from sim_checkers import Violation, demand
from sim_cluster import Cluster, Machines
from sim_parts import as_part
from sim_schedule import FAULTY_TICKS, Fault, Options, Schedule, draw, draw_steering

from ftrain.comms.protocol.messages import NodeStall
from ftrain.comms.protocol.phases import Phase as RankPhase
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.rules.overdue import OverdueSaves
from ftrain.recovery.protocol.membership.rules.stalls import StallPolicy, Stalls
from ftrain.recovery.protocol.membership.rules.stops import Stops
from ftrain.recovery.protocol.membership.transitions import Phase

STALL_TICKS = 15

pytestmark = pytest.mark.slow


class Blocking(Cluster):
    """In a fault ``block``, no rank begins a step.  The nodes report that as the agents do."""

    blocked = range(0)

    def _fault_block(self, fault, node):
        self.blocked = range(self.now, self.now + fault.ticks)

    def _step(self, node, rank, group):
        if self.now not in self.blocked or rank.in_step:
            super()._step(node, rank, group)
        elif rank.capturing >= 0 and not rank.killed:
            node.seal(rank)

    def tick(self):
        stalled = self.now in self.blocked[STALL_TICKS:]
        for node in self.nodes:
            ranks = node.alive_ranks()
            stall = NodeStall(tuple((rank.rank, RankPhase.DECLARED) for rank in ranks))
            left_loop = bool(ranks) and all(rank.finished_at >= 0 for rank in ranks)
            node.member.stalled(stall if stalled and ranks else None, left_loop=left_loop)
            if node.flush is not None and node.member.flush_superseded:
                node._refuse("a newer order took its place")
        super().tick()

    def _check_end(self, end):
        if "stall_timeout_s" in end.reason:
            demand(bool(self.blocked), f"no rank has stalled: {end.reason}")
            self._stop_asked = True
        super()._check_end(end)


def machines(membership=Membership, timeout_s=0):
    """A tick is a second."""
    policy = StallPolicy(STALL_TICKS, timeout_s)
    return Machines(membership=partial(membership, tick_s=1.0, stalls=policy))


def with_blocks(schedule):
    rng = random.Random(f"blocks {schedule.seed}")
    starts = (rng.randrange(5, FAULTY_TICKS - 20) for _ in range(3))
    blocks = [Fault(at, "block", ticks=rng.choice((5, 25, 60))) for at in starts]
    faults = sorted((*schedule.faults, *blocks), key=lambda fault: fault.at)
    options = replace(schedule.options, save_at_end=True, snapshot_every=rng.choice((1, 7)))
    return Schedule(schedule.seed, options, tuple(faults)), rng.choice((0, 0, 10))


@pytest.mark.parametrize("drawn", [draw, draw_steering])
@pytest.mark.parametrize("seeds", [15, pytest.param(600, marks=pytest.mark.soak)])
def test_stalls_among_other_faults_break_no_invariant(drawn, seeds):
    for seed in range(seeds):
        schedule, timeout_s = with_blocks(drawn(seed))
        try:
            Blocking(schedule, machines(timeout_s=timeout_s)).run()
        except Violation as violation:
            pytest.fail(f"{schedule}\n{violation}")


def blocked(*faults, using=None, until=150, **options):
    options = Options(save_at_end=True, **options)
    cluster = Blocking(Schedule(0, options, faults), using or machines())
    while cluster.now < until:
        cluster.tick()
    return cluster


def is_saved(cluster):
    newest = max(cluster.sealed)
    return newest.step > 0 and cluster.checkers.newest_saved == newest


FOR_GOOD = Fault(50, "block", ticks=1000)
SCENARIOS = {
    "a stall": partial(blocked, FOR_GOOD),
    "a stall after a restart": partial(blocked, FOR_GOOD, Fault(55, "rank_dies")),
    "a due checkpoint": partial(blocked, FOR_GOOD, Fault(52, "flush", other=1), until=66),
    "the end of the loop": partial(blocked, steps_total=10, evaluate_ticks=1000),
}


@pytest.mark.parametrize("name", SCENARIOS)
def test_the_newest_snapshot_is_saved_without_another_step(name):
    cluster = SCENARIOS[name]()
    assert is_saved(cluster)
    assert cluster.exit_code is None


def stop_after_one_nodes_step(using):
    cluster = blocked(using=using, until=0)
    cluster.nodes[1].blind_until = 60
    while not cluster.membership.reports or cluster.membership.reports[0].state != "running":
        cluster.tick()
    cluster._fault_stop(None, None)
    while cluster.exit_code is None:
        cluster.tick()
    return cluster


def test_a_stop_after_the_first_step_saves_the_step_that_the_ranks_reach():
    cluster = stop_after_one_nodes_step(machines())
    assert (cluster.exit_code, cluster.disk.stop_step) == (75, cluster.furthest)
    assert cluster.checkers.newest_saved.step == cluster.furthest


def test_the_deadline_stops_the_job_with_its_snapshot_saved():
    cluster = blocked(FOR_GOOD, using=machines(timeout_s=30))
    assert (cluster.exit_code, is_saved(cluster)) == (75, True)


# ---- mutants


@as_part("_overdue")
class WaitsForAStep(OverdueSaves):
    def tick(self, phase, *, stalled):
        pass


@as_part("_overdue")
class SavesOnlyWhileRunning(OverdueSaves):
    def _may_save(self, phase, *, stalled):
        return phase is Phase.RUNNING


@as_part("_stalls")
class HasNoDeadline(Stalls):
    def _left_s(self, stalls):
        return float("inf")


@as_part("_stops")
class KillsStartingRanks(Stops):
    def during_start(self, *, cut_off):
        return super().during_start(cut_off=True)


@pytest.mark.parametrize("name", SCENARIOS)
def test_a_checkpoint_that_waits_for_a_step_is_caught(name):
    assert not is_saved(SCENARIOS[name](using=machines(WaitsForAStep)))


def test_a_stalled_start_that_stays_unsaved_is_caught():
    scenario = SCENARIOS["a stall after a restart"]
    assert not is_saved(scenario(using=machines(SavesOnlyWhileRunning)))


def test_a_deadline_that_never_comes_is_caught():
    assert blocked(FOR_GOOD, using=machines(HasNoDeadline, 30)).exit_code is None


def test_a_stop_that_does_not_wait_for_the_first_step_is_caught():
    assert stop_after_one_nodes_step(machines(KillsStartingRanks)).disk.stop_step < 0

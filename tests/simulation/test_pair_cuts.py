"""A spare that can't reach a node whose snapshots it needs, in the simulated world."""

from __future__ import annotations

import random
from dataclasses import replace
from functools import partial

import pytest
from sim_cluster import Cluster, Machines
from sim_cuts import DETOUR_TICKS, STYLES
from sim_hardware import FOREVER
from sim_parts import as_part
from sim_schedule import Fault, Options, Schedule, draw, draw_steering
from sim_shrink import failure, shrink

from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.node import NodeMember
from ftrain.recovery.protocol.membership.quarantine import QuarantinePolicy
from ftrain.recovery.protocol.membership.rules.handovers import Handovers
from ftrain.recovery.protocol.membership.rules.links import Links
from ftrain.recovery.protocol.membership.transitions import Phase

LOST_AT = 40

pytestmark = pytest.mark.slow


def machines(membership=Membership, **others):
    """A tick is a second, so a link counts as cut after 20."""
    return Machines(membership=partial(membership, tick_s=1.0), **others)


def with_cuts(schedule):
    rng = random.Random(f"pair cuts {schedule.seed}")
    faults = list(schedule.faults)
    for _ in range(rng.randint(1, 3)):
        at, ticks = rng.randrange(10, 90), rng.choice((10, 30, 200, 200))
        faults.append(Fault(at, "node_dies", rng.randrange(3), ticks=rng.choice((3, 60, 200))))
        faults.append(Fault(at, "pair_cut", 0, rng.randrange(2), ticks, rng.choice(STYLES)))
    options = replace(schedule.options, nodes=3, spares=rng.randint(0, 2), sharded=False)
    return Schedule(schedule.seed, options, tuple(sorted(faults, key=lambda fault: fault.at)))


@pytest.mark.parametrize("drawn", [draw, draw_steering])
@pytest.mark.parametrize("seeds", [15, pytest.param(600, marks=pytest.mark.soak)])
def test_cuts_among_other_faults_break_no_invariant(drawn, seeds):
    for seed in range(seeds):
        if failure(schedule := with_cuts(drawn(seed)), machines()):
            shrunk = shrink(schedule, machines())
            pytest.fail(f"{shrunk}\n{failure(shrunk, machines())}")


def cut(style, *, spares=1, ticks=FOREVER, cuts=1, silent=False, seed=0, using=None, **options):
    """Node 1 is lost for good, and each of the first ``cuts`` spares can't reach node 2."""
    options = {"save_at_end": True, "max_restarts": 1} | options
    faults = [Fault(LOST_AT, "node_dies", 1, ticks=FOREVER)]
    faults += [Fault(LOST_AT, "pair_cut", 0, 1, ticks, style)] * cuts
    schedule = Schedule(seed, Options(nodes=3, spares=spares, **options), tuple(faults))
    cluster = Cluster(schedule, using or machines())
    while silent and not cluster.pair_cuts.cuts:
        cluster.tick()
    if silent:
        cluster.network.cut(2, "coordinator", FOREVER)
    run(cluster, LOST_AT + 110)
    assert cluster.delivered["pair cut"] == cuts
    return cluster


def run(cluster, until):
    while cluster.now < until:
        cluster.tick()


def trains(cluster):
    return cluster.membership.phase is Phase.RUNNING and cluster.disk.epoch > 1


def waits(cluster):
    return [wait.what for wait in cluster.membership.waits(1.0)]


@pytest.mark.parametrize("style", ["drop", "reject", "managers"])
def test_a_second_spare_takes_over_from_memory(style):
    for seed in range(3):
        cluster = cut(style, spares=2, seed=seed)
        assert trains(cluster)
        assert (cluster.disk.seats, cluster.disk.formation.restore.level) == ((0, 4, 2), "memory")
        assert cluster.reasons == ["node 3 is quarantined: it can't reach node 2"]


def test_a_short_cut_costs_no_spare():
    cluster = cut("drop", spares=2, ticks=15)
    assert trains(cluster)
    assert (cluster.disk.seats, cluster.disk.epoch) == ((0, 3, 2), 2)


def test_without_a_spare_the_newest_snapshot_comes_through_a_checkpoint():
    cluster = cut("managers")
    assert trains(cluster)
    assert cluster.disk.formation.restore.level == "durable"
    assert cluster.checkers.steps_lost <= 2


@pytest.mark.parametrize("saves", [True, False])
@pytest.mark.parametrize("style", ["drop", "reject"])
def test_ranks_that_cannot_meet_wait_for_the_link_and_lose_nothing(style, saves):
    cluster = cut(style, ticks=150, save_at_end=saves)
    (what,) = waits(cluster)
    assert what.endswith("or a spare: node 3 can't reach node 2")
    assert (cluster.checkers.newest_saved is not None) == saves
    run(cluster, 250)
    assert trains(cluster)
    assert cluster.checkers.steps_lost <= 2


@pytest.mark.parametrize("style", ["drop", "reject"])
def test_a_spare_that_comes_later_ends_the_wait(style):
    cluster = cut(style)
    cluster._node_back[1] = cluster.now
    run(cluster, 220)
    assert trains(cluster)
    assert cluster.disk.seats == (0, 1, 2)


@pytest.mark.parametrize("style", ["drop", "reject"])
def test_the_wait_ends_with_the_timeout_for_a_lost_node(style):
    cluster = cut(style, quarantine=QuarantinePolicy(replace_ticks=60))
    assert cluster.exit_code == 75
    assert "node 3 can't reach node 2" in cluster.disk.end_reason
    assert cluster.checkers.newest_saved.step >= cluster.furthest - 2


def test_a_node_that_two_spares_cannot_reach_is_replaced_itself():
    cluster = cut("drop", spares=2, cuts=2)
    assert trains(cluster)
    assert cluster.disk.seats == (0, 4, 3)
    assert cluster.checkers.steps_lost <= 2


def slow_copy(using=None):
    cluster = cut("detour", spares=2, using=using)
    run(cluster, LOST_AT + DETOUR_TICKS + 40)
    assert trains(cluster)
    return cluster.disk.seats


def test_a_copy_that_advances_is_not_given_up():
    assert slow_copy() == (0, 3, 2)


def silent_peer():
    """Node 2 is cut off from the coordinator too, and its lease is long."""
    return cut("drop", spares=2, silent=True, lease_ticks=500).membership.phase


def test_a_link_to_a_silent_node_is_not_to_blame():
    assert silent_peer() is Phase.STARTING


# ---- mutants


class NeverProbes(NodeMember):
    def sources_to_probe(self):
        return []


@as_part("_handovers")
class NeverSaves(Handovers):
    def try_to_save(self):
        return None


@as_part("_links")
class RestartsAtOnce(Links):
    def before_start(self):
        return None


class HidesProgress(NodeMember):
    def transferring(self, transfers):
        pass


def test_a_restore_that_waits_for_ever_is_caught():
    assert not trains(cut("drop", spares=2, using=machines(node=NeverProbes)))


def test_restarts_that_a_cut_uses_up_are_caught():
    assert cut("reject", using=machines(node=NeverProbes)).exit_code == 1


def test_a_job_that_does_not_save_for_its_spare_is_caught():
    assert not trains(cut("managers", using=machines(NeverSaves)))


def test_restarts_across_the_same_link_are_caught():
    assert not trains(cut("reject", spares=2, using=machines(RestartsAtOnce)))


def test_a_timeout_that_ignores_progress_is_caught():
    assert slow_copy(machines(node=HidesProgress)) == (0, 4, 2)


def test_a_timeout_that_ignores_silence_is_caught(monkeypatch):
    monkeypatch.setattr(
        "ftrain.recovery.protocol.membership.roster.Roster.is_silent", lambda *_: False
    )
    assert silent_peer() is Phase.STOPPING

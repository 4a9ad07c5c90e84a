"""A job whose snapshots give way saves the newest state first, whatever else goes wrong."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from sim_checkers import Violation, demand
from sim_cluster import GRACE_TICKS
from sim_goal import why_not
from sim_parts import Elastic
from sim_planned import EVENTS, _cluster, _has_recovered, _tick, draw_planned
from sim_schedule import Fault

from ftrain.comms.protocol.messages import MemoryLevel, NodeMemory
from ftrain.recovery.protocol.membership import step_down
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.rules.memory import MemoryRules

pytestmark = pytest.mark.slow

NOISE = ("delay", "replay", "coordinator_dies", "slow_disk", "smp_dies")


def give_up_snapshots(seed):
    """A node runs short, and with an odd seed a rank is killed for it.  No restart is allowed."""
    rng, killed = random.Random(seed), bool(seed % 2)
    case = draw_planned(EVENTS.index("swap") + len(EVENTS) * (seed // 2))
    noise = Fault(case.at + rng.randrange(1, 40), rng.choice(NOISE), 0, 0, 10, "now")
    options = replace(case.schedule.options, max_restarts=0)
    case = replace(case, schedule=replace(case.schedule, options=options, faults=(noise,)))
    cluster = _cluster(case, Membership, Elastic)
    while cluster.now < case.at:
        _tick(cluster)
    epoch, members = cluster.membership.hard.epoch, cluster.membership.members
    node, newest = cluster.nodes[members[-1]], cluster.nodes[members[0]].commit.newest
    node.member.memory_planned(NodeMemory(epoch, MemoryLevel.CHECKPOINTS, "", True, True, killed))
    if killed:
        node.kill(min(node.ranks), "oom", "killed for memory")
    reached = cluster.furthest
    while not _has_recovered(cluster, epoch):
        goes_on = cluster.exit_code is None and cluster.now < case.at + 4 * GRACE_TICKS
        demand(goes_on, f"no end: {why_not(cluster)}")
        _tick(cluster)
    hard = cluster.membership.hard
    restore = hard.formation.restore
    demand(not (hard.snapshots or restore.in_memory), f"the memory is kept: {restore}")
    demand(cluster.membership.members == members, "a node was blamed")
    step = restore.version.step if restore.version else 0
    demand(step >= (newest.step if newest else 0), f"{newest} was given up for {restore}")
    demand(killed or step >= reached, "live steps were lost")


@pytest.mark.parametrize("seeds", [16, pytest.param(120, marks=pytest.mark.soak)])
def test_the_job_continues_from_a_checkpoint_of_its_newest_state(seeds):
    for seed in range(seeds):
        try:
            give_up_snapshots(seed)
        except Violation as error:
            raise AssertionError(f"seed {seed}") from error


def lose_a_node_near_its_limit(seed):
    """The kernel kills a whole node that has announced the step down to checkpoints alone."""
    case = draw_planned(EVENTS.index("swap") + len(EVENTS) * seed)
    case = replace(case, schedule=replace(case.schedule, faults=()))
    cluster = _cluster(case, Membership, Elastic)
    while cluster.now < case.at:
        _tick(cluster)
    epoch = cluster.membership.hard.epoch
    node = cluster.nodes[cluster.membership.members[-1]]
    node.member.memory_planned(NodeMemory(epoch, after_kill=MemoryLevel.CHECKPOINTS))
    while not cluster.membership.hard.near_limit:
        _tick(cluster)
    cluster._inject(Fault(cluster.now, "node_dies", node.number, ticks=10))
    while not _has_recovered(cluster, epoch):
        goes_on = cluster.exit_code is None and cluster.now < case.at + 4 * GRACE_TICKS
        demand(goes_on, f"no end: {why_not(cluster)}")
        _tick(cluster)
    hard = cluster.membership.hard
    restore = hard.formation.restore
    demand(not (hard.snapshots or restore.in_memory), f"the memory is kept: {restore}")


@pytest.mark.parametrize("seed", range(12))
def test_the_job_steps_down_after_a_kill_that_nobody_has_seen(seed):
    lose_a_node_near_its_limit(seed)


def test_a_job_that_ignores_such_a_kill_is_caught(monkeypatch):
    monkeypatch.setattr(step_down, "after_unseen_kills", lambda hard: (hard, ""))
    with pytest.raises(Violation):
        lose_a_node_near_its_limit(0)


MUTANTS = {
    "nothing is saved first": (MemoryRules, "before_start", lambda self: None),
    "the ranks are never restarted": (MemoryRules, "end_snapshots", lambda self: None),
    "the kill counts": (step_down, "judge", lambda hard: (hard, False)),
}


@pytest.mark.parametrize("mutant", MUTANTS)
def test_each_mistake_is_caught(monkeypatch, mutant):
    monkeypatch.setattr(*MUTANTS[mutant])
    with pytest.raises(Violation):
        list(map(give_up_snapshots, range(4)))

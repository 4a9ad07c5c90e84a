"""Machines get a notice and end at its deadline, in jobs whose snapshots are far apart."""

import random
from dataclasses import replace

import pytest
from sim_checkers import Violation, demand
from sim_cluster import GRACE_TICKS
from sim_goal import why_not
from sim_parts import Elastic
from sim_planned import EVENTS, _cluster, _has_recovered, _tick, draw_planned

from ftrain.recovery.protocol.membership.drain import NOTICE_SIGNAL, Drains, Preemption
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.rules.stops import Stops

pytestmark = pytest.mark.slow


def repeat_notice(cluster, node, left_ticks):
    """Do what a host's supervisor does.  Node 0 has the coordinator, so it stops the job."""
    if node.number:
        node.member.signal(NOTICE_SIGNAL)
        node.driver.pump()
    if cluster.membership is not None:
        notice = Preemption(
            node.number, node.incarnation, "notice", left_ticks / 20, not node.number
        )
        cluster._guarded(lambda: cluster.coordinator.receive(notice))


def simulate_notices(seed):
    """Returns whether the job has gone on, or raises :class:`Violation`."""
    rng = random.Random(f"notices {seed}")
    case = draw_planned(seed * len(EVENTS) + EVENTS.index("drain"))
    options = replace(case.schedule.options, drain_ticks=rng.choice((-1, 3)))
    cluster = _cluster(
        replace(case, schedule=replace(case.schedule, options=options)), Membership, Elastic
    )
    period = rng.choice((GRACE_TICKS * 5 // 8, GRACE_TICKS * 3))
    step_ticks = 0 if case.schedule.faults else rng.choice((period // 3, 2 * period))
    while cluster.now < case.at - 5:
        _tick(cluster)
    cluster._stop_asked = True
    epoch = cluster.membership.hard.epoch
    lost_before = cluster.checkers.steps_lost
    member = cluster.nodes[rng.choice(cluster.membership.members)]
    other = rng.choice([member, member, *cluster.nodes])
    noticed_at = {other: case.at + rng.randrange(60), member: case.at}

    while cluster.exit_code is None:
        alive = [node for node in noticed_at if node.life.alive]
        if not alive and _has_recovered(cluster, epoch):
            break
        demand(cluster.now < case.at + 2 * period, f"no end: {why_not(cluster)}")
        for node in alive:
            waited = cluster.now - noticed_at[node]
            demand(waited <= period, f"node {node.number} is needed after its deadline")
            if waited >= 0 and waited % 10 == 0:
                repeat_notice(cluster, node, period - waited)
        _tick(cluster, epoch if cluster.now < case.at + step_ticks - 5 else -1)

    lost = cluster.checkers.steps_lost - lost_before
    if cluster.exit_code is not None:
        demand(cluster.exit_code == 75, cluster.membership.hard.end_reason)
        lost = cluster.furthest - cluster.checkers.newest_saved.step
    allowed = options.snapshot_every + 3 if step_ticks > period else len(noticed_at)
    demand(lost <= allowed, f"the notice has lost {lost} steps")
    return cluster.exit_code is None


@pytest.mark.parametrize("seeds", [16, pytest.param(400, marks=pytest.mark.soak)])
def test_every_machine_is_done_by_its_deadline(seeds):
    assert {simulate_notices(seed) for seed in range(seeds)} == {True, False}


@pytest.mark.parametrize(("owner", "method"), [(Stops, "follow_notices"), (Drains, "deadline")])
def test_going_by_the_grace_period_is_caught(monkeypatch, owner, method):
    monkeypatch.setattr(owner, method, lambda *_: None)
    with pytest.raises(Violation, match=r"after its deadline|has lost"):
        list(map(simulate_notices, range(16)))

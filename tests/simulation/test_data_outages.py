"""A data server's outage in the simulated world, among other faults."""

from __future__ import annotations

import random
from dataclasses import replace
from functools import partial

import pytest
from sim_checkers import Violation, demand
from sim_cluster import Cluster, Machines
from sim_hardware import FOREVER
from sim_schedule import CRASH_POINTS, Fault, Options, Schedule, draw, draw_steering

from ftrain.comms.protocol.messages import RankFailure
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.outage import OutagePolicy
from ftrain.recovery.protocol.membership.quarantine import QuarantinePolicy
from ftrain.recovery.protocol.membership.records import MembershipHard
from ftrain.recovery.protocol.membership.rules.handovers import Handovers
from ftrain.recovery.protocol.membership.rules.outages import Outages

pytestmark = pytest.mark.slow

POLICY = OutagePolicy(timeout_ticks=600, restarts=6)
FIRST_STEP = 7  # that needs the server


class OutageCluster(Cluster):
    """Rank 0 can't get its batches for ``ticks``, from its first try at ``FIRST_STEP``."""

    def __init__(self, schedule, ticks, policy=POLICY):
        self.ticks = ticks
        self.began = None
        super().__init__(schedule, Machines(membership=partial(Membership, outages=policy)))

    def _step(self, node, rank, group):
        needs_data = rank.rank == 0 and rank.in_step and rank.boundary >= FIRST_STEP
        if needs_data and self.began is None:
            self.began = self.now
        if not needs_data or rank.killed or self.now >= self.began + self.ticks:
            super()._step(node, rank, group)
        elif rank.capturing >= 0:
            node.seal(rank)
        else:
            rank.alive = False
            self.hardware.failed(node.number, rank.epoch)
            failure = RankFailure(0, "exception", "HTTPError: 503", self.now, transient=True)
            node.member.rank_failed(rank.epoch, failure)
            node.driver.pump()


def check(seed, ticks):
    """The coordinator dies throughout.  The job outlasts ``ticks``, unless those are endless."""
    rng = random.Random(seed)
    kinds = ("coordinator_dies", "coordinator_dies", "replay", "delay")
    faults = [
        Fault(at, rng.choice(kinds), ticks=3, detail=rng.choice(CRASH_POINTS[:5]))
        for at in sorted(rng.sample(range(60, 700), 10))
    ]
    policy = QuarantinePolicy(failures_max=1)
    options = Options(
        spares=1, steps_total=20, sharded=True, save_at_end=True, max_restarts=3, quarantine=policy
    )
    cluster = OutageCluster(Schedule(seed, options, tuple(faults)), ticks)
    waited = 0
    while cluster.exit_code is None:
        demand(cluster.now < 3000, f"seed {seed}: no end")
        cluster.tick()
        waits = cluster.membership.waits(1.0) if cluster.membership else ()
        waited = waited + 1 if any(wait.name == "outage" for wait in waits) else 0
        saved = cluster.checkers.newest_saved
        demand(waited < 60 or (saved and saved.step >= FIRST_STEP - 1), "it waits unsaved")
    reason = f"seed {seed}: {cluster.disk.end_reason}"
    demand(cluster.exit_code == (ticks == FOREVER), reason)
    demand(cluster.now - cluster.began >= min(ticks, POLICY.timeout_ticks), f"too early: {reason}")
    # Only an error that outlasts the wait gets a spare, once.
    swaps = len(cluster.disk.quarantine.swaps)
    demand(swaps == (ticks == FOREVER), f"{swaps} nodes were replaced: {reason}")


@pytest.mark.parametrize("ticks", [550, FOREVER])
@pytest.mark.parametrize("seeds", [3, pytest.param(200, marks=pytest.mark.soak)])
def test_a_job_saves_and_waits_as_long_as_it_may(seeds, ticks):
    for seed in range(seeds):
        check(seed, ticks)


@pytest.mark.parametrize("drawn", [draw, draw_steering])
@pytest.mark.parametrize("seeds", [15, pytest.param(400, marks=pytest.mark.soak)])
def test_an_outage_among_other_faults_breaks_no_invariant(drawn, seeds):
    for seed in range(seeds):
        schedule = drawn(seed)
        schedule = replace(schedule, options=replace(schedule.options, max_restarts=10**6))
        OutageCluster(schedule, 120, OutagePolicy(300, 6)).run()


def forgetting(self, *settings, init=Outages.__init__):
    init(self, *settings)
    self._left_ticks = 0


MUTANTS = {
    "taken for any failure": (Outages, "explains", lambda *_: False),
    "no delay": (Outages, "before_start", lambda _: None),
    "not saved first": (Handovers, "try_to_save", lambda _: None),
    "a new coordinator does not wait": (Outages, "__init__", forgetting),
    "never given up": (MembershipHard, "counted_failures", property(lambda h: h.failures_in_row)),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_every_mistake_is_caught(monkeypatch, name):
    monkeypatch.setattr(*MUTANTS[name])
    with pytest.raises(Violation):
        [check(seed, FOREVER) for seed in range(10)]

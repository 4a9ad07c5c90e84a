"""Replays, skips and their limits in the simulated world."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from sim_checkers import Violation, demand
from sim_cluster import Cluster, Machines
from sim_schedule import CRASH_POINTS, Fault, Options, Schedule

from ftrain.comms.protocol.messages import FailureKind, RankFailure
from ftrain.configs.schema import NumericsConfig
from ftrain.recovery.protocol import numerics, rewind
from ftrain.recovery.protocol.membership import membership
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.quarantine import Quarantine, QuarantinePolicy
from ftrain.recovery.protocol.membership.replay import FailedStep
from ftrain.recovery.protocol.membership.rules.replays import Replays
from ftrain.recovery.protocol.plan import choose_restore

pytestmark = pytest.mark.slow

# The bad steps, skips_max, and the outcome: exit code, skipped steps, quarantined nodes.
CASES = {
    "transient": ({"once": {6}}, 9, (0, [], [])),
    "node": ({"node_from": 6}, 9, (0, [], [1])),
    "batch": ({"batch": {6}}, 0, (1, [], [])),
    "skipped": ({"batch": {6, 19}}, 9, (0, [6, 19], [])),
    "over budget": ({"batch": {3, 9}}, 1, (1, [3], [])),
    "damaged": ({"batch": set(range(6, 20))}, 9, (1, [], [])),
    "moving": ({"once": set(range(20)), "origin": False}, 9, (1, [], [])),
    # With two rewinds, and the short ranges below.  A range counts by its first step.
    "spike": ({"spikes": {6}}, 9, (0, [5], [])),
    "spikes apart": ({"spikes": {3, 14}}, 9, (0, [2, 13], [])),
    "recurring": ({"spikes": {6, 10}}, 9, (0, [3, 5], [])),
    "incurable": ({"spikes": {3, 7, 14}}, 9, (1, [], [])),
    "row": ({"batch": {6, 7, 8}, "spikes": set()}, 9, (0, [5, 6, 7], [])),
}


@pytest.fixture(autouse=True)
def short_ranges(monkeypatch):
    for name, updates in {"BEFORE_ONSET": 1, "AFTER_ONSET": 3, "RECURS_WITHIN": 3}.items():
        monkeypatch.setattr(rewind, name, updates)


class NumericsCluster(Cluster):
    """Node rank 1 computes NaN: ``once`` at a step, for a ``batch``, or for being on node 1.
    It reports each of ``spikes`` in the next step, unless that batch is skipped."""

    def __init__(
        self, schedule, skips_max, once=(), batch=(), node_from=10**9, origin=True, spikes=None
    ):
        self.once, self.batch, self.node_from, self.origin = set(once), batch, node_from, origin
        self.spikes = spikes or ()
        config = NumericsConfig(skips_max=skips_max, rewinds_max=0 if spikes is None else 2)
        rules = numerics.NumericsRules(config)
        machines = Machines(
            membership=lambda **settings: Membership(**settings, replays=rules),
            choose_restore=lambda *a: numerics.with_replay(choose_restore(*a), self.form.replay),
        )
        super().__init__(schedule, machines)
        for epoch in range(100):  # a replay needs no strikes to set its node aside
            self.hardware.failed(1, -epoch)
            self.hardware.failed(2, -epoch)  # the spare keeps the seat that it took

    def _form(self, machine, form):
        self.form = form
        if form.replay.rewinds:
            back, skip = self.disk.replay.going_back, form.replay.rewinds[-1].skip
            demand(back is not None and back.step <= skip.step, f"{skip} is skipped too late")
            demand(back.epoch < form.epoch, "the new generation is ruled out")
        super()._form(machine, form)

    def _step(self, node, rank, group):
        step, replay = rank.boundary, self.form.replay.replay
        if replay is not None and node.formation.epoch == self.form.epoch:
            plan = node.formation.restore
            demand(plan.replay_from == plan.replay_until, "the replay would keep no verified step")
        skipped = {s.step + n for s in node.formation.restore.skips for n in range(s.count)}
        trains = rank.in_step and step not in skipped
        spike = step - 1 in self.spikes and step - 1 not in skipped
        on_bad_node = node.number == 1 and step >= self.node_from
        bad = step in self.once or step in self.batch or on_bad_node or spike
        if not (trains and bad and rank.rank == 1):
            super()._step(node, rank, group)
        elif rank.capturing >= 0:
            node.seal(rank)
        else:
            self.once.discard(step)
            rank.alive = False
            kind = FailureKind.SPIKE if spike else FailureKind.NON_FINITE
            failure = RankFailure(1, kind, "bad", self.now, step=step - spike, origin=self.origin)
            node.member.rank_failed(rank.epoch, failure)
            node.driver.pump()


def check(case, seed):
    """Seed 0 has no other fault and no restart to spend; the others kill throughout."""
    rng, (bad, skips_max, expected) = random.Random(seed), CASES[case]
    kinds = ("rank_dies", "coordinator_dies", "coordinator_dies", "replay", "delay")
    faults = [
        Fault(at, rng.choice(kinds), rng.randrange(3), 0, 3, rng.choice(CRASH_POINTS[:5]))
        for at in sorted(rng.sample(range(20, 200), 8 if seed else 0))
    ]
    options = Options(
        local_world=1,
        spares=1,
        steps_total=20,
        sharded=True,
        save_at_end=True,
        max_restarts=10**6 if seed else 0,
        quarantine=QuarantinePolicy(failures_max=100, swaps_per_hour_max=100),
    )
    cluster = NumericsCluster(Schedule(seed, options, tuple(faults)), skips_max, **bad)
    while cluster.exit_code is None:
        demand(cluster.now < 2000, f"{case}, seed {seed}: no end")
        cluster.tick()
    hard = cluster.disk
    skipped = [skip.step for skip in hard.replay.skips]
    outcome = cluster.exit_code, skipped, [entry.node for entry in hard.quarantine.nodes]
    demand(outcome == expected, f"{case}, seed {seed}: {outcome}: {hard.end_reason}")
    gave_up = "failures in a row" in hard.end_reason or "allows no restart" in hard.end_reason
    demand(not gave_up, "replays used up the restarts")
    return hard


@pytest.mark.parametrize("case", CASES)
def test_kills_change_no_decision(case):
    for seed in range(2):
        check(case, seed)


@pytest.mark.soak
@pytest.mark.parametrize("case", CASES)
def test_many_seeds(case):
    for seed in range(2, 200):
        check(case, seed)


def test_a_transient_fault_counts_against_its_node():
    assert [strike.node for strike in check("transient", 0).quarantine.blame.strikes] == [1]


def forgetting(hard, launch, of_launch=membership.MembershipHard.of_launch):
    return replace(of_launch(hard, launch))  # taken for a new launch's state


MUTANTS = {
    "no spare is tried": ("node", Quarantine, "set_aside", lambda *_: "no"),
    "the node is not released": ("skipped", Quarantine, "take_back", lambda *_: None),
    "a repeat is not recognised": ("skipped", numerics, "_is_same", lambda *_: False),
    "no budget": ("over budget", numerics, "SKIP_WINDOW_STEPS", 0),
    "skips in a row": ("damaged", numerics, "SKIPS_IN_ROW_MAX", 100),
    "unbounded replays": ("moving", numerics, "REPLAYS_MAX", 100),
    "nothing is kept": ("batch", FailedStep, "update_start", -1),
    "no wider range": ("recurring", rewind, "recurring", lambda *_: None),
    "always wider": ("spikes apart", rewind, "RECURS_WITHIN", 100),
    "no rewind budget": ("incurable", rewind, "used_budget", lambda *_: 0),
    "useless ranges stay": ("incurable", numerics, "_withdraw", lambda *a: numerics._stop(*a[:4])),
    "skips without going back": ("spike", numerics, "GoingBack", lambda *_: None),
    "counted as a restart": ("transient", Replays, "hear", lambda *_: False),
    "not persisted": ("skipped", membership.MembershipHard, "of_launch", staticmethod(forgetting)),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_every_mistake_is_caught(monkeypatch, name):
    case, *patch = MUTANTS[name]
    monkeypatch.setattr(*patch)
    with pytest.raises(Violation):
        [check(case, seed) for seed in range(30)]

"""Quarantine, health checks and draining in the simulated world."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace

import pytest
from sim_cluster import Machines, simulate
from sim_hardware import FOREVER
from sim_parts import as_part
from sim_schedule import FAULTY_TICKS, Fault, Options, Schedule, draw_steering
from sim_shrink import failure, shrink

from ftrain.recovery.protocol.membership import blame
from ftrain.recovery.protocol.membership.blame import Blame
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.node import NodeMember
from ftrain.recovery.protocol.membership.quarantine import Quarantine, QuarantinePolicy

pytestmark = pytest.mark.slow

POLICY = QuarantinePolicy(failures_max=2, stop_ticks=30)
KERNEL_SEEDS = (4, 11)  # in 11, the error comes back on two nodes at once
KINDS = ("bad node", "bad rank", "bad script", "stuck", "unhealthy", "swap asked", "node drained")


def run_seeds(seeds):
    delivered = Counter()
    for seed in seeds:
        try:
            delivered += simulate(draw_steering(seed)).delivered
        except Exception as error:
            shrunk = shrink(draw_steering(seed))
            raise AssertionError(f"{shrunk}\n{failure(shrunk)}") from error
    return delivered


def test_quick_seeds():
    delivered = run_seeds(range(25))
    assert [kind for kind in KINDS if not delivered[kind]] == []


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_many_fixed_and_fresh_seeds(fresh_seed):
    delivered = run_seeds([*range(1600), *range(fresh_seed, fresh_seed + 200)])
    print({kind: delivered[kind] for kind in KINDS})
    assert [kind for kind in KINDS if delivered[kind] < 200] == []


def lasting(seed, kind, **options):
    """Node 1, or its first rank, is broken for good; the coordinator dies twice on the way."""
    rng = random.Random(seed)
    points = ("now", "before_persist", "after_persist", "mid_send", "before_effect")
    faults = [Fault(50, kind, 1, 2, FOREVER), Fault(rng.randrange(40, 100), "replay", ticks=40)]
    if kind in ("stuck", "unhealthy"):
        faults.append(Fault(55, "rank_dies"))
    deaths = rng.sample(range(50, 110), 2)
    faults += [Fault(at, "coordinator_dies", ticks=3, detail=rng.choice(points)) for at in deaths]
    policy = replace(POLICY, health_checks=kind == "unhealthy" or seed % 2 == 1)
    world = {"nodes": 2 + seed % 2, "spares": 2, "sharded": True, "quarantine": policy} | options
    return Schedule(seed, Options(**world), tuple(sorted(faults, key=lambda fault: fault.at)))


@pytest.mark.parametrize("kind", ["bad_node", "dead_card", "stuck", "unhealthy"])
@pytest.mark.parametrize("seeds", [2, pytest.param(4, marks=pytest.mark.soak)])
def test_a_node_that_stays_broken_is_replaced_and_no_state_is_lost(seeds, kind):
    for seed in range(seeds):
        cluster = simulate(lasting(seed, kind))
        assert cluster.exit_code is None
        assert [entry.node for entry in cluster.disk.quarantine.nodes] == [1]
        assert 1 not in cluster.seats
        assert {incident.restore.level for incident in cluster.incidents} == {"memory"}
        assert any(incident.formation.donors for incident in cluster.incidents)


def with_resets(schedule):
    """GPUs that need a reset, at any moment and on any number of nodes."""
    rng = random.Random(schedule.seed)
    times = (rng.randrange(1, FAULTY_TICKS) for _ in range(rng.randrange(1, 7)))
    resets = [Fault(at, "needs_reset", rng.randrange(12), ticks=rng.randrange(4)) for at in times]
    faults = sorted((*schedule.faults, *resets), key=lambda fault: fault.at)
    return replace(schedule, faults=tuple(faults))


@pytest.mark.parametrize("seeds", [8, pytest.param(400, marks=pytest.mark.soak)])
def test_hardware_findings_never_keep_a_job_from_training(seeds):
    clusters = [simulate(with_resets(draw_steering(seed))) for seed in range(seeds)]
    assert any(e.kind == "reset" for one in clusters for e in one.disk.quarantine.nodes)


def bug_verdict(seed):
    """What is wrong with the end of a job whose rank 2 always fails."""
    schedule = lasting(seed, "bad_rank", max_restarts=6, save_at_end=True)
    cluster = simulate(schedule)
    state, saved = cluster.disk.quarantine, cluster.checkers.newest_saved
    checks = {
        "it did not fail": cluster.exit_code == 1,
        "it did not try exactly one spare": len(state.swaps) == 1,
        "a node is still quarantined": not state.nodes,
        "a healthy node was blamed": not cluster.reasons,
        "its state is not saved": saved is not None and saved.step >= cluster.furthest - 2,
    }
    return [what for what, holds in checks.items() if not holds]


def test_a_failure_that_follows_the_rank_costs_one_swap_and_ends_the_job_saved():
    assert [bug_verdict(seed) for seed in range(4)] == [[]] * 4


def test_blame_before_the_trial_is_over_is_caught(monkeypatch):
    monkeypatch.setattr(blame, "OWN_ERROR_KINDS", ())
    assert bug_verdict(0) == ["a healthy node was blamed"]


def blamed_for_a_kernel(seed):
    """The nodes in quarantine, and the swaps, after a job whose kernel fails on random ranks."""
    options = Options(nodes=3, spares=2, max_restarts=50, quarantine=POLICY)
    cluster = simulate(Schedule(seed, options, (Fault(1, "bad_kernel", ticks=FOREVER - 1),)))
    assert len(cluster.incidents) >= 4
    return len(cluster.disk.quarantine.nodes), len(cluster.disk.quarantine.swaps)


def test_a_cuda_error_that_hits_any_rank_costs_one_swap_at_most():
    assert max(max(blamed_for_a_kernel(seed)) for seed in KERNEL_SEEDS) == 1


def test_a_swap_after_the_last_step_still_saves_the_end():
    options = Options(spares=1, steps_total=10, evaluate_ticks=80, save_at_end=True, sharded=True)
    cluster = simulate(Schedule(1, options, (Fault(90, "slow", 1),)))
    assert (cluster.exit_code, cluster.seats) == (0, (0, 2))
    assert cluster.checkers.newest_saved.step == 10


# ---------------------------------------------------------------- mutants


def with_quarantine(**methods):
    """A coordinator whose quarantine has these methods instead of its own."""

    class Mutant(Membership):
        def __init__(self, **options):
            super().__init__(**options)
            self._nodes.quarantine.__class__ = type("Wrong", (Quarantine,), methods)

    return Machines(membership=Mutant)


class ForgetsQuarantine(Membership):
    def __init__(self, **options):
        super().__init__(**options)
        quarantine = self._nodes.quarantine
        quarantine.state = replace(quarantine.state, nodes=())
        self._journal.update(quarantine=quarantine.state)
        self._journal._stored = self.hard


@as_part("_nodes")
class LeavesAtOnce(JobNodes):
    def may_leave(self, report):
        return self.drains.asked(report) and report.node not in self.members


class FollowsStaleRequests(Membership):
    def request_swap(self, node, epoch, cause):
        return super().request_swap(node, self.hard.epoch, cause)


class ChecksBesideRanks(NodeMember):
    def _check_health(self, number):
        phase, self._phase = self._phase, type(self._phase).STOPPED
        super()._check_health(number)
        self._phase = phase


def first_strike(self, faults, epoch, row_epoch):
    Quarantine.blame(self, faults, epoch, row_epoch)
    return faults[0]


MUTANTS = {
    "seated all the same": with_quarantine(admitted=lambda _, present: [r.node for r in present]),
    "not checked again": with_quarantine(check_all=lambda *_: None),
    "check not awaited": with_quarantine(_answered=lambda *_: True),
    "no budget": with_quarantine(_recent_swaps=lambda _: ()),
    "swapped without a spare": with_quarantine(_refusal=lambda *_: ""),
    "no hysteresis": with_quarantine(blame=first_strike),
    "never recalled": with_quarantine(recall=lambda *_: False),
    "drained node leaves at once": Machines(membership=LeavesAtOnce),
    "stale request followed": Machines(membership=FollowsStaleRequests),
    "checked beside ranks": Machines(node=ChecksBesideRanks),
}
# Seeds that caught the rarer ones when last looked for, tried before all others.
KNOWN = {
    "no budget": 101,
    "swapped without a spare": 11,
    "never recalled": 61,
    "drained node leaves at once": 57,
    "stale request followed": 156,
    "checked beside ranks": 12,
}


@pytest.mark.parametrize("name", MUTANTS)
def test_every_mistake_is_caught(name):
    seeds = (KNOWN.get(name, 0), *range(1000))
    assert any(
        failure(draw_steering(seed), MUTANTS[name]).startswith("Violation") for seed in seeds
    )


def test_mistakes_that_only_a_lasting_fault_shows(monkeypatch):
    never_stuck = with_quarantine(watch_stops=lambda *_: None)
    assert "no progress" in failure(lasting(0, "stuck"), never_stuck)
    never_blamed = with_quarantine(blame=lambda *_: None, mark_broken=lambda *_, **__: None)
    assert "no progress" in failure(lasting(0, "bad_node"), never_blamed)
    forgets = Machines(membership=ForgetsQuarantine)
    late = (Fault(150, "coordinator_dies", detail="now"), Fault(160, "node_dies", 2, ticks=60))
    schedule = lasting(0, "bad_node")
    schedule = replace(schedule, faults=schedule.faults + late)
    for machines, rehired in ((None, False), (forgets, True)):
        assert ("ECC" in simulate(schedule, machines).incidents[-1].cause) == rehired
    monkeypatch.setattr(blame, "may_be_own_network", lambda _: False)
    assert "no progress" in failure(lasting(0, "dead_card"))
    monkeypatch.setattr(Blame, "refuted", lambda *_: ())
    assert "no progress" in failure(lasting(0, "bad_rank", max_restarts=6))  # it swaps for ever


@pytest.mark.parametrize(
    ("name", "mutant"),
    [("_weight", lambda symptom: 1), ("symptom_of", lambda failure: failure.cause)],
)
def test_mistakes_that_quarantine_healthy_nodes_for_a_kernel(monkeypatch, name, mutant):
    monkeypatch.setattr(blame, name, mutant)
    assert any(max(blamed_for_a_kernel(seed)) > 1 for seed in KERNEL_SEEDS)

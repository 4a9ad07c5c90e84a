"""A job that stops while a node is away saves what the other nodes can complete."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from sim_cluster import Cluster, Machines, simulate
from sim_hardware import FOREVER
from sim_parts import as_part
from sim_schedule import Fault, Options, Schedule, draw, draw_steering
from sim_shrink import failure

from ftrain.recovery.protocol.handover import plan_handover
from ftrain.recovery.protocol.membership.decisions import End
from ftrain.recovery.protocol.membership.quarantine import QuarantinePolicy
from ftrain.recovery.protocol.membership.rules.handovers import Handovers


def draw_outage(seed: int) -> Schedule:
    """A seed's schedule in which the job is stopped around the time that a node is lost."""
    drawn, rng = (draw_steering if seed % 3 == 0 else draw)(seed), random.Random(f"outage {seed}")
    options = replace(drawn.options, nodes=rng.choice((2, 3)), steps_total=10**9, save_at_end=True)
    at = rng.randrange(60, 120)
    faults = [fault for fault in drawn.faults if rng.random() < 0.5 and fault.kind != "force"]
    faults.append(Fault(at, rng.choice(("node_dies", "cut")), rng.randrange(2), ticks=FOREVER))
    faults.append(Fault(at + rng.randint(-8, 30), "stop"))
    if rng.random() < 0.3:  # a writer of the handover
        faults.append(Fault(at + rng.randint(0, 40), "node_dies", 2, ticks=FOREVER))
    return Schedule(seed, options, tuple(sorted(faults, key=lambda fault: fault.at)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds", [range(12), pytest.param(range(12, 500), marks=pytest.mark.soak)], ids=["few", "many"]
)
def test_seeds(seeds):
    handovers = 0
    for seed in seeds:
        cluster = simulate(draw_outage(seed))
        handovers += any(key in cluster.tensors for key in cluster.checkers.published)
    assert handovers >= len(seeds) // 4


@as_part("_handovers")
class NeedsEveryNode(Handovers):
    def save(self):
        return None if any(map(self._nodes.roster.absence, self._nodes.members)) else super().save()


@as_part("_handovers")
class DoesNotWaitForThePublication(Handovers):
    def follow(self):
        if self._final.handover.tasks and (flush := self._checkpoints.commit.round):
            return End(*self._final.end_saved(self._journal.hard, flush.target.step))
        return super().follow()


@as_part("_handovers")
class GivesUpWhenAWriterDies(Handovers):
    def write_failed(self, why):
        if "was lost" in why:
            return End(*self._final.end_unsaved(self._journal.hard, why))
        return super().write_failed(why)


def saves_an_older_snapshot(request, durable, bad):
    newest, choice = plan_handover(request, durable, bad)
    bad.withdraw([newest.version] if newest.version else [])
    older, _ = plan_handover(request, durable, bad)
    return older if older.version else newest, choice


def leaves_out_the_lost_ranks(request, durable, bad):
    handover, choice = plan_handover(request, durable, bad)
    tasks = tuple((node, replace(task, small=())) for node, task in handover.tasks)
    return replace(handover, tasks=tasks), choice


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mutant", "caught"),
    [
        (Machines(membership=NeedsEveryNode), "the survivors hold"),
        (Machines(membership=DoesNotWaitForThePublication), "saved: only"),
        (Machines(membership=GivesUpWhenAWriterDies), "the survivors hold"),
        (Machines(plan_handover=saves_an_older_snapshot), "the survivors hold"),
        (Machines(plan_handover=leaves_out_the_lost_ranks), "but only ranks"),
    ],
)
def test_mutants_are_caught(mutant, caught):
    seeds = (14, *range(100))  # 14 catches the rarest one
    assert any(caught in failure(draw_outage(seed), mutant) for seed in seeds)


def story(*faults, ticks=250, **options):
    """Three nodes and these faults, none of which ends by itself."""
    schedule = Schedule(1, Options(nodes=3, save_at_end=True, **options), faults)
    cluster = Cluster(schedule, Machines())
    for _ in range(ticks):
        cluster.tick()
    return cluster


LOST = Fault(50, "node_dies", 1, ticks=FOREVER)
STOPS = {
    "signal": (75, [LOST, Fault(70, "signal", 0)], {}),
    "replace timeout": (75, [LOST], {"quarantine": QuarantinePolicy(replace_ticks=20)}),
    "too many failures": (1, [LOST], {"max_restarts": 0}),
    "no spare for a quarantined node": (
        1,
        [Fault(50, "unhealthy", 0, ticks=FOREVER), LOST],
        {"quarantine": QuarantinePolicy(health_checks=True, spare_ticks=20)},
    ),
    "death during the last checkpoint": (
        75,
        [Fault(30, "disk_full", 1, ticks=FOREVER), Fault(44, "stop"), LOST],
        {},
    ),
}


@pytest.mark.parametrize("cause", STOPS)
def test_every_kind_of_stop_saves_without_the_lost_node(cause):
    exit_code, faults, options = STOPS[cause]
    cluster = story(*faults, **options)
    assert cluster.exit_code == exit_code
    assert cluster.checkers.newest_saved.step >= cluster.furthest - 2 > 0


@pytest.mark.parametrize(("sharded", "generations"), [(False, 1), (True, 2)])
def test_a_finished_run_waits_for_a_lost_node_only_if_its_end_is_lost_too(sharded, generations):
    cluster = story(
        Fault(1, "disk_full", 1, ticks=FOREVER), ticks=1, steps_total=5, sharded=sharded
    )
    while not (cluster.membership.reports and cluster.membership._nodes.all_done()):
        cluster.tick()
    cluster._inject(replace(LOST, ticks=60))
    for _ in range(250):
        cluster.tick()
    assert (cluster.exit_code, cluster.checkers.newest_saved.step) == (0, 5)
    assert cluster.disk.formations == generations


def test_a_stop_that_can_complete_nothing_says_what_is_missing_and_what_is_left():
    cluster = story(Fault(45, "flush"), replace(LOST, at=120), Fault(140, "stop"), sharded=True)
    reason, step = cluster.disk.end_reason, cluster.checkers.newest_saved.step
    assert cluster.exit_code == 1
    assert "node 1 was lost: SIGKILL; step " in reason
    assert "lacks " in reason
    assert reason.endswith(f"the next launch uses the checkpoint of step {step}")

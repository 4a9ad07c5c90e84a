"""Elastic jobs in the simulated world: random schedules, broken variants, and single stories."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
from sim_checkers import Violation
from sim_elastic import ElasticCluster, draw_elastic, simulate_elastic
from sim_hardware import FOREVER
from sim_parts import Elastic, as_part, as_size_policy
from sim_schedule import Fault, Options, Schedule

from ftrain.recovery.protocol.membership.decisions import Stay
from ftrain.recovery.protocol.membership.elastic import ElasticPolicy, ElasticSize
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.quarantine import QuarantinePolicy
from ftrain.recovery.protocol.membership.rules.handovers import Handovers
from ftrain.recovery.protocol.membership.rules.resizing import Resizing
from ftrain.recovery.protocol.membership.transitions import Event, Phase


def run_seeds(seeds, machine=Elastic):
    changes = Counter()
    for seed in seeds:
        try:
            cluster = simulate_elastic(*draw_elastic(seed), machine)
        except Exception as error:
            error.add_note(f"{draw_elastic(seed)[1]}\n{draw_elastic(seed)[0]}")
            raise
        changes.update("grown" if new > old else "shrunk" for old, new in cluster.resizes if old)
    return changes


@pytest.mark.slow
def test_a_few_seeds():
    assert min(run_seeds(range(8)).values()) >= 1


@pytest.mark.soak
def test_many_seeds():
    taken = set()

    class Recorded(Elastic):
        def _enter(self, event, reason):
            taken.add((self._phase, event))
            super()._enter(event, reason)

    changes = run_seeds(range(300), Recorded)
    assert min(changes["grown"], changes["shrunk"]) >= 100
    rows = [(Phase.GATHERING, Event.RESIZE), (Phase.RUNNING, Event.RESIZE)]
    assert taken >= {*rows, (Phase.SAVING, Event.SAVED), (Phase.SAVING, Event.REFUSED)}


@as_part("_handovers", Elastic)
class SkipsTheHandover(Handovers):
    def save(self):
        at_rest = self._nodes.roster.at_rest(self._journal.hard.epoch)
        return None if at_rest and not self._checkpoints.publishing else Stay()


@as_part("_nodes", Elastic)
class KeepsSnapshotsOfOtherSizes(JobNodes):
    def of_this_size(self, report):
        return report


@as_size_policy
class IgnoresTheMinimum(ElasticSize):
    def limits(self, sizes):
        return 1, super().limits(sizes)[1]


@as_size_policy
class RunsAtAnySize(ElasticSize):
    def size_for(self, sizes, nodes):
        return min(nodes, self.limits(sizes)[1])


@as_part("_resizing", Elastic)
class NeverGrows(Resizing):
    def _newcomers(self, policy):
        return []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mutant", "caught"),
    [
        (SkipsTheHandover, "memory had|the survivors hold"),
        (KeepsSnapshotsOfOtherSizes, "of another size"),
        (IgnoresTheMinimum, "are not within"),
        (NeverGrows, "the job stays at"),
    ],
)
def test_mutants_are_caught(mutant, caught):
    with pytest.raises(Violation, match=caught):
        run_seeds(range(16 if mutant is IgnoresTheMinimum else 0, 100), mutant)


def story(*faults, ticks=250, nodes_min=2, timeout_ticks=10**6, sizes=(), **options):
    """Three nodes and these faults, none of which ends by itself."""
    schedule = Schedule(1, Options(nodes=3, save_at_end=True, **options), faults)
    policy = ElasticPolicy(nodes_min=nodes_min, last_call_ticks=5, timeout_ticks=timeout_ticks)
    return run(ElasticCluster(schedule, replace(policy, sizes=sizes), Elastic), ticks)


def run(cluster, ticks):
    for _ in range(ticks):
        cluster.tick()
    return cluster


DRAINED = Fault(40, "drain", 2)  # it is back 60 ticks after it has left


def test_growth_recomputes_nothing_and_is_no_failure():
    cluster = story(DRAINED, drain_ticks=3, max_restarts=0)
    assert cluster.resizes == [(0, 3), (3, 2), (2, 3)]
    _, grown = cluster.incidents
    assert (grown.cause, grown.steps_recomputed) == ("node 2 joined the job", 0)
    assert cluster.membership.phase is Phase.RUNNING


def test_a_node_that_is_back_within_the_last_call_changes_nothing():
    cluster = story(Fault(50, "node_dies", 1, ticks=3))
    assert cluster.resizes == [(0, 3)]
    assert [incident.restore.level for incident in cluster.incidents] == ["memory"]


def test_a_size_that_cannot_keep_the_global_batch_is_left_out():
    lost = Fault(40, "node_dies", 1, ticks=70)
    cluster = story(lost, nodes_min=1, sizes=(1, 3))
    assert cluster.resizes == [(0, 3), (3, 1), (1, 3)]
    assert len(cluster.incidents) == 2  # the node that waits causes no pause
    schedule = Schedule(1, cluster.limits, (lost,))
    with pytest.raises(Violation, match="can't keep the global batch"):
        run(ElasticCluster(schedule, cluster.policy, RunsAtAnySize), 250)


def test_a_spare_comes_before_shrinking():
    cluster = story(Fault(50, "node_dies", 1, ticks=FOREVER), spares=1)
    assert (cluster.resizes, cluster.membership.members) == ([(0, 3)], (0, 3, 2))


@pytest.mark.parametrize("kind", ["drain", "bad_node", "slow"])
def test_a_drained_or_quarantined_node_needs_no_spare(kind):
    fault = Fault(50, kind, 1, ticks=FOREVER)
    policy = QuarantinePolicy(failures_max=2)
    cluster = story(fault, ticks=150, sharded=True, drain_ticks=3, quarantine=policy)
    assert cluster.resizes[:2] == [(0, 3), (3, 2)]
    assert cluster.incidents[0].restore.version.step >= cluster.incidents[0].step - 1 > 0


def test_at_the_minimum_a_drain_stops_the_job():
    faults = Fault(1, "node_dies", 2, ticks=FOREVER), Fault(60, "drain", 1)
    assert story(*faults, drain_ticks=3).exit_code == 75


def test_below_the_minimum_the_state_is_saved_at_once_and_the_job_ends_later():
    faults = (Fault(50, "node_dies", node, ticks=FOREVER) for node in (0, 1))
    cluster = story(*faults, ticks=110, timeout_ticks=100)
    saved = cluster.checkers.newest_saved
    assert cluster.exit_code is None
    assert saved.step >= cluster.furthest - 2 > 0
    assert run(cluster, 100).exit_code == 75
    assert cluster.disk.end_reason.endswith(f"step {saved.step} is saved")


@pytest.mark.slow
def test_a_full_disk_delays_shrinking_and_loses_nothing():
    full = (Fault(40, "disk_full", node, ticks=150) for node in (0, 2))
    cluster = story(*full, Fault(50, "node_dies", 1, ticks=FOREVER), ticks=300)
    assert cluster.resizes == [(0, 3)]
    run(cluster, 1200)
    assert cluster.resizes == [(0, 3), (3, 2)]
    assert cluster.incidents[0].steps_recomputed <= 2


def test_a_full_disk_puts_growth_off_and_training_goes_on():
    cluster = story(DRAINED, Fault(100, "disk_full", 0, ticks=FOREVER), ticks=400, drain_ticks=3)
    assert cluster.resizes == [(0, 3), (3, 2)]
    _, paused = cluster.incidents
    assert (paused.restore.level, paused.steps_recomputed) == ("memory", 0)


def test_a_size_that_the_script_refuses_is_given_up():
    cluster = story(DRAINED, ticks=100, drain_ticks=3, max_restarts=0)
    for _ in range(300):
        for node in cluster.nodes:
            for rank in node.alive_ranks():
                if rank.world_size == 6:
                    node.kill(rank.rank, "usage", "launch with 4 ranks")
        cluster.tick()
    assert cluster.resizes == [(0, 3), (3, 2), (2, 3), (3, 2)]
    assert cluster.membership.phase is Phase.RUNNING
    assert cluster.disk.size.pinned == "it can't run on 3 nodes: launch with 4 ranks"
    assert [incident.steps_recomputed for incident in cluster.incidents[1:]] == [0]


@pytest.mark.parametrize("refused", [(6,), (6, 4)])
def test_damage_that_shows_after_the_first_steps_fails_the_resize_too(refused):
    """If the size that the job returns to fails as well, none is left."""
    cluster = story(DRAINED, ticks=100, drain_ticks=3, max_restarts=0)
    for _ in range(300):
        has_grown = (2, 3) in cluster.resizes and cluster.membership.phase is Phase.RUNNING
        for node in cluster.nodes if has_grown else ():
            for rank in node.alive_ranks():
                if rank.world_size in refused:
                    node.kill(rank.rank, "resize", "the rate is 0")
        cluster.tick()
    assert cluster.resizes == [(0, 3), (3, 2), (2, 3), (3, 2)]
    assert cluster.disk.size.pinned == "it can't run on 3 nodes: the rate is 0"
    assert cluster.exit_code == (None if refused == (6,) else 2)


@pytest.mark.soak
def test_a_coordinator_may_die_during_shrinking_and_growing():
    lost = Fault(40, "node_dies", 1, ticks=70)
    for at in range(40, 150, 2):
        crash = replace(lost, at=at, kind="coordinator_dies", ticks=2, detail="now")
        cluster = story(lost, crash, ticks=260, lease_ticks=15, local_world=1)
        assert cluster.resizes[-1][1] == len(cluster.membership.members) == 3, at
        assert cluster.membership.phase is Phase.RUNNING, at
        assert cluster.checkers.steps_lost <= 2, at

"""Ranks that take long to exit, in the simulated world: saves don't wait, and new ranks do."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from sim_cluster import Cluster, Machines, simulate
from sim_hardware import FOREVER
from sim_parts import as_part
from sim_schedule import Fault, Options, Schedule, draw, draw_steering
from sim_shrink import failure, shrink

from ftrain.recovery.protocol.membership.node import NodeMember
from ftrain.recovery.protocol.membership.quarantine import QuarantinePolicy
from ftrain.recovery.protocol.membership.roster import Roster
from ftrain.recovery.protocol.membership.rules.last_save import LastSave

POLICY = QuarantinePolicy(failures_max=2, stop_ticks=30)
ENDINGS = {
    "stop": ({}, [Fault(50, "stop")]),
    "end of the run": ({"steps_total": 10}, []),
    "given up": ({"max_restarts": 0}, [Fault(50, "rank_dies")]),
    "given up after the blame": (
        {"max_restarts": 0, "spares": 1},
        [Fault(50, "rank_dies")],
    ),
    "stop during a restart": ({}, [Fault(50, "rank_dies"), Fault(70, "stop")]),
    "stop without a node": ({}, [Fault(50, "node_dies", 1, ticks=FOREVER), Fault(52, "stop")]),
}


def slowed(schedule):
    exit_ticks = random.Random(f"exits {schedule.seed}").choice((5, 20, 70))
    return replace(schedule, options=replace(schedule.options, exit_ticks=exit_ticks))


@pytest.mark.slow
@pytest.mark.parametrize("drawn", [draw, draw_steering])
@pytest.mark.parametrize("seeds", [12, pytest.param(500, marks=pytest.mark.soak)])
def test_slow_exits_break_no_invariant(drawn, seeds):
    for seed in range(seeds):
        if failure(schedule := slowed(drawn(seed))):
            shrunk = shrink(schedule)
            pytest.fail(f"{shrunk}\n{failure(shrunk)}")


def never_exiting(ending, seed, machines=None, ticks=170):
    options, faults = ENDINGS[ending]
    options = Options(save_at_end=True, quarantine=POLICY, exit_ticks=FOREVER, **options)
    cluster = Cluster(Schedule(seed, options, tuple(faults)), machines or Machines())
    while cluster.now < ticks:
        cluster.tick()
    return cluster


def is_saved(cluster):
    saved = cluster.checkers.newest_saved
    return saved is not None and saved.step >= cluster.furthest - 2


@pytest.mark.slow
@pytest.mark.parametrize("ending", ENDINGS)
def test_the_last_save_does_not_wait_for_the_ranks_to_exit(ending):
    for seed in range(3):
        cluster = never_exiting(ending, seed)
        assert cluster.alive_ranks()
        assert is_saved(cluster)
        assert len(cluster.checkers.published) == 1
        assert not cluster.disk.quarantine.nodes


def test_a_stop_leaves_the_script_its_time_and_then_ends_without_writing_again():
    assert never_exiting("stop", 0).exit_code is None
    cluster = never_exiting("stop", 0, ticks=650)
    assert cluster.exit_code == 75
    assert [version.step for _, version in cluster.checkers.published] == [cluster.furthest]


def restart(seed, *faults):
    options = Options(spares=1, quarantine=POLICY, exit_ticks=100)
    return Schedule(seed, options, (*faults, Fault(55, "rank_dies")))


@pytest.mark.slow
def test_a_node_that_releases_memory_keeps_its_ranks_and_a_stuck_one_does_not():
    for seed in range(3):
        slow = simulate(restart(seed))
        assert (slow.disk.seats, slow.disk.quarantine.nodes) == ((0, 1), ())
        stuck = simulate(restart(seed, Fault(50, "stuck", 1, ticks=FOREVER)))
        assert (stuck.disk.seats, stuck.disk.quarantine.nodes[0].node) == ((0, 2), 1)


# ---- mutants


@as_part("_last_save")
class NeverSavesEarly(LastSave):
    def save_early(self, phase):
        pass


class HidesProgress(NodeMember):
    def exit_progressed(self):
        pass


def test_a_save_that_waits_for_the_exits_is_caught(monkeypatch):
    for ending in ("stop", "end of the run"):
        assert not is_saved(never_exiting(ending, 0, Machines(membership=NeverSavesEarly)))
    monkeypatch.setattr(Roster, "snapshots_final", Roster.at_rest)
    assert not is_saved(never_exiting("given up", 0))


def test_new_ranks_beside_exiting_ones_are_caught(monkeypatch):
    def at_rest(roster, epoch):
        return all(
            (r.epoch >= epoch and r.state in ("idle", "stopped")) or r.exiting_epoch >= epoch
            for r in roster.present()
        )

    monkeypatch.setattr(Roster, "at_rest", at_rest)
    assert any("are alive at once" in failure(uneven(seed)) for seed in range(5))


def uneven(seed):
    """One node has no rank left to wait for."""
    return restart(seed, Fault(54, "node_dies", 1, ticks=3))


def test_a_timeout_that_ignores_progress_is_caught():
    assert "releases memory" in failure(restart(0), Machines(node=HidesProgress))


def test_a_timeout_that_takes_any_report_for_progress_is_caught(monkeypatch):
    monkeypatch.setattr(Roster, "exit_advanced", lambda *_: True)
    assert "no progress" in failure(restart(0, Fault(50, "stuck", 1, ticks=FOREVER)))

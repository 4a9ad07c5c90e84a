"""Whatever is planned saves first, however old the newest snapshot is."""

from __future__ import annotations

from dataclasses import replace

import pytest
from sim_checkers import Violation
from sim_cluster import simulate
from sim_planned import EVENTS, LONG_STEP_TICKS, draw_planned, simulate_planned, with_rare_snapshots

from ftrain.recovery.protocol.membership import saving
from ftrain.recovery.protocol.membership.decisions import Restart
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.pause import PauseClock
from ftrain.recovery.protocol.membership.rules import pauses, resizing
from ftrain.recovery.protocol.membership.rules.swaps import Swaps

pytestmark = pytest.mark.slow


def lost_steps(seed):
    try:
        return simulate_planned(draw_planned(seed))
    except Violation as error:
        raise AssertionError(draw_planned(seed)) from error


@pytest.mark.parametrize("rounds", [4, pytest.param(100, marks=pytest.mark.soak)])
@pytest.mark.parametrize("event", EVENTS)
def test_each_event_loses_no_more_than_its_bound(event, rounds):
    lost = [lost_steps(EVENTS.index(event) + len(EVENTS) * one) for one in range(rounds)]
    assert max(lost) > 50 if event == "crash" else min(lost) == 0


@pytest.mark.parametrize("seeds", [10, pytest.param(400, marks=pytest.mark.soak)])
def test_all_faults_with_rare_snapshots(seeds):
    assert sum(simulate(with_rare_snapshots(seed)).checkers.steps_lost for seed in range(seeds))


def at_once(self, leaving, fallback):
    return Restart(leaving, fallback)


def a_sixth(self, members, waited_ticks, *, to_spare):
    return self.grace_ticks // 6 - waited_ticks


def grows_at_once(self):
    if not self._journal.hard.size.growing:
        return None
    return Restart(resizing._arrivals(self._newcomers(self._policy), self._nodes.members))


# What is replaced, by what, and the seed and step time of a case that shows it.
MUTANTS = {
    "a drain does not pause": (Swaps, "_pause", at_once, 1, 0),
    "a swap does not pause": (Swaps, "_pause", at_once, 2, 0),
    "an elastic drain does not pause": (Swaps, "_pause", at_once, 7, 0),
    "growth does not pause": (resizing.Resizing, "pause_to_grow", grows_at_once, 4, 0),
    "the snapshot is not awaited": (pauses, "has_paused", lambda r: r.pausing, 3, 0),
    "a drain waits a sixth": (PauseClock, "for_drain", a_sixth, 1, LONG_STEP_TICKS),
    "a stop waits half": (Membership, "expect_save", lambda *_: None, 0, LONG_STEP_TICKS),
    "a stop never gives up": (PauseClock, "for_stop", lambda *_, **__: 1, 0, 800),
    "the cost is not told": (saving, "timeout_cost", lambda *_: "", 0, 800),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_every_mutant_is_caught(monkeypatch, name):
    owner, attribute, mutant, seed, step_ticks = MUTANTS[name]
    case = draw_planned(seed)
    faults = tuple(fault for fault in case.schedule.faults if fault.at < case.at)
    case = replace(case, schedule=replace(case.schedule, faults=faults), step_ticks=step_ticks)
    simulate_planned(case)
    monkeypatch.setattr(owner, attribute, mutant)
    with pytest.raises(Violation, match=r"has lost|without a word|after \d+ ticks"):
        simulate_planned(case)

"""No site's newer work is given up for older, in whatever order a fleet's sites go and return."""

from __future__ import annotations

from collections import Counter

import pytest
from sim_sites import FAULTS, Case, World, draw, failure, shrink
from test_diloco_pace import mutate

from ftrain.checkpoint.protocol.retention import Retention
from ftrain.comms.fleet.protocol.coordinator import FleetCoordinator
from ftrain.comms.fleet.protocol.history import Position
from ftrain.comms.fleet.protocol.known_steps import KnownSteps
from ftrain.comms.fleet.protocol.peer import FleetPeer
from ftrain.runtime.extensions.replicas.adoption import GroupHistory

OUTCOMES = ("waited", "gave up waiting", "older state", "another history", "ordinary loss")

# Site 1 trains on alone and crashes.  It is stopped just when the fleet is about to begin again.
ALONE = ((45, "stop", (0,)), (746, "crash", (1,)), (1002, "start", (0,)), (1004, "stop", (1,)))
STOPPED_AT_THE_START = Case(32, 2, False, 1, 25, 40, ALONE)
# The fleet begins from site 0's snapshot, which is 12 steps older than that of site 1.
BOTH_CRASH = Case(2, 2, False, 1, 25, 40, ((127, "crash", (0, 1)),))
# Site 0 loses the coordinator's state.  Site 1 trains on, and is heard just after the next start.
LOSS = ((402, "crash", (2,)), (407, "lose disk", (0,)), (697, "crash", (2,)))
HEARD_LATE = Case(3, 3, False, 30, 3, 7, ((280, "kill", (0,)), (398, "start", (0,)), *LOSS))
# Site 1 leaves two steps ahead of site 0's snapshot.  Site 0 goes on from that, and loses it.
SLIGHTLY_AHEAD = draw(377)

# The function, its text, the mistake, and a seed or a case that catches it.
MUTANTS = {
    "nobody is awaited": (FleetCoordinator, "_gathering", "not awaits_state", "True", 1),
    "the wait has no end": (FleetCoordinator, "_gathering", "self._limits.join_ticks", "1e9", 2),
    "steps are not stored": (FleetCoordinator, "__init__", "(self._hard.steps)", "()", 1),
    "joiners replace the last members": (
        FleetCoordinator,
        "_steady",
        "not self._lacks_state(joiners)",
        "True",
        1,
    ),
    "a joiner outlives its donor": (
        FleetCoordinator,
        "_halting",
        "self._send_back(",
        "not all and (",
        9,
    ),
    "a joiner stays when its donor leaves": (
        FleetCoordinator,
        "_holding",
        "self._send_back(",
        "not all and (",
        13,
    ),
    "a lost group stays the last": (
        FleetCoordinator,
        "_grant",
        "self._steps.view_changed",
        "max",
        0,
    ),
    "who trained last is not awaited": (KnownSteps, "missing", "known.training or ", "", 2),
    "who left further on is not awaited": (
        KnownSteps,
        "missing",
        "known.step > threshold",
        "False",
        1,
    ),
    "a few steps are awaited": (KnownSteps, "missing", "FEW_STEPS", "0", 1),
    "a crash counts as a lost disk": (KnownSteps, "hear", "state.restarted", "False", 5),
    "a lost disk counts as a crash": (KnownSteps, "hear", "state.restarted", "True", 22),
    "a restart hides later steps": (
        KnownSteps,
        "hear",
        "max(after.step, ",
        "(",
        STOPPED_AT_THE_START,
    ),
    "a group is awaited again": (KnownSteps, "begin", "del self._groups[known.member]", "pass", 96),
    "a group that was not awaited is forgotten": (
        KnownSteps,
        "begin",
        "known in awaited",
        "known.step > highest",
        SLIGHTLY_AHEAD,
    ),
    "a start is never cancelled": (
        KnownSteps,
        "found_newer_state",
        "known.step > threshold",
        "False",
        HEARD_LATE,
    ),
    "a cancelled start counts": (
        KnownSteps,
        "cancel_begin",
        "=False",
        "=known.training",
        HEARD_LATE,
    ),
    "a peer keeps its step to itself": (FleetPeer, "_update_status", ", state=self._state", "", 1),
    "nothing is pinned": (GroupHistory, "_pin_and_report", "store.pin(key)", "pass", 2),
    "a start begins no branch": (GroupHistory, "begin_branch", "number,", "0,", 2),
    "a joiner keeps its history": (GroupHistory, "adopt", "self.load(theirs, step)", "pass", 2),
    "every crash is reported": (
        GroupHistory,
        "_pin_and_report",
        "is_ordinary_loss(",
        "not all and (",
        BOTH_CRASH,
    ),
    "only the step counts": (Position, "_branch_ends", "starts[1:]", "[self.step] * 99", 2),
    "retention goes by generation": (Retention, "kept", "self.highest", "False", 10),
}


def simulate(seeds):
    seen = Counter()
    for seed in seeds:
        try:
            seen += World(draw(seed)).run()
        except AssertionError as error:
            error.add_note(f"shrunk: {shrink(draw(seed))}")
            raise
    return seen


def test_a_few_schedules():
    assert simulate(range(3))["catching up"]
    assert failure(STOPPED_AT_THE_START) is None
    assert World(BOTH_CRASH).run()["ordinary loss"]
    assert failure(SLIGHTLY_AHEAD) is None


def test_a_start_waits_for_newer_state_that_is_heard_of_before_the_first_view():
    seen = World(HEARD_LATE).run()
    assert seen["cancelled start"]
    assert not seen["older state"]


@pytest.mark.slow
def test_many_schedules_with_every_kind_of_fault():
    seen = simulate(range(3, 170))
    print(seen)
    assert min(seen[kind] for kind in (*FAULTS, "kept the highest", "ordinary crash")) >= 100
    assert min(seen[kind] for kind in OUTCOMES) >= 5


@pytest.mark.fresh_seed
def test_fresh_schedules(fresh_seed):
    simulate(range(fresh_seed, fresh_seed + 100))


@pytest.mark.slow
@pytest.mark.parametrize("name", MUTANTS)
def test_a_mistake_is_caught(name, monkeypatch):
    *change, known = MUTANTS[name]
    mutate(monkeypatch, *change)
    first = known if isinstance(known, Case) else draw(known)
    assert failure(first) or any(failure(draw(seed)) for seed in range(300))

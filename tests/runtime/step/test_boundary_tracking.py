"""The states of a step boundary, against what seeded loops really did and the documented table."""

import random
import re
from collections import Counter

import pytest

from ftrain.runtime.step.protocol import boundaries
from ftrain.runtime.step.protocol.boundaries import Boundaries, BoundaryState


class Loop:
    """Calls the machine as the lifecycle does.  A description is a copy of state()."""

    def __init__(self, machine):
        self.machine = machine
        self.step = self.weights = self.script = 0
        self.true_states, self.kinds, self.snapshots = {}, {}, set()

    def state(self):
        return self.step, self.weights, self.script

    def describe(self):
        self.machine.end_deferral()
        self.machine.describe(self.step, self.state())

    def run_script(self, *, writes=False):
        self.script += 1
        self.machine.script_ran()
        if writes:
            self.machine.drop()
            self.weights += 1

    def take_step(self, kind):
        machine, updated = self.machine, kind in UPDATES
        self.run_script(writes=updated)
        self.step += 1
        self.true_states[self.step], self.kinds[self.step] = self.state(), kind
        machine.reached(
            self.step, accumulated=kind == "accumulated", updated=updated, skipped=kind == "skipped"
        )
        if kind == "deferred":
            machine.defer(self.step, collectives=7 * self.step)
        elif kind == "quick":
            machine.describe_quickly(self.step, 7 * self.step, self.state())
        elif kind != "accumulated":
            self.describe()
        elif machine.needs_substitute:
            machine.describe(self.step, self.state())
        if kind == "captured":
            machine.captured()
            self.snapshots.add(self.step)

    def newest(self, *kinds):
        return max((step for step, kind in self.kinds.items() if kind in kinds), default=-1)


UPDATES = ("deferred", "quick", "described", "captured")


def check(machine, seed):
    rng, loop = random.Random(seed), Loop(machine)
    for kind in [
        "captured",
        *rng.choices([*UPDATES, "accumulated", "skipped"], k=rng.randrange(8)),
    ]:
        loop.take_step(kind)
    update, savable = loop.newest(*UPDATES), loop.newest(*UPDATES, "skipped")
    assert machine.updated_after(update - 1)
    assert not machine.updated_after(update)
    assert machine.holds_update == (update == savable)
    assert machine.expects_accumulation(loop.step) == ("accumulated" in loop.kinds.values())
    assert not machine.expects_accumulation(loop.step + 101)

    ending, resumes = rng.choice(["at the boundary", "runs on", "writes"]), rng.random() < 0.5
    if ending != "at the boundary":
        loop.run_script(writes=ending == "writes")
    if resumes:
        machine.drop_substitute()
    if deferred := machine.describable:
        assert deferred == (loop.step, 7 * loop.step)
        loop.describe()
    saved, captured, missed = machine.take()
    assert machine.take()[::2] == (None, None), "a boundary is saved once"

    if saved is not None:
        assert saved == loop.true_states[saved[0]], "it was described too late"
        assert saved[1] == loop.weights, "its tensors have changed"
        assert captured == (saved[0] in loop.snapshots)
        assert not (resumes and loop.kinds[saved[0]] == "accumulated"), "it lacks gradients"
    if ending == "writes":
        return "overwritten"
    if loop.kinds[savable] != "deferred" or loop.state() == loop.true_states[savable]:
        assert (saved, missed) == (loop.true_states[savable], None)
        return "saved"
    assert missed == (savable, 7 * savable), "the user is not told of a lost update"
    assert saved == (None if resumes else loop.true_states.get(savable + 1))
    return "substituted" if saved else "missed"


def outcomes(kind):
    return Counter(check(kind(), seed) for seed in range(3000))


def test_what_is_saved_is_a_true_state_and_the_newest_that_can_be():
    assert outcomes(Boundaries).keys() == {"saved", "substituted", "missed", "overwritten"}


EVENTS = "reached defer describe_quickly script_ran end_deferral captured drop drop_substitute"


@pytest.mark.parametrize("event", EVENTS.split())
def test_a_machine_that_ignores_an_event_is_caught(event):
    with pytest.raises(AssertionError):
        outcomes(type("Mutant", (Boundaries,), {event: lambda *_, **__: None}))


EVENT_ARGUMENTS = {
    "defer": (9, 63),
    "describe_quickly": (9, 63, "new"),
    "script_ran": (),
    "end_deferral": (),
    "describe": (9, "new"),
    "captured": (),
    "drop_substitute": (),
    "drop": (),
    "take": (),
}
WAYS_TO = {
    "EMPTY": "",
    "DEFERRED": "defer",
    "MISSED": "defer script_ran",
    "SUBSTITUTED": "defer script_ran describe",
    "QUICK": "describe_quickly",
    "QUICK_ONLY": "describe_quickly script_ran",
    "DESCRIBED": "describe",
    "CAPTURED": "describe captured",
}
WITHOUT_DESCRIPTION = ("EMPTY", "DEFERRED", "MISSED")


def machine_in(state):
    machine = Boundaries()
    for event in WAYS_TO[state].split():
        getattr(machine, event)(*EVENT_ARGUMENTS[event])
    assert machine.state is BoundaryState[state]
    return machine


def documented_transitions():
    rows = re.split(r"^=[= ]+\n", boundaries.__doc__, flags=re.MULTILINE)[2]
    transitions = {}
    for row in rows.splitlines():
        event, sources, target = re.split(r"  +", row)
        for source in WAYS_TO if sources == "any" else sources.split(", "):
            transitions[event, source] = target
    return transitions


def test_the_documented_table_names_every_event_and_every_state():
    transitions = documented_transitions()
    assert {event for event, _ in transitions} == EVENT_ARGUMENTS.keys()
    assert {source for _, source in transitions} == BoundaryState.__members__.keys()
    assert set(transitions.values()) == BoundaryState.__members__.keys()


@pytest.mark.parametrize("event", EVENT_ARGUMENTS)
def test_an_event_changes_each_state_as_the_documented_table_says(event):
    transitions = documented_transitions()
    for state in BoundaryState.__members__:
        machine = machine_in(state)
        getattr(machine, event)(*EVENT_ARGUMENTS[event])
        assert machine.state.name == transitions.get((event, state), state), state
        assert (machine.pending is None) == (machine.state.name in WITHOUT_DESCRIPTION), state


@pytest.mark.parametrize("state", BoundaryState.__members__)
def test_the_state_decides_what_can_be_described_and_saved(state):
    machine = machine_in(state)
    assert machine.describable == ((9, 63) if state in ("DEFERRED", "QUICK") else None)
    assert machine.needs_substitute == (state in ("DEFERRED", "MISSED"))
    assert machine.holds_update == (state != "EMPTY")
    taken = machine.take()
    assert taken.description == (None if state in WITHOUT_DESCRIPTION else "new")
    assert taken.captured == (state == "CAPTURED")
    assert taken.missed == ((9, 63) if state in ("DEFERRED", "MISSED", "SUBSTITUTED") else None)


def test_a_copy_that_is_set_aside_and_its_original_do_not_affect_each_other():
    machine = machine_in("QUICK")
    aside = machine.set_aside()
    assert machine.state is BoundaryState.QUICK
    machine.drop()
    assert (aside.state, aside.pending) == (BoundaryState.QUICK_ONLY, "new")

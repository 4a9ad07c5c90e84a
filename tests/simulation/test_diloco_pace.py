"""``diloco.own_pace`` under slowdowns, stalls, kills and joins, and mistakes to be caught."""

from __future__ import annotations

import inspect
import sys
import textwrap
from collections import Counter

import pytest
from sim_diloco import FAULTS, Case, World, draw, failure, shrink

from ftrain.runtime.extensions.replicas.diloco.pace import OwnPace
from ftrain.runtime.extensions.replicas.diloco.protocol import pacing, rounds
from ftrain.runtime.extensions.replicas.diloco.protocol.pacing import Attendance
from ftrain.runtime.extensions.replicas.diloco.protocol.rounds import Progress
from ftrain.runtime.extensions.replicas.diloco.protocol.schedule import Schedule

# The function, its text, the mistake, and a seed that catches it.
MUTANTS = {
    "nobody is awaited": (rounds, "is_decided", "Purpose.TRAINING in purposes", "False", 0),
    "late groups alone decide": (rounds, "is_decided", "min(purposes).contributes", "True", 1),
    "skipped steps have weight": (Progress, "count", "since + 1", "since", 0),
    "a missed exchange is not counted": (Attendance, "concluded", "missed += 1", "missed += 0", 0),
    "a late group contributes": (Attendance, "claim", "not self.missed", "True", 0),
    "a late group stays late": (Attendance, "claim", "self.missed - 1", "self.missed", 0),
    "a stand-in outlasts its poll": (
        Attendance,
        "undecided",
        "self.standing_in = False",
        "pass",
        1,
    ),
    "a wait outlasts its exchange": (
        Attendance,
        "concluded",
        "self.awaited_s = None",
        "pass",
        0,
    ),
    "each poll renews the grace": (Attendance, "undecided", "self.awaited_s is None", "True", 0),
    "no grace": (Attendance, "_is_overdue", "min(grace_s,", "min(0,", 0),
    "no deadline": (Attendance, "_is_overdue", "self.deadline_s", "1e9", 11),
    "the deadline includes the overlap": (
        Attendance,
        "_is_overdue",
        "overlap_s + self.deadline_s",
        "self.deadline_s",
        937646577,
    ),
    "an early group hurries the others": (Attendance, "_is_urgent", "now_s >=", "True or 0 >=", 4),
    "no round ends early": (Attendance, "must_hurry", "steps_left > slack", "False", 1),
    "a group hurries after it has arrived": (
        Attendance,
        "must_hurry",
        "not self.claimed",
        "True",
        0,
    ),
    "the run's end is no exchange": (Schedule, "until_due", "last_step is None", "True", 1420),
    "plans ignore speed": (pacing, "planned", "steps * fastest_s / times[group]", "steps", 0),
    "plans follow noise": (pacing, "planned", "kept > 0", "False", 13),
    "plans never change": (pacing, "planned", "kept > 0 and", "0 < kept < steps or", 0),
    "a very slow group gets no steps": (pacing, "planned", "max(1,", "max(0,", 46),
    "a late group gets samples": (pacing, "planned", "return 0", "return steps", 0),
    "slow groups lower the outer rate": (pacing, "rescaled", "(steps / most)", "1", 0),
    "the scale has no limit": (pacing, "rescaled", "record.weight / _SCALE_MAX", "0", 1),
    "the final average is scaled": (
        pacing,
        "rescaled",
        "record.purpose is not Purpose.STEP",
        "0",
        0,
    ),
    "one step too many": (Schedule, "trains", "inner_steps < steps", "inner_steps <= steps", 1),
    "groups share samples": (OwnPace, "_turns", "sum(batches[:place])", "0", 0),
}


def mutate(monkeypatch, owner, name, old, new):
    function = getattr(owner, name)
    before, found, after = textwrap.dedent(inspect.getsource(function)).rpartition(old)
    assert found, f"{name} no longer contains {old}"
    defined = {}
    exec(before + new + after, vars(sys.modules[function.__module__]), defined)
    monkeypatch.setattr(owner, name, defined[name])


def simulate(seeds):
    seen = Counter()
    for seed in seeds:
        try:
            seen += World(draw(seed)).run()
        except AssertionError as error:
            error.add_note(f"shrunk: {shrink(draw(seed))}")
            raise
    return seen


@pytest.mark.slow
def test_a_few_schedules():
    assert simulate(range(5))["late"]


def test_a_schedule_with_a_deadline_shorter_than_the_overlap():
    case = draw(937646577)
    assert case.deadline_s < case.schedule.overlap * min(case.steps_s), "choose another seed"
    assert World(case).run()["steady"]


def test_a_steady_group_trains_its_last_step_while_a_faster_one_waits_for_the_final_sync():
    assert World(draw(1420)).run()["steady"]


@pytest.mark.parametrize("deadline_s", [0.5, 1.2, 60.0])  # the overlap takes 2 s
def test_one_stall_costs_equal_groups_at_most_one_exchange(deadline_s):
    schedule = Schedule(inner_steps=30, fragments=3, overlap=5)
    world = World(Case(1, schedule, (0.4, 0.4), deadline_s, ((2.0, "stall", 1),)))
    world.run()
    # A group may stall again in the last round. The roll calls after that have step 0.
    end = world.last_step - 2 * schedule.inner_steps
    records = [one for one in world.records.values() if 0 < one.step < end]
    late = [effort.group for one in records for effort in one.efforts if effort.missed]
    assert late in ([], [1])


@pytest.mark.slow
def test_many_schedules_with_every_kind_of_fault():
    seen = simulate(range(5, 125))
    print(seen)
    assert min(seen[kind] for kind in (*FAULTS, "admitted", "late", "hurried", "steady")) >= 100
    assert seen["stall at the end"] >= 20


@pytest.mark.fresh_seed
def test_fresh_schedules(fresh_seed):
    simulate(range(fresh_seed, fresh_seed + 100))


@pytest.mark.slow
@pytest.mark.parametrize("name", MUTANTS)
def test_a_mistake_is_caught(name, monkeypatch):
    *change, known = MUTANTS[name]
    mutate(monkeypatch, *change)
    assert any(failure(draw(seed)) for seed in (known, *range(300)))

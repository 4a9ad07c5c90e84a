"""What a launch says of its differences, and what a run and the commands keep of its changes."""

import json
import shlex
from pathlib import Path

import pytest
from toy_project import SESSION, TRAINER, Plan, run_launch

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.launch.cli.checkpoints import checkpoints
from ftrain.launch.common.checkpoints.kept_runs import kept_runs, parse_numbers
from ftrain.launch.common.checkpoints.saved_runs import read_runs
from ftrain.runtime.extensions.experiment.records import (
    ANOTHER_LIMIT,
    OTHER_DATA,
    Identity,
    PastChange,
    Record,
    read_trainers,
)

pytestmark = pytest.mark.slow

loops = pytest.mark.parametrize("loop", [SESSION, TRAINER], ids=["Session", "trainer"])
STORE = "run/checkpoints"


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def history():
    return read_trainers(STORE)[-1].history()


def exported(capsys, *options):
    capsys.readouterr()
    out = f"out-{len(list(Path().glob('out-*')))}.pt"
    assert checkpoints(["export", "--to", "torch", *options, STORE, out]) == 0
    return capsys.readouterr().out


@loops
def test_a_smoke_test_stays_in_the_history_of_the_run_that_has_continued_it(loop, capsys):
    real = Plan(steps=8, label=5)
    run_launch(Plan(steps=4), loop, 0, "auto")
    clause = "the first 4 steps had other data and another limit (--steps=4 -> --steps=8)"

    (choice,) = run_launch(real, loop, 1, "continue", stop_after=2).choices
    assert choice.history == clause
    assert choice.new_run.startswith("ftrain launch --new train.py --lr=0.1 ")
    for outcome in ("continued", "restored"):
        (choice,) = run_launch(real, loop, 2, "auto").choices
        assert (choice.outcome, choice.history, choice.new_run) == (outcome, clause, "")
    assert f"in run 1 (output out/a), {clause}\n" in exported(capsys)
    assert json.loads(exported(capsys, "--json"))["changes"] == [clause]

    assert not run_launch(real, loop, 3, "new").choices[0].history
    assert clause not in exported(capsys)
    assert clause in exported(capsys, "--step=8")


@loops
def test_a_state_from_before_a_change_does_not_have_it(loop, capsys):
    run_launch(Plan(), loop, 0, "auto", stop_after=3)
    run_launch(Plan(gain=0.5), loop, 1, "continue", stop_after=2)
    assert "the first 3 steps had other settings (--gain=1.0 -> --gain=0.5)" in exported(capsys)
    assert "the first" not in exported(capsys, "--step=3")
    assert checkpoints(["rollback", STORE, "--step=3"]) == 0
    assert not run_launch(Plan(), loop, 2, "auto").choices[0].history
    assert history() == []


@loops
def test_a_change_that_has_reached_no_step_is_not_kept(loop):
    run_launch(Plan(), loop, 0, "auto", stop_after=3)
    seen = run_launch(Plan(gain=0.5), loop, 1, "continue", stop_after=0)
    assert (seen.stopped, seen.steps) == (True, [])
    assert run_launch(Plan(), loop, 2, "auto").steps[0] == 3
    assert history() == []


@loops
def test_a_new_job_and_a_librarys_upgrade_are_no_changes(loop):
    run_launch(Plan(folder="job-{job}"), loop, 0, "auto", stop_after=3)
    seen = run_launch(Plan(folder="job-{job}", library=2), loop, 1, "auto")
    assert (seen.steps[0], seen.choices[0].history, history()) == (3, "", [])


@loops
def test_the_arguments_come_first_and_stand_for_the_settings_that_repeat_them(loop):
    run_launch(Plan(folder="run-{time}"), loop, 0, "auto", stop_after=3)
    lines = run_launch(Plan(folder="run-{time}", gain=0.5, lr=0.03), loop, 1, "auto").refusal
    why, differs, *ways = lines.splitlines()
    assert why == "this launch is refused, because continuing would ignore a new value."
    assert differs.endswith(
        "): --lr=0.1 -> --lr=0.03; --gain=1.0 -> --gain=0.5; the output folder has a new time stamp"
    )
    assert [shlex.split(one)[:3] for one in ways[1::2]] == [
        ["ftrain", "launch", "--continue"],
        ["ftrain", "launch", "--new"],
    ]


def test_a_new_output_folder_is_named_as_the_reason():
    run_launch(Plan(), TRAINER, 0, "auto")
    shown = run_launch(Plan(folder="b"), TRAINER, 1, "auto").shown
    assert (
        "because it has another output folder than run 1 (output out/a): "
        "the output folder is out/b, and was out/a. The earlier runs' checkpoints are kept"
    ) in shown


def test_higher_limits_do_not_crowd_a_change_of_the_data_out_of_the_line():
    record = Record(identity=Identity())
    for step, kind in enumerate((ANOTHER_LIMIT, OTHER_DATA, ANOTHER_LIMIT, ANOTHER_LIMIT), 1):
        record = record.with_change(PastChange(step=step, kinds=(kind,)))
    record = record.with_change(PastChange(step=4, kinds=(OTHER_DATA, ANOTHER_LIMIT)))
    assert record.history()[0] == "the first step had another limit"
    assert record.brief_history() == (
        "the first 2 steps had other data; the first 4 steps had another limit and other data; "
        "and 2 more in `ftrain status`"
    )


# ---- the earlier runs' checkpoints


def kept():
    store = DurableStore(Path(STORE))
    survey = store.survey()
    return kept_runs(survey, read_runs(store, survey), store.pinned())


def stored_bytes():
    return sum(one.nbytes for one in DurableStore(Path(STORE)).versions())


@loops
def test_the_printed_command_frees_the_size_that_it_names(loop, capsys):
    plans = [Plan(lr=rate) for rate in (0.1, 0.2, 0.3, 0.4)]
    last = [run_launch(plan, loop, 0, "auto") for plan in plans][-1]
    assert checkpoints(["prune", STORE, "--runs=2", "--dry-run"]) == 0
    assert kept().sizes.keys() == {1, 2, 3}
    assert checkpoints(["prune", STORE, "--runs=2"]) == 0
    before, found = stored_bytes(), kept()
    command = found.text(STORE).partition(": ftrain checkpoints ")[2]
    assert command == f"prune {STORE} --runs 1,3"

    assert checkpoints(shlex.split(command)) == 0
    assert before - stored_bytes() == sum(found.sizes.values())
    assert kept().lines(STORE) == ["no checkpoint is left of runs 1-3"]
    assert "run 1 (output out/a) has no checkpoint" in run_launch(plans[0], loop, 1, "1").refusal
    again = run_launch(plans[-1], loop, 1, "auto")
    assert (again.steps, again.last_weights) == ([], last.last_weights)
    first = run_launch(plans[0], loop, 2, "auto")
    assert first.steps == list(range(8))
    assert "because run 1 (output out/a), which it would continue, has no check" in first.shown
    assert first.choices[0].run == 5
    assert run_launch(plans[0], loop, 3, "auto").choices[0].outcome == "restored"


def test_the_printed_command_spares_an_unfinished_run_or_says_that_it_does_not(capsys):
    run_launch(Plan(), TRAINER, 0, "auto", stop_after=3)
    run_launch(Plan(lr=0.2, folder="b"), TRAINER, 1, "auto")
    assert "of run 1, unfinished. To give that up: " in kept().text(STORE)
    run_launch(Plan(lr=0.3, folder="b"), TRAINER, 2, "auto")
    assert "of runs 1-2. To free " in kept().text(STORE)
    assert kept().text(STORE).endswith(" --runs 2")
    assert checkpoints(["prune", STORE, "--runs=1", "--dry-run"]) == 0
    assert "step 3 of run 1 (output out/a), which is unfinished\n" in capsys.readouterr().out


def test_the_newest_run_and_the_users_pins_are_not_freed():
    run_launch(Plan(), TRAINER, 0, "auto", stop_after=3)
    assert checkpoints(["prune", STORE, "--pin=3"]) == 0
    run_launch(Plan(), TRAINER, 1, "auto")
    run_launch(Plan(lr=0.2), TRAINER, 2, "auto")
    for runs, why in (("1-2", "run 2 is the newest"), ("7", "run 7 is not in"), ("2-1", "1-3,5")):
        with pytest.raises(ValueError, match=why):
            checkpoints(["prune", STORE, "--runs", runs])
    assert kept().sizes.keys() == {1}
    assert checkpoints(["prune", STORE, "--runs=1"]) == 0
    assert [one.step for one in DurableStore(Path(STORE)).versions()] == [16, 3]
    assert parse_numbers("1-3, 5") == {1, 2, 3, 5}

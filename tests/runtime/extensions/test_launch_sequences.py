"""Random sequences of launches, edits, stops, requeues and flags, checked against a reference.

The launches are real Sessions and trainers in this process.  The reference knows only what the
user has set up and seen, and takes its rules from docs/reference/experiments.md.
"""

import json
import os
import random
import re
import shlex
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from unittest.mock import patch

import msgspec
import pytest
import torch
from toy_project import (
    SAVE_MODEL,
    SESSION,
    TRAINER,
    Plan,
    arguments_of,
    folder_of,
    plain_result,
    run_launch,
    saved_models,
)

from ftrain.comms.files.withheld import reveal
from ftrain.runtime.extensions.experiment import observer, ownership, records

pytestmark = pytest.mark.slow

RELEASES = Path(__file__).parents[2] / "compat" / "releases"
SEEDS = range(*map(int, os.environ.get("TEST_SEQUENCES", "0:24").split(":")))
LAUNCHES = 7  # after the first, and without the printed command that may end a sequence

EDITS = {
    "lr": (0.1, 0.03),
    "seed": (0, 1, None),
    "gain": (1.0, 0.5),
    "loss": ("MSELoss", "L1Loss"),
    "steps": (4, 8, 12),
    "log_every": (1, 5),
    "folder": ("a", "b", "job-{job}", "run-{time}"),
    "label": (0, 5),
    "code": (1, 2),
    "logging": (0, 1),
    "module": (1, 2),
    "config": (1, 2),
    "variable": (1, 2),
    "library": (1, 2),
}
ARGUMENTS = {"lr", "seed", "gain", "loss", "steps", "log_every"}
SOURCES = {"code", "logging", "module"}
SETTINGS = {"config", "variable"}  # outside the arguments
INPUTS = ARGUMENTS | SOURCES | SETTINGS | {"label"}
DRIFT = SOURCES | SETTINGS | {"label", "library"}  # which may change while a job is in the queue
NEED_A_STEP = {"lr", "seed", "label"}  # the data, and the values that the saved state has too
OVERRIDE = "checkpoint.override_hyperparameters=true"


@dataclass(frozen=True)
class Launch:
    plan: Plan
    job: int
    flag: str = "auto"  # launch.run
    overrides: bool = False
    stop_after: int | None = None
    by_hand: bool = False


# ---- the reference


@dataclass(eq=False)
class Run:
    """A run as its user thinks of it."""

    number: int
    initial: tuple  # weights
    last: Launch  # in which it has trained last
    step: int = 0
    weights: tuple = ()
    stopped_by_hand: bool = False
    begun_by: Plan | None = None  # with --new
    changed_at: tuple = ()  # the steps from which it has trained on with other inputs
    is_mixed: bool = False  # the third row or a flag has continued it with other inputs
    unrecorded: frozenset = frozenset()  # the inputs that its release has not stored

    @property
    def finished(self):
        return self.step == self.last.plan.steps

    def differs(self, plan):
        return self.last.plan.differs(plan) & (INPUTS | {"folder"}) - self.unrecorded


NEW, REFUSED = "new", "refused"


@dataclass
class Reference:
    """Says what a launch is to do: continue a run or get its result, be NEW, or be REFUSED."""

    loop: str
    runs: list = field(default_factory=list)  # the one that has trained last is the last

    def expected(self, launch):
        """The rule's name, and the outcome."""
        if not self.runs:
            return "first", NEW
        if launch.flag == "auto":
            return self._by_table(launch)
        if launch.flag == "new":
            return self._with_new(launch.plan)
        if launch.flag != "continue":
            return "number", next(one for one in self.runs if one.number == int(launch.flag))
        run, plan = self.runs[-1], launch.plan
        found = run.differs(plan) - ({"seed"} if plan.seed is None else set())  # it asks for none
        if plan.steps <= run.step and found & NEED_A_STEP:
            return "--continue without a step", REFUSED
        return "--continue", run

    def _by_table(self, launch):
        plan = launch.plan
        same = [one for one in self.runs if not one.differs(plan)]
        here = [one for one in self.runs if "folder" not in one.differs(plan)]
        run = (same or here or self.runs)[-1]
        found, state = run.differs(plan), "finished" if run.finished else "unfinished"
        if here and self._has_lost_output(run):
            return "row 2, output gone", NEW
        if same:
            return f"row 1, {state}", run
        if not here:
            return f"row 2, {state}", NEW
        if not (run.finished or found & ARGUMENTS or run.stopped_by_hand):
            return "row 3", run
        if not run.finished:
            return "row 4, " + ("unfinished" if found & ARGUMENTS else "after Ctrl-C"), REFUSED
        if Path(folder_of(plan, launch.job), "model.pt").exists():
            return "row 4, would overwrite", REFUSED
        return "row 4, finished", NEW

    def _has_lost_output(self, run):
        """A Session's script saves its model again after the loop, so that it loses nothing."""
        model = Path(folder_of(run.last.plan, run.last.job), "model.pt")
        return self.loop == TRAINER + SAVE_MODEL and run.finished and not model.exists()

    def _with_new(self, plan):
        for run in self.begun_by(plan)[-1:]:
            if not (run.finished or run.stopped_by_hand or run.differs(plan) - SOURCES - {"label"}):
                return "--new, requeued", run
        return "--new", NEW

    def begun_by(self, plan):
        return [one for one in self.runs if one.begun_by and one.begun_by.differs(plan) <= DRIFT]

    def record(self, launch, run, seen):
        """The launch has trained ``run``, or a NEW one.  Returns the run that it has left."""
        plan, number = launch.plan, len(self.runs) + 1
        if run is NEW:
            run = Run(number, seen.first_weights, launch)
            run.begun_by = plan if launch.flag == "new" else None
        elif {"folder"} < run.differs(plan):  # a branch, which keeps the run itself
            run = replace(run, number=number)
        else:
            self.runs.remove(run)
        if run.differs(plan) & INPUTS:
            run.changed_at += (run.step,)
        # A limit of this script changes no step before it.
        run.is_mixed |= bool(run.last.plan.differs(plan) & INPUTS - {"steps"})
        run.last, run.step, run.weights = launch, seen.steps[-1] + 1, seen.last_weights
        run.stopped_by_hand, run.unrecorded = False, frozenset()
        self.runs.append(run)
        if launch.by_hand and seen.stopped:
            for one in (run, *self.begun_by(plan)):
                one.stopped_by_hand = True
        return run


# ---- the checks


class Sequence:
    """Runs launches in the working directory, and checks each."""

    def __init__(self, loop):
        self.reference, self.counts = Reference(loop), Counter()
        self.left_behind = {}  # by run: the printed command that continues it

    def launch(self, launch):
        """Returns the commands of its refusal, if it has one."""
        reference, plan, models = self.reference, launch.plan, saved_models()
        rule, expected = reference.expected(launch)
        print(f"{launch}\n  expected: {rule}, {getattr(expected, 'number', expected)}")
        stop = launch.stop_after, launch.by_hand
        seen = run_launch(plan, reference.loop, launch.job, launch.flag, *stop, launch.overrides)
        print(f"  steps {seen.steps}\n  {seen.refusal or seen.shown}")
        self.counts[rule] += 1
        self._check_requeue(launch, seen)
        assert bool(seen.refusal) == (expected is REFUSED)
        if seen.refusal:
            assert (seen.steps, saved_models()) == ([], models)
            commands = re.findall(r"^    (ftrain launch .*)", seen.refusal, re.MULTILINE)
            go_on, anew = (typed(one, launch) for one in commands)
            assert (go_on.flag not in ("auto", "new"), anew.flag) == (True, "new")
            return go_on, anew
        if expected is NEW:
            self._check_new_run(launch, seen, models)
        else:
            self._check_continued(launch, expected, seen)
        self._check_left_behind(expected, seen)
        run = reference.record(launch, expected, seen) if seen.steps else expected
        self._check_history(run, seen)
        if not seen.stopped:
            self._check_model(launch, run, seen)
        return ()

    def _check_model(self, launch, run, seen):
        """No launch exits with 0 and a model of other inputs, but for the third row or a flag."""
        plan, found = launch.plan, run.last.plan.differs(launch.plan) & INPUTS
        if self.reference.loop.endswith(SAVE_MODEL):
            assert saved_models()[folder_of(plan, launch.job)] == seen.last_weights
        if run.is_mixed or (found and (launch.flag != "auto" or found <= run.unrecorded)):
            self.counts["a model of other inputs"] += 1
        else:
            assert seen.last_weights == plain_result(plan, run.initial)
            self.counts["the plain result"] += 1

    def _check_requeue(self, launch, seen):
        """An unchanged command is never refused, and an unattended one not for drift either.

        Each launch has another job id, time stamp, host and token.
        """
        if not self.reference.runs or launch.flag not in (
            "auto",
            self.reference.runs[-1].last.flag,
        ):
            return
        run = self.reference.runs[-1]
        found = run.last.plan.differs(launch.plan)
        if found <= DRIFT and not (run.finished or run.stopped_by_hand):
            assert not seen.refusal
            self.counts.update(f"requeued with another {name}" for name in found)
        if not found:
            assert not seen.refusal
            self.counts["unchanged after Ctrl-C" if run.stopped_by_hand else "unchanged"] += 1

    def _check_new_run(self, launch, seen, models):
        assert seen.steps == list(range(launch.plan.steps))[: launch.stop_after]
        assert seen.rates == {launch.plan.lr}
        # Another folder has at most a copy, from a launch that has only got a run's state.
        folders = {folder_of(one.last.plan, one.last.job) for one in self.reference.runs}
        if any(folder in folders for folder, _ in models.items() - saved_models().items()):
            assert launch.flag == "new", "it has overwritten a run's model"
            self.counts["--new overwrites"] += 1
        if launch.plan.seed is None:
            others = [one.initial for one in self.reference.runs if one.last.plan.seed is None]
            assert seen.first_weights not in others
            self.counts["another unseeded run"] += bool(others)

    def _check_continued(self, launch, run, seen):
        assert seen.first_weights == run.weights
        assert seen.steps == list(range(run.step, launch.plan.steps))[: launch.stop_after]
        assert seen.rates <= {launch.plan.lr}
        if run.differs(launch.plan):
            assert "although" in seen.shown, "the differences are not named"
        if run is not self.reference.runs[-1]:
            self.counts["back to an earlier run" + ", unseeded" * (launch.plan.seed is None)] += 1

    def _check_left_behind(self, expected, seen):
        if not seen.steps:
            return
        self.left_behind.pop(expected, None)
        for run in self.reference.runs[-1:]:
            if run is not expected and not run.finished:
                kept = rf"Run {run.number} .*kept, unfinished at step {run.step}\. .*run `(.*)`"
                self.left_behind[run] = typed(re.search(kept, seen.shown)[1], run.last)

    def _check_history(self, run, seen):
        assert any(one.history for one in seen.choices[-1:]) == bool(run.changed_at)
        if seen.steps:
            for stored in records.read_trainers("run/checkpoints")[-1:]:
                assert stored.number == run.number
                assert tuple(one.step for one in stored.changes) == run.changed_at
        self.counts["history"] += bool(run.changed_at)


def typed(command, launch):
    """A printed ``command``, which must be that of ``launch`` with other flags."""
    words = shlex.split(command)
    script = words.index("train.py")
    assert words[script + 1 :] == arguments_of(launch.plan, launch.job)
    flag, *others = words[2:script]
    assert others in ([], [OVERRIDE])
    flag = re.fullmatch(r"--(new|continue)|launch\.run=(\d+)", flag)
    return Launch(launch.plan, launch.job, flag[1] or flag[2], overrides=bool(others))


# ---- the releases


def stored_record(release):
    """A record of the release's stored run; None if it has kept no records."""
    stored = next(RELEASES.glob(f"{release}/attach/run/checkpoints/trainers.json*"), None)
    return stored and json.loads(stored.read_bytes())[0]


OLDER = [
    one.name
    for one in sorted(RELEASES.iterdir())
    if "inputs" not in (stored_record(one.name) or {}).get("identity", {})
]


@contextmanager
def as_released(release):
    """Store only the fields that this release has, and a token only for a run begun with --new."""
    known, encode = stored_record(release), records.encode

    def older(record):
        command = replace(record.command, program=reveal(record.command.program))
        record = msgspec.structs.replace(record, command=command)
        fields = msgspec.to_builtins(record, builtin_types=[bytes])
        fields["token"] = record.token if record.begun_by else ""
        fields["identity"] = {k: v for k, v in fields["identity"].items() if k in known["identity"]}
        return msgspec.convert({k: v for k, v in fields.items() if k in known}, records.Record)

    def write_trainers(directory, found):
        if known:
            records.write_trainers(directory, list(map(older, found)))

    with (
        patch.multiple(observer, write_trainers=write_trainers, record_written=lambda *_: None),
        patch.object(records, "encode", lambda found: encode(list(map(older, found))))
        if known
        else patch.object(ownership.Experiment, "state", lambda *_: b""),
    ):
        yield


def begin_as_released(sequence, release, launch):
    """Returns whether the release has stored the command, and so the run may meet any launch."""
    has_command = "command" in (stored_record(release) or {})
    launch = launch if has_command else replace(launch, stop_after=3, flag="auto")
    with as_released(release):
        sequence.launch(launch)
    (run,) = sequence.reference.runs
    run.stopped_by_hand &= launch.flag == "new"
    run.unrecorded = frozenset(SOURCES | SETTINGS | (set() if has_command else {"label"}))
    sequence.counts["begun by a release"] += 1
    return has_command


# ---- the sequences


def edited(plan, names, rng):
    others = {name: [one for one in EDITS[name] if one != getattr(plan, name)] for name in names}
    return replace(plan, **{name: rng.choice(values) for name, values in others.items()})


def requeued(plan, rng):
    return edited(plan, rng.sample(sorted(DRIFT), rng.choice((0, 1, 2, 3))), rng)


def next_plan(plan, earlier, rng):
    match rng.choice(("same", "requeue", "requeue", "back", "edit", "edit", "edit")):
        case "same":
            return plan
        case "requeue":
            return requeued(plan, rng)
        case "back":
            return rng.choice(earlier).last.plan
    names = rng.sample([*sorted(EDITS), "steps", "folder", "folder"], rng.choice((1, 1, 2)))
    return edited(plan, names, rng)


def run_sequence(seed):
    rng = random.Random(seed)
    sequence = Sequence((SESSION, TRAINER)[seed % 2] + SAVE_MODEL * (rng.random() < 0.8))

    def with_end(launch):
        return replace(
            launch, stop_after=rng.choice((1, 1, 3, None, None)), by_hand=rng.random() < 0.3
        )

    plan = Plan(folder=rng.choice(EDITS["folder"]), seed=rng.choice((0, None)))
    if not seed % 3:  # no release has recorded its host, which tells that part of a name
        plan = replace(plan, name="{job}")
    flag, commands = rng.choice(("auto", "auto", "auto", "new")), ()
    launch = with_end(Launch(plan, 0, flag))
    if seed % 3:
        sequence.launch(launch)
    elif not begin_as_released(sequence, OLDER[seed // 3 % len(OLDER)], launch):
        commands = (Launch(requeued(plan, rng), 1),)
    for job in range(1, LAUNCHES + 1):
        if commands and (job == 1 or rng.random() < 0.7):
            launch = rng.choice(commands)
        else:
            if rng.random() < 0.6:  # or else the flag stays in the job script
                flag = rng.choice((*["auto"] * 5, "new", "continue"))
            if rng.random() < 0.1:
                for model in Path("out").glob("*/model.pt"):
                    model.unlink()
            launch = Launch(next_plan(launch.plan, sequence.reference.runs, rng), job, flag)
        is_printed = job > 1 and launch in commands
        commands = sequence.launch(with_end(launch))
        assert not (is_printed and commands), "a printed command is refused"
        sequence.counts[f"printed {re.sub(r'[0-9]+', 'number', launch.flag)}"] += is_printed
    for launch in list(sequence.left_behind.values())[:1]:
        assert not sequence.launch(launch)
        sequence.counts["continued later"] += 1
    return sequence.counts


EXERCISED = (
    *(f"row {row}, {state}" for row in (1, 2, 4) for state in ("unfinished", "finished")),
    *("row 2, output gone", "row 3", "row 4, after Ctrl-C", "row 4, would overwrite"),
    *("--new", "--new, requeued", "--new overwrites", "--continue", "--continue without a step"),
    *("the plain result", "a model of other inputs", "history"),
    *(f"requeued with another {name}" for name in sorted(DRIFT)),
    *("unchanged", "unchanged after Ctrl-C"),
    *("printed new", "printed continue", "printed number", "continued later"),
    *("another unseeded run", "back to an earlier run", "back to an earlier run, unseeded"),
    "begun by a release",
)


def test_each_launch_follows_the_table_and_keeps_the_invariants(tmp_path, monkeypatch):
    counts = Counter()
    for seed in SEEDS:
        print(f"\n==== seed {seed}")
        (tmp_path / str(seed)).mkdir()
        monkeypatch.chdir(tmp_path / str(seed))
        counts += run_sequence(seed)
    print(counts)
    assert [name for name in EXERCISED if not counts[name]] == []


def test_a_run_that_its_script_has_left_is_not_called_unfinished(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    loop = SESSION.replace("session.close()", "    if step == 4:\n        break")
    run_launch(Plan(), loop, 0, "auto")
    seen = run_launch(Plan(lr=0.03, folder="b"), loop, 1, "auto")
    assert "is kept, at step 5, where its script left the loop. To continue" in seen.shown


@pytest.mark.parametrize("loop", [SESSION, TRAINER], ids=["Session", "trainer"])
def test_continue_names_the_folders_own_run_and_needs_a_step_for_an_edit(
    loop, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    run_launch(Plan(), loop, 0, "auto", stop_after=3)
    run_launch(Plan(folder="b", steps=4), loop, 1, "auto")
    seen = run_launch(Plan(lr=0.03), loop, 2, "continue")
    assert seen.steps == [4, 5, 6, 7]
    assert "from the checkpoint of run 2 (output out/b)" in seen.shown
    assert "Run 1 (output out/a) is kept, unfinished at step 3" in seen.shown
    refusal = run_launch(Plan(), loop, 3, "continue").refusal
    number = re.search(r"launch.run=(\d) checkpoint.override_hyperparameters=true", refusal)[1]
    again = run_launch(Plan(), loop, 4, number, overrides=True)
    assert (again.refusal, again.steps, again.last_weights) == ("", [], seen.last_weights)


def test_a_rate_that_the_loop_sets_is_not_reported_as_ignored(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    sets_rate = "    optimizer.param_groups[0]['lr'] = args.lr / 2\n    before_step("
    loop = SESSION.replace("    before_step(", sets_rate)
    run_launch(Plan(), loop, 0, "auto", stop_after=3)
    assert "either the same experiment or" in run_launch(Plan(lr=0.03), loop, 1, "auto").refusal
    seen = run_launch(Plan(lr=0.03), loop, 1, "continue")
    assert (seen.steps[0], seen.rates) == (3, {0.015})
    assert "saved values" not in seen.shown


SAVES_IN_LOOP = SESSION.replace(
    "    if is_last(step):",
    "    os.makedirs(args.output_dir, exist_ok=True)\n"
    "    torch.save(model.state_dict(), args.output_dir + '/model.pt')\n"
    "    if is_last(step):",
)


@pytest.mark.parametrize("loop", [SESSION, SAVES_IN_LOOP], ids=["after", "in the loop"])
def test_a_result_is_restored_only_with_the_weights_that_the_loop_has_saved(
    loop, tmp_path, monkeypatch
):
    def trains(plan):
        seen = run_launch(plan, loop, 0, "auto" if plan.lr == first.lr else "new")
        assert seen.last_weights == plain_result(plan)
        if loop is SAVES_IN_LOOP:
            saved = torch.load(f"out/{plan.folder}/model.pt", weights_only=True)
            assert saved["weight"].flatten().tolist() == list(seen.last_weights[:3])
        return bool(seen.steps)

    monkeypatch.chdir(tmp_path)
    first, again = Plan(), loop is SAVES_IN_LOOP
    plans = first, first, Plan(lr=0.03), first, first, Plan(folder="b")
    assert list(map(trains, plans)) == [True, False, True, again, False, True]

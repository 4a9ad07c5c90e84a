"""Random sequences of launches, edits, stops, requeues and flags, checked against a reference.

The launches are real Sessions and trainers in this process.  The reference knows only what the
user has typed and what the script has seen, and takes its rules from the manual.
"""

import json
import os
import random
import re
import sys
from collections import Counter
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from types import ModuleType, SimpleNamespace
from unittest.mock import patch

import msgspec
import pytest
import torch
from in_process_launch import Stopped, execute, launch

import ftrain
from ftrain.runtime.extensions.experiment import comparison, observer, ownership, records
from ftrain.runtime.integrations.attach import connect
from ftrain.runtime.integrations.interface import Attachment, TrainerAdapter

pytestmark = pytest.mark.slow

RELEASES = Path(__file__).parents[2] / "compat" / "releases"
SEEDS = range(*map(int, os.environ.get("TEST_SEQUENCES", "0:36").split(":")))
LAUNCHES = 7

SCRIPT = """
import argparse, torch, toy_library

parser = argparse.ArgumentParser()
for name in ("lr", "gain"):
    parser.add_argument(f"--{name}", type=float)
for name in ("steps", "seed", "log_every"):
    parser.add_argument(f"--{name}", type=int)
for name in ("loss", "output_dir"):
    parser.add_argument(f"--{name}")
args = parser.parse_args()

torch.manual_seed(args.seed)
model = toy_library.Line(3, 1)
optimizer = torch.optim.SGD(model.parameters(), args.lr, momentum=0.5)
criterion = getattr(torch.nn, args.loss)()
x = torch.arange(300.0).view(100, 3).sin()
y = x.sum(1, keepdim=True)
y[1] += LABEL
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x, y), 50)

def train_step(batch):
    (criterion(model(batch[0]), batch[1]) * args.gain * SCALE).backward()
    optimizer.step()
    optimizer.zero_grad()
    LOGGING
"""
SESSION = """
session = Session(model=model, optimizer=optimizer, data=loader, total_steps=args.steps)
for step, batch in session.steps():
    before_step(step, model, optimizer)
    train_step(batch)
    if is_last(step):
        session.save()
session.close()
"""
TRAINER = """
class Trainer:
    def __init__(self):
        self.output_dir, self.limit = args.output_dir, 0

    def fit(self, attachment):
        attachment.will_resume()
        arguments = dict(model=model, optimizer=optimizer, data=loader, total_steps=args.steps)
        with attachment.session(**arguments) as session:
            for step, batch in session.steps():
                before_step(step, model, optimizer)
                train_step(batch)
                if is_last(step):
                    session.save()

attached(Trainer())
"""


@dataclass(frozen=True)
class Plan:
    """What the user has set up for a launch."""

    lr: float = 0.1
    seed: int = 0
    gain: float = 1.0
    loss: str = "MSELoss"
    steps: int = 8
    folder: str = "a"  # may have {job} or {time}
    label: int = 0  # one corrected row
    code: int = 1
    library: int = 1
    logging: int = 0

    def differs(self, other):
        return {name for name, value in vars(self).items() if vars(other)[name] != value}


EDITS = {
    "lr": (0.1, 0.03),
    "seed": (0, 1),
    "gain": (1.0, 0.5),
    "loss": ("MSELoss", "L1Loss"),
    "steps": (4, 8, 12),
    "folder": ("a", "b", "job-{job}", "run-{time}"),
    "label": (0, 5),
    "code": (1, 2),
    "library": (1, 2),
    "logging": (0, 1),
}
IGNORED = {"lr", "seed"}  # the saved state has them
SETTINGS = {"lr", "seed", "gain", "loss", "label"}
DRIFT = {"code", "library", "logging"}
OF_RESULT = SETTINGS | {"steps", "code"}


@contextmanager
def library(version):
    """An upgrade adds a field, which changes no result."""

    class Line(torch.nn.Linear):
        def __init__(self, *shape):
            super().__init__(*shape)
            if version > 1:
                self.new_field = False

    module = ModuleType("toy_library")
    module.Line, module.__version__, Line.__module__ = Line, f"{version}.0", "toy_library"
    sys.modules["toy_library"] = module
    try:
        yield
    finally:
        del sys.modules["toy_library"]


def write_script(plan, loop):
    logging = "print('loss', args.log_every, end='')" if plan.logging else "pass"
    text = SCRIPT.replace("LABEL", str(plan.label)).replace("SCALE", str(plan.code))
    script = Path("train.py").absolute()
    script.write_text(text.replace("LOGGING", logging) + loop)
    return script


def arguments_of(plan, number):
    folder = plan.folder.format(job=4100 + number, time=f"2027-01-02_10-{number:02}-00")
    names = "lr", "seed", "gain", "loss", "steps"
    given = [f"--{name}={getattr(plan, name)}" for name in names]
    return [*given, "--log_every=1", f"--output_dir=out/{folder}"]


def weights_of(model):
    return tuple(torch.cat([one.detach().flatten() for one in model.parameters()]).tolist())


@cache
def plain_result(plan):
    """The script without ftrain."""

    def plain_session(data, total_steps, **_):
        batches = list(data)
        steps = [(step, batches[step % len(batches)]) for step in range(total_steps)]
        return SimpleNamespace(steps=lambda: steps, close=lambda: None)

    found = {"Session": plain_session, "before_step": lambda *_: None, "is_last": lambda _: False}
    with library(1):
        execute(write_script(plan, SESSION), arguments_of(plan, 0), found)
    return weights_of(found["model"])


def attached(trainer):
    adapter = TrainerAdapter(trainer="a:b", method="fit", connect=lambda *_: lambda fit: fit())
    attachment = Attachment(None, False, {})
    connect(trainer, adapter, attachment)(lambda: trainer.fit(attachment))


@dataclass
class Seen:
    """What the user sees of a launch."""

    refusal: str
    shown: str
    steps: list
    rates: set
    first_weights: tuple  # before the first step, or at the end if there was none
    last_weights: tuple
    stopped: bool
    choices: list


class Watcher:
    """Notes the steps, and stops the job after ``stop_after`` of them."""

    def __init__(self, stop_after):
        self._stop_after, self._steps, self._rates, self._first = stop_after, [], set(), None

    def before_step(self, step, model, optimizer):
        self._first = self._first or weights_of(model)
        if len(self._steps) == self._stop_after:
            raise Stopped
        self._steps.append(step)
        self._rates.add(optimizer.param_groups[0]["lr"])

    def is_last(self, step):
        return len(self._steps) == self._stop_after

    def seen(self, result):
        last = weights_of(result.found["model"])
        found = self._steps, self._rates, self._first or last, last
        return Seen(result.refusal, result.shown, *found, result.stopped, result.choices)


def run_launch(plan, loop, number, flag, stop_after=None, by_hand=False, overrides=False):
    watcher = Watcher(stop_after)
    # Built-in callables, so that ftrain does not take the test's code for the script's.
    hooks = {"before_step": watcher.before_step.__call__, "is_last": watcher.is_last.__call__}
    with library(plan.library), patch.dict(os.environ, SLURM_JOB_ID=str(4100 + number)):
        result = launch(
            write_script(plan, loop),
            arguments_of(plan, number),
            flag,
            by_hand=by_hand,
            overrides=overrides,
            Session=ftrain.Session,
            attached=attached,
            **hooks,
        )
    return watcher.seen(result)


# ---- the reference


@dataclass
class Run:
    """A run as its user thinks of it."""

    plan: Plan  # with which it has trained last
    step: int
    weights: tuple
    pure: bool = True  # all its steps are those of ``plan``
    begun_by: Plan | None = None  # with --new, until it is finished or stopped by hand
    unseen: frozenset = frozenset()  # what its release has not recorded
    how_to_continue: str = ""  # as printed when it was left behind
    changed_at: tuple = ()  # the steps from which it has trained on with an edit or another limit

    @property
    def finished(self):
        return self.step == self.plan.steps

    def differs(self, plan):
        return self.plan.differs(plan) - self.unseen


@dataclass
class Reference:
    runs: list = field(default_factory=list)  # the newest is the last
    counts: Counter = field(default_factory=Counter)

    def check(self, plan, flag, seen, by_hand):
        newest = self.runs[-1] if self.runs else None
        if seen.refusal:
            return self._check_refusal(plan, flag, seen)
        assert seen.rates <= {plan.lr}, "it has trained with another rate than the user's"
        run = None
        if seen.steps[:1] != [0]:
            run = next(one for one in reversed(self.runs) if one.weights == seen.first_weights)
            assert seen.steps[:1] in ([], [run.step])
            self.counts[self._reason_to_continue(run, plan, flag, seen)] += 1
        if newest is not None and run is not newest:
            self._check_leaving(newest, plan, flag, seen, run)
        if seen.steps:
            run = self._record(run, plan, flag, seen)
        self._check_history(run, seen)
        if by_hand and seen.stopped:
            for one in self.runs:
                if one is run or (one.begun_by and same_command(one.begun_by, plan)):
                    one.begun_by = None
        if run.pure and not (seen.stopped or run.plan.differs(plan) & OF_RESULT):
            assert seen.last_weights == plain_result(replace(plan, folder="a"))
            self.counts["plain"] += 1
        return None

    def _check_history(self, run, seen):
        if seen.steps:  # a release has written no such file
            stored = records.read_trainers("run/checkpoints")[-1:]
            assert tuple(one.step for record in stored for one in record.changes) == run.changed_at
        for choice in seen.choices[-1:]:
            assert bool(choice.history) == bool(run.changed_at)
            if seen.steps:
                assert bool(choice.new_run) == (seen.steps[0] in run.changed_at)
            self.counts["history"] += bool(choice.history)

    def _check_refusal(self, plan, flag, seen):
        def may_refuse(run):
            found = run.differs(plan)
            is_shorter = plan.steps < run.plan.steps
            in_dated_folder = "{time}" in plan.folder and (is_shorter or "loss" in found)
            is_unclear = (
                found & IGNORED or in_dated_folder or (is_shorter and plan.steps <= run.step)
            )
            # The oldest releases have not recorded the limit, and so not whether it was reached.
            may_go_on = not run.finished or plan.steps > run.step or "steps" in run.unseen
            return is_unclear and may_go_on and "folder" not in found

        assert not seen.steps
        if flag == "continue":
            assert self.runs[-1].differs(plan) & SETTINGS
            assert plan.steps <= self.runs[-1].step
        else:
            assert flag == "auto"
            assert any(map(may_refuse, self.runs))
        assert re.search("\n    ftrain launch (--continue|launch.run=.*) train.py", seen.refusal)
        assert "\n    ftrain launch --new train.py --lr" in seen.refusal
        self.counts["refused"] += 1

    def _reason_to_continue(self, run, plan, flag, seen):
        found = run.differs(plan)
        if flag == "continue":
            assert run is self.runs[-1]
            assert seen.steps or seen.stopped or not found & SETTINGS, "an edit has had no effect"
            return "--continue"
        if flag == "new":
            assert run.begun_by is not None
            assert same_command(run.begun_by, plan)
            assert not run.finished
        if not seen.steps and not seen.stopped:
            # A stopped run whose limit is lowered to its step ends there.
            assert not found & (OF_RESULT if run.finished else SETTINGS)
            assert run.step == plan.steps
            return "result"
        assert not found & IGNORED
        is_new_job = "{job}" in plan.folder and "folder" not in run.unseen
        if "folder" in found:
            assert not found & (SETTINGS | {"steps"})
        elif is_new_job or ("{time}" in plan.folder and "folder" not in run.unseen):
            assert plan.steps >= run.plan.steps
            assert not found & (SETTINGS - {"label"} if is_new_job else {"loss"})
        if found - {"logging"}:
            assert "although" in seen.shown, "the differences are not named"
        return "edit" if found & SETTINGS else "limit" if "steps" in found else "drift"

    def _check_leaving(self, newest, plan, flag, seen, run):
        """The launch has started a new run, or gone back to an earlier one."""
        assert flag != "continue"
        is_requeued = newest.begun_by is not None and same_command(newest.begun_by, plan)
        if run is None and (flag == "auto" or (flag == "new" and is_requeued)):
            found = newest.differs(plan)
            if plan.steps > newest.plan.steps:
                assert found - {"steps", "library", "logging"}, "a higher limit has not continued"
            elif not newest.finished and "folder" not in found:
                assert found - DRIFT, "drift has abandoned a run"
        if newest.finished:
            return
        if seen.steps:
            kept = re.search(r"kept, unfinished at step (\d+)\. .*launch\.run=(\d+)", seen.shown)
            assert kept is not None
            assert int(kept[1]) == newest.step
            newest.how_to_continue = kept[2]
            self.counts["left behind"] += 1

    def _record(self, run, plan, flag, seen):
        step = seen.steps[-1] + 1
        if run is None:
            run = Run(plan, step, (), begun_by=plan if flag == "new" else None)
        elif run.plan.folder != plan.folder and run.differs(plan) - {"folder", "logging"}:
            run = replace(run, how_to_continue="")  # a branch, which keeps the run itself
        else:
            self.runs.remove(run)
        if run.differs(plan) & OF_RESULT:
            run.changed_at += (seen.steps[0],)
        run.pure &= not run.plan.differs(plan) & (OF_RESULT - {"steps"})
        run.plan, run.step, run.weights = plan, step, seen.last_weights
        run.unseen, run.how_to_continue = frozenset(), ""
        self.runs.append(run)
        return run


def same_command(first, second):
    return first.differs(second) <= DRIFT | {"label"}


# ---- the releases


def has_older_records(release):
    """False from 0.6.0 on: the sequences without a release store what those releases did."""
    stored = release.glob("attach/run/checkpoints/trainers.json*")
    return not any(
        "resolves_calls" in json.loads(one.read_bytes())[0]["identity"] for one in stored
    )


@contextmanager
def as_released(release):
    """Store records with the fields that this release's stored run has, and with its digests."""
    stored = next(RELEASES.glob(f"{release}/attach/run/checkpoints/trainers.json*"), None)

    def of_release(record):
        fields = msgspec.to_builtins(record, builtin_types=[bytes])
        identity = {k: one for k, one in fields["identity"].items() if k in known["identity"]}
        if not identity["trainer"]:  # a Session had neither
            identity |= {
                "output": "",
                "output_from_run": "",
                "seed": "",
                "limits": identity["limits"][:2],
            }
        return {k: one for k, one in fields.items() if k in known} | {"identity": identity}

    def released(function):
        return lambda *arguments, **named: function(*arguments, **named | {"released": True})

    with ExitStack() as stack:
        stack.enter_context(patch.object(observer, "write_trainers"))
        if stored is None:
            stack.enter_context(patch.object(ownership.Experiment, "state", lambda *_: b""))
        else:
            known = json.loads(stored.read_bytes())[0]
            encode = patch.object(
                records,
                "encode",
                lambda found: msgspec.msgpack.encode(list(map(of_release, found))),
            )
            stack.enter_context(encode)
            for name in ("describe_set_up", "LoopValues"):
                stack.enter_context(
                    patch.object(comparison, name, released(getattr(comparison, name)))
                )
        yield unseen_by(known if stored else None)


def unseen_by(known):
    if known is None:
        return frozenset(EDITS) - {"lr"}  # and a limit below its step
    unseen = {"label", "seed", "library"}
    return frozenset(
        unseen if "configuration" in known["identity"] else unseen | {"gain", "loss", "code"}
    )


# ---- the sequences


def edited(plan, earlier, rng):
    if earlier and rng.random() < 0.2:
        return rng.choice(earlier)
    names = rng.sample([*sorted(EDITS), "steps", "steps"], rng.choice((0, 0, 1, 1, 1, 2, 3)))
    return replace(
        plan,
        **{
            name: rng.choice([v for v in EDITS[name] if v != getattr(plan, name)]) for name in names
        },
    )


def run_sequence(seed):
    rng, reference = random.Random(seed), Reference()
    releases = [None, *sorted(one.name for one in RELEASES.iterdir() if has_older_records(one))]
    loop = (SESSION, TRAINER)[seed % 2]
    release = releases[seed // 2 % len(releases)] if seed % 3 else None
    plan, plans, flag = Plan(folder=rng.choice(EDITS["folder"])), [], "auto"

    def step(number, stop_after):
        by_hand = rng.random() < 0.3
        print(f"launch {number}: {flag}, {plan}, {stop_after=}, {by_hand=}")
        seen = run_launch(plan, loop, number, flag, stop_after, by_hand)
        print(f"  steps {seen.steps}\n  {seen.refusal or seen.shown}")
        reference.check(plan, flag, seen, by_hand)
        plans.append(plan)
        return seen

    if release is not None:
        with as_released(release) as unseen:
            step(0, rng.choice((3, None)))
        reference.runs[0].unseen = unseen | ({"folder"} if loop is SESSION else set())
    refused = False
    for number in range(1, LAUNCHES + 1):
        if refused and rng.random() < 0.7:
            flag = rng.choice(("new", "continue"))
        else:
            plan = edited(plan, plans, rng)
            # A flag tends to stay in the job script.
            flag = (
                flag
                if rng.random() < 0.5
                else rng.choice(("auto", "auto", "auto", "new", "continue"))
            )
        refused = bool(step(number, rng.choice((1, 3, None))).refusal)
    for number, run in enumerate([one for one in reference.runs if one.how_to_continue], 20):
        plan, flag, first = run.plan, run.how_to_continue, run.step
        assert step(number, None).steps == list(range(first, plan.steps))
        reference.counts["continued later"] += 1
    return reference.counts


def test_each_launch_has_the_plain_result_or_is_refused_or_continues_for_a_reason(
    tmp_path, monkeypatch
):
    counts = Counter()
    for seed in SEEDS:
        print(f"\n==== seed {seed}")
        (tmp_path / str(seed)).mkdir()
        monkeypatch.chdir(tmp_path / str(seed))
        counts += run_sequence(seed)
    print(counts)
    kinds = "plain", "refused", "--continue", "result", "edit", "limit", "drift", "left behind"
    assert all(counts[kind] >= 3 for kind in (*kinds, "continued later", "history")), counts


def test_a_loop_may_read_its_limit_under_any_name(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    loop = "n = args.steps\n" + SESSION.replace("    train_step(", "    step < n and train_step(")
    run_launch(Plan(folder="job-{job}"), loop, 0, "auto")
    seen = run_launch(Plan(folder="job-{job}", steps=12), loop, 1, "auto")
    assert seen.steps == list(range(8, 12))
    assert "differ: --steps=8 -> --steps=12; the output folder has a new job" in seen.shown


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
    sets_rate = "    optimizer.param_groups[0]['lr'] = args.lr\n    before_step("
    loop = SESSION.replace("    before_step(", sets_rate)
    run_launch(Plan(), loop, 0, "auto", stop_after=3)
    seen = run_launch(Plan(lr=0.03), loop, 1, "auto")
    assert (seen.steps[0], seen.rates) == (3, {0.03})
    assert "saved values" not in seen.shown


SAVES_IN_LOOP = SESSION.replace(
    "    if is_last(step):",
    "    os.makedirs(args.output_dir, exist_ok=True)\n"
    "    torch.save(model.state_dict(), args.output_dir + '/model.pt')\n"
    "    if is_last(step):",
).replace("session = ", "import os\nsession = ")


@pytest.mark.parametrize("loop", [SESSION, SAVES_IN_LOOP], ids=["after", "in the loop"])
def test_a_result_is_restored_only_with_the_weights_that_the_loop_has_saved(
    loop, tmp_path, monkeypatch
):
    def trains(plan):
        seen = run_launch(plan, loop, 0, "auto")
        assert seen.last_weights == plain_result(replace(plan, folder="a"))
        if loop is SAVES_IN_LOOP:
            saved = torch.load(f"out/{plan.folder}/model.pt", weights_only=True)
            assert saved["weight"].flatten().tolist() == list(seen.last_weights[:3])
        return bool(seen.steps)

    monkeypatch.chdir(tmp_path)
    first, again = Plan(), loop is SAVES_IN_LOOP
    plans = first, first, Plan(lr=0.03), first, first, Plan(folder="b")
    assert list(map(trains, plans)) == [True, False, True, again, False, again]

"""Single launches against saved records, as the rules see them.  No Session is created."""

import time
from argparse import Namespace
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from ftrain.comms.environment import RankEnvironment, TypedCommand
from ftrain.runtime.extensions.experiment import messages
from ftrain.runtime.extensions.experiment.changes import changes_of, is_generated_seed
from ftrain.runtime.extensions.experiment.differences import (
    LOAD_FOLDER,
    LOAD_OPTION,
    START_STEP,
    START_WEIGHTS,
    Difference,
)
from ftrain.runtime.extensions.experiment.facts import (
    Facts,
    Folder,
    Origin,
    OtherWeights,
    Situation,
)
from ftrain.runtime.extensions.experiment.inputs import OtherInputs
from ftrain.runtime.extensions.experiment.new_runs import (
    RunEnd,
    open_token,
    record_end,
    write_end,
)
from ftrain.runtime.extensions.experiment.place import add_outputs, folder_change
from ftrain.runtime.extensions.experiment.program import TrainerCall
from ftrain.runtime.extensions.experiment.records import (
    Identity,
    OwnCheckpoint,
    Record,
    write_trainers,
)
from ftrain.runtime.extensions.experiment.rules import OTHER, OWN, REFUSED, RULES, decide, nearest
from ftrain.runtime.extensions.experiment.wording import what_differs

SETTINGS = {
    "optimizer.lr": "0.1",
    "scheduler.T_max": "10",
    "scheduler.gamma": "0.5",
    "adapter.lora_alpha": "8",
    "ParallelLinearAdapter.alpha": "8",
    START_WEIGHTS: "/base/a",
    START_STEP: "4",
    LOAD_FOLDER: "None",
    LOAD_OPTION + "load_optim": "None",
    LOAD_OPTION + "finetune": "True",
}
SAVED = Identity(
    trainer="Trainer",
    output="/work/out-4101",
    output_from_run="../out-4101",
    directory="/work",
    limits=[10.0],
    seed="0",
    settings={"max_grad_norm": "1.0"},
    configuration=SETTINGS,
    libraries={"transformers": "5.1"},
    data={"samples": 8, "digest": "a"},
    content="a",
    world_size=2,
)
LOADED, UNKNOWN, RANDOM = (
    OtherWeights(("w",), origin) for origin in (Origin.LOADED, Origin.UNKNOWN, Origin.RANDOM)
)


def folder(name):
    return {"output": f"/work/{name}", "output_from_run": f"../{name}"}


def setting(**values):
    return {"set": {name.replace("__", "."): one for name, one in values.items()}}


def facts_of(edits, *, saved=SAVED, number=1, ended=False, record=(), **situation):
    """``edits``: fields of the Identity, ``set`` for its settings, and some of the Changes."""
    fields, settings = {}, dict(SETTINGS)
    for edit in edits:
        settings |= edit.get("set", {})
        fields |= {name: value for name, value in edit.items() if name != "set"}

    def taken(*names):
        return {name: fields.pop(name) for name in names if name in fields}

    inputs = OtherInputs(**taken("arguments", "edits", "own_paths"))
    others = taken("frozen", "trainable", "gone", "overwrites")
    configuration = {name: text for name, text in settings.items() if text is not None}
    now = msgspec.structs.replace(SAVED, configuration=configuration, **fields)
    stored = Record(identity=saved, number=number, ended=ended, **dict(record))
    known = Situation(job_ids=("4102",), **situation)
    changes = changes_of(stored, now, known, inputs, lambda n: n.startswith(("sched", "optim")))
    return Facts(stored, now, replace(changes, **others), known)


def verdict(facts):
    return OTHER if nearest([facts]) is None else decide(facts).verdict


TYPED = {"arguments": (Difference("--log_every", "1", "2"),)}
CODE = {"edits": (Difference("the source file net.py", "#", "#"),)}
FILE = {"edits": (Difference("the file a.yaml", "#", "#"),)}
OWN_PATH = {"own_paths": (Difference("--init", "#", None),)}
RATE = setting(optimizer__lr="0.2")
CLIPPING = {"settings": {"max_grad_norm": "2.0"}}  # as from a sweep's server
ALPHA = setting(adapter__lora_alpha="16")
UPGRADE = {"libraries": {"transformers": "5.2"}, **setting(new_field="False")}
HIGHER = {"limits": [20.0], **setting(scheduler__T_max="20")}
LOWER = {"limits": [5.0], **setting(scheduler__T_max="5")}
DATA = {"data": {"samples": 8, "digest": "b"}, "content": "b"}
ROW = {"content": "b"}
ELSEWHERE, NEW_JOB = folder("other"), folder("out-4102")
OVERWRITES = {"overwrites": True}
RESTART = {"restart": True}
CTRL_C = {"end": RunEnd.BY_HAND}
BEGUN = {"run": "new", "is_begun": True}
CONTINUE_NEWEST = {"run": "continue", "is_newest": True}  # else a later trainer may get the edit
NO_OPTIMIZER = {"set": {LOAD_OPTION + "load_optim": "False"}}
OTHER_LOAD = {"set": {LOAD_FOLDER: "/work/earlier"}}

CASES = [
    # The same inputs.
    ([], {}, OWN, OWN),
    ([], CTRL_C, OWN, OWN),
    ([NEW_JOB, UPGRADE], CTRL_C, OWN, OWN),
    ([HIGHER], CTRL_C, OWN, OWN),  # as in a function that is called again
    ([RATE, {"world_size": 4}], CTRL_C, OWN, OWN),
    ([{"seed": "1798916400", "trainable": UNKNOWN}], CTRL_C, OWN, OWN),
    ([{"frozen": UNKNOWN}], CTRL_C, OWN, OTHER),
    ([{"frozen": UNKNOWN}], {"seeded": False}, OWN, OWN),
    ([{"frozen": RANDOM}], CTRL_C, OWN, OWN),
    ([OWN_PATH], CTRL_C, OWN, OTHER),  # a chain's next job, or training from the result
    # Another folder.
    ([ELSEWHERE], {}, OTHER, OTHER),
    ([ELSEWHERE, TYPED, HIGHER], {}, OTHER, OTHER),
    ([ELSEWHERE, ALPHA], {}, OTHER, OTHER),
    ([ELSEWHERE, RATE, HIGHER], {"overrides": True}, OTHER, OTHER),
    ([HIGHER, {"gone": "its output is gone"}], {}, OTHER, OTHER),
    # The same arguments.
    ([CODE], {}, OWN, OTHER),
    ([NEW_JOB, CODE, UPGRADE], {"end": RunEnd.NOT_YET}, OWN, OTHER),
    ([FILE, ROW], {"end": RunEnd.FAILED}, OWN, REFUSED),
    ([FILE, ROW], {"has_stage": True}, OWN, REFUSED),
    ([CODE], {"script_goes_on": True}, OWN, OWN),  # a requeued program's earlier stage
    ([CLIPPING], {}, OWN, OTHER),
    ([{"trainable": LOADED}], {}, OWN, OTHER),
    ([FILE, LOWER], {"steps_left": 2}, OWN, OTHER),
    # Any other difference.
    ([TYPED], {}, REFUSED, OTHER),
    ([TYPED, NEW_JOB], {}, REFUSED, OTHER),
    ([TYPED, HIGHER], {}, REFUSED, OTHER),
    ([TYPED, OVERWRITES], {}, REFUSED, REFUSED),
    ([CODE, OVERWRITES], {}, OWN, REFUSED),
    *(([one], CTRL_C, REFUSED, OTHER) for one in (CODE, FILE, DATA, ROW, CLIPPING, LOWER)),
    ([{"trainable": LOADED}], CTRL_C, REFUSED, OTHER),
    ([{"trainer": "SFTTrainer"}], CTRL_C, REFUSED, OTHER),
    ([{"trainable": UNKNOWN}], {"retrained": True}, OTHER, OTHER),
    # Nobody is asked.
    ([TYPED, RATE], {"joining": True}, OWN, OWN),
    ([RATE], RESTART, OWN, OTHER),  # a file was edited while the job ran
    ([{"seed": "1", "trainable": UNKNOWN}], RESTART, OWN, OWN),
    ([TYPED, {"limits": [0.0]}], {"steps_left": -2}, OWN, OWN),  # it only exports
    # A launch trains with the user's values, or not at all.
    ([RATE], {}, REFUSED, OTHER),
    ([RATE], {"overrides": True}, OWN, OTHER),
    ([FILE, RATE, HIGHER], {}, REFUSED, OTHER),
    ([FILE, HIGHER, setting(scheduler__gamma="0.9")], {}, REFUSED, OTHER),
    ([{"seed": "1"}], {}, REFUSED, OTHER),
    ([LOWER], {"steps_left": -2}, REFUSED, OTHER),
    ([ALPHA], {}, REFUSED, OTHER),
    ([setting(ParallelLinearAdapter__alpha="16")], {}, REFUSED, OTHER),
    ([{"frozen": LOADED}], {}, REFUSED, OTHER),
    ([{"frozen": LOADED}], RESTART, REFUSED, OTHER),
    # What a trainer is told to load.
    ([{"set": {START_WEIGHTS: "/base/b"}}], {}, OWN, OTHER),
    ([{"set": {START_WEIGHTS: "/base/b"}}], {"own_checkpoint": OwnCheckpoint()}, OTHER, OTHER),
    ([TYPED, {"set": {START_STEP: "8"}}], {}, REFUSED, OTHER),
    ([{"set": {START_STEP: "None", START_WEIGHTS: "None"}}], {}, OWN, OWN),
    ([{"set": {START_STEP: None, START_WEIGHTS: None}}], {}, OWN, OWN),
    ([TYPED, NO_OPTIMIZER], {}, REFUSED, OTHER),
    ([TYPED, NO_OPTIMIZER], CONTINUE_NEWEST, REFUSED, REFUSED),
    ([CODE, NO_OPTIMIZER], CONTINUE_NEWEST, OTHER, OTHER),  # an edited recipe
    ([TYPED, NO_OPTIMIZER], {"run": "new"}, OTHER, OTHER),
    ([TYPED, NO_OPTIMIZER], {"run": "1", "overrides": True}, OWN, OWN),
    ([NO_OPTIMIZER], RESTART, OWN, OWN),
    ([{"set": {LOAD_OPTION + "finetune": "None"}}], {}, OWN, OWN),  # it was for the first launch
    ([{"set": {LOAD_OPTION + "load_rng": "False"}}], {}, OWN, OWN),  # a release had no record of it
    ([TYPED, OTHER_LOAD], {}, REFUSED, OTHER),
    ([OWN_PATH, OTHER_LOAD, NEW_JOB], {"loads_output": True}, OWN, OTHER),
    # The flags.
    ([], {"run": "new"}, OTHER, OTHER),
    ([NEW_JOB, CODE], BEGUN, OWN, OTHER),
    ([CODE], {**BEGUN, "end": RunEnd.FAILED}, OTHER, OTHER),  # the edit is probably the fix
    ([FILE], BEGUN, OTHER, OTHER),
    ([CLIPPING], BEGUN, OTHER, OTHER),
    ([], {"run": "new", **RESTART}, OWN, OWN),
    ([TYPED, ELSEWHERE, RATE, LOWER, DATA], {"run": "continue", **CTRL_C}, OWN, OWN),
    ([ALPHA], {"run": "continue"}, REFUSED, REFUSED),
    ([{"frozen": LOADED}, HIGHER], {"run": "continue"}, REFUSED, REFUSED),
    ([RATE], CONTINUE_NEWEST, OWN, REFUSED),
    ([ROW], CONTINUE_NEWEST, OWN, REFUSED),
    ([RATE, LOWER], {**CONTINUE_NEWEST, "steps_left": -2}, REFUSED, REFUSED),
    ([LOWER], {**CONTINUE_NEWEST, "steps_left": -2}, OWN, OWN),
    ([TYPED, RATE, HIGHER], CONTINUE_NEWEST, OWN, OWN),
    ([CODE, UPGRADE], CONTINUE_NEWEST, OWN, OWN),
    ([RATE, {"limits": [0.0]}], CONTINUE_NEWEST, OWN, OWN),  # it only exports
    ([TYPED], {"run": "1"}, OWN, REFUSED),
    ([ELSEWHERE, CLIPPING], {"run": "1"}, REFUSED, REFUSED),
    ([ELSEWHERE, CLIPPING], {"run": "1", "overrides": True}, OWN, OWN),
]


@pytest.mark.parametrize(("edits", "situation", "unfinished", "finished"), CASES)
def test_verdicts(edits, situation, unfinished, finished):
    found = [verdict(facts_of(edits, ended=ended, **situation)) for ended in (False, True)]
    assert found == [unfinished, finished]


def test_the_cases_take_every_cell_of_the_table():
    taken = set()
    for edits, situation, *_ in CASES:
        for facts in (facts_of(edits, ended=ended, **situation) for ended in (False, True)):
            row = next(one for one in RULES if one.applies(facts) and one.cells[1 + facts.finished])
            taken.add((row.cells[0], facts.finished))
    rows = (one.cells for one in RULES)
    assert taken == {(row[0], ended) for row in rows for ended in (False, True) if row[1 + ended]}


FOLD = msgspec.structs.replace(SAVED, loop={"i": "1", "fold": "1"}, position=1)
SAME_FOLD = {"loop": FOLD.loop, "position": 1}


@pytest.mark.parametrize(
    ("edits", "situation", "unfinished", "finished"),
    [
        ([{"loop": FOLD.loop}], RESTART, OWN, OWN),  # the program has skipped a trainer
        ([SAME_FOLD, {"loop": {"i": "2", "fold": "2"}}], RESTART, OTHER, OTHER),
        ([SAME_FOLD, {"loop": {"i": "0", "fold": "1"}}], RESTART, OWN, OTHER),
        ([SAME_FOLD, {"loop": {"i": "2", "fold": "2"}}], {"seeded": False}, OWN, OTHER),
        ([SAME_FOLD, {"loop": {"i": "2", "fold": "2"}}], {"run": "continue"}, OTHER, OTHER),
        ([SAME_FOLD, DATA], RESTART, OWN, OTHER),
        ([DATA], {}, OTHER, OTHER),
        ([CLIPPING], RESTART, OTHER, OTHER),
    ],
)
def test_a_programs_other_trainers_keep_their_state(edits, situation, unfinished, finished):
    found = (facts_of(edits, saved=FOLD, ended=ended, **situation) for ended in (False, True))
    assert list(map(verdict, found)) == [unfinished, finished]


def test_the_launch_is_compared_with_the_run_with_its_inputs_or_its_folder_or_the_newest():
    def chosen(edits, **situation):
        saved = [facts_of(one).now for one in ([], [RATE], [ELSEWHERE], [folder("last"), CLIPPING])]
        found = [
            facts_of(edits, saved=one, number=n, **situation) for n, one in enumerate(saved, 1)
        ]
        return nearest(found).record.number

    assert [chosen(one) for one in ([], [RATE], [TYPED], [ELSEWHERE, RATE])] == [1, 2, 2, 3]
    assert chosen([folder("fresh")]) == 4
    assert (chosen([], run="continue"), chosen([], run="3")) == (4, 3)


@pytest.mark.parametrize("recorded", [30, 0])  # earlier versions have only the epochs
def test_a_limit_in_steps_is_compared_with_one_in_epochs(recorded):
    def verdicts(steps):
        edit = {"limits": [steps, None], "total_steps": steps}
        stopped = facts_of([edit], saved=in_epochs, steps_left=steps - 12)
        finished = facts_of([edit], saved=in_epochs, ended=True, steps_left=steps - 30)
        return verdict(stopped), verdict(finished)

    in_epochs = msgspec.structs.replace(SAVED, limits=[None, 3.0], total_steps=recorded)
    assert (verdicts(5), verdicts(40)) == ((REFUSED, OTHER), (OWN, OWN))


def test_a_rate_that_an_earlier_version_has_overruled_is_no_new_value():
    edited = facts_of([RATE]).now
    overruled = {"in_effect": {"optimizer.lr": "0.1"}}.items()
    for edits in ([RATE], []):
        found = (
            facts_of(edits, saved=edited, ended=one, record=overruled) for one in (False, True)
        )
        assert list(map(verdict, found)) == [OWN, OWN]


def test_a_line_names_three_differences_and_a_schedule_that_has_run():
    facts = facts_of([CODE, CLIPPING, HIGHER, UPGRADE, RATE])
    assert what_differs(facts) == (
        "optimizer.lr is 0.2, and was 0.1; max_grad_norm is 2.0, and was 1.0; the limit is 20, and "
        "was 10; and 2 more"
    )
    line = messages.continues(RankEnvironment(), facts_of([HIGHER]), 10, "the checkpoint")
    assert "The first 10 steps have followed the schedule for the old limit" in line
    assert "launch.run=new" in line
    constant = facts_of([{"limits": [20.0]}])
    assert "schedule" not in messages.continues(RankEnvironment(), constant, 10, "the checkpoint")


@pytest.mark.parametrize(
    ("before", "after", "change"),
    [
        ("/runs/2026-01-31/23-59-01", "/runs/2026-02-01/00-00-09", Folder.TIME),
        ("/runs/v0-20260131-235901", "/runs/v1-20260201-000009", Folder.TIME),
        ("/runs/Jan31_23-59-01_host", "/runs/Feb01_00-00-09_host", Folder.TIME),
        ("/runs/1769903941.25", "/runs/1769903949.5", Folder.TIME),
        ("/runs/20260131/fold1", "/runs/20260131/fold2", Folder.OTHER),
        ("/runs/20260131_235901_1", "/runs/20260131_235901_2", Folder.OTHER),
        ("/runs/p0.1727803635215", "/runs/p0.1727803635216", Folder.OTHER),
        ("/runs/seed2025", "/runs/seed2026", Folder.OTHER),
        ("/runs/2026-01-31/job99", "/runs/2026-02-01/job4102", Folder.JOB),
        ("/runs/99/a", "/runs/4102/b", Folder.OTHER),
        ("/moved/away/out", "/tmp/out", Folder.SAME),
        ("/tmp/out", "/runs/out", Folder.OTHER),
    ],
)
def test_output_folders(before, after, change):
    saved, now = (Identity(trainer="T", output=one, output_from_run=one) for one in (before, after))
    assert folder_change(saved, now, ["4102"])[0] is change


def test_a_sessions_folder_is_a_value_with_a_name_of_the_manual(tmp_path, monkeypatch):
    def outputs(settings):
        call = TrainerCall()
        add_outputs(call)
        paths = filter(None, (call.output, *call.other_outputs.values()))
        return list(dict.fromkeys(Path(one).name for one in paths))

    class Lazy:
        @property
        def out_dir(self):
            raise AssertionError("the script's code was run")

    omegaconf = pytest.importorskip("omegaconf")
    monkeypatch.chdir(tmp_path)
    config = omegaconf.OmegaConf.create({"paths": {"root": "a", "output_dir": "${.root}b"}})
    found = outputs(config)
    del config  # the variables of this function count too
    assert found == ["ab"]
    first = outputs(Namespace(out_file="model.pt", OUTDIR=Path("c")))
    second = outputs({"layout_dir": "a", "log_dir": "b", "out_dir": None, "lazy": Lazy()})
    assert (first, second) == (["c", "model.pt"], [])


def test_seeds_from_the_clock_or_the_job_are_told_from_typed_ones():
    now_s = int(time.time()) // 10**6 * 10**6 + 654321
    situation = Situation(
        job_ids=("4102",), arguments=("--seed", "12345678"), set_up_s=range(now_s - 9, now_s + 1)
    )
    generated = now_s, now_s % 10**4, now_s % 10**5, 2**31 - 9, 4102
    assert all(is_generated_seed(str(one), situation) for one in generated)
    assert not any(is_generated_seed(str(one), situation) for one in (0, 42, 1337, 12345678))


def test_new_goes_on_until_the_script_has_ended_or_the_user_stops_it(tmp_path):
    def token(*, ended, command=("a",)):
        record = Record(identity=SAVED, ended=ended, token="t", begun_by=("a",), launch="1")
        write_trainers(tmp_path, [record])
        return open_token([record], command, tmp_path)

    assert [token(ended=False), token(ended=True), token(ended=False, command="b")] == ["t", "", ""]
    write_end(tmp_path, "t", RunEnd.NOT_YET)
    assert token(ended=True) == "t"  # its evaluation has failed
    write_end(tmp_path, "t", RunEnd.SCRIPT_ENDED)
    assert [token(ended=False), token(ended=True)] == ["t", ""]  # the first has only paused
    record_end(tmp_path, "2", ["b"], RunEnd.BY_HAND)
    assert token(ended=False) == "t"
    record_end(tmp_path, "2", ["a"], RunEnd.BY_HAND)
    assert token(ended=False) == ""


def test_a_printed_command_is_the_typed_one_without_secrets_and_with_one_choice():
    from ftrain.launch.supervisor.options import parse_launch

    tokens = ["--new", "--nproc-per-node", "2", "a b.py", "--hf_token", "x", "--new", "$(y)"]
    typed = parse_launch(tokens).typed
    assert typed.with_options("--continue") == (
        "ftrain launch --continue --nproc-per-node 2 'a b.py' --hf_token ... --new '$(y)'"
    )
    assert TypedCommand().with_options("--new") == ""

"""No string of the user's is stored where others can read it, and the owner still sees it."""

import json
import os
import shlex
import shutil
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest
from in_process_launch import Stopped, launch
from stored_texts import MARK, leaks

from ftrain.comms.environment import TypedCommand
from ftrain.comms.files import withheld
from ftrain.comms.files.withheld import reveal, save_texts, withhold, withhold_path
from ftrain.comms.protocol.messages import RestoreLevel, RestorePlan
from ftrain.launch.cli.checkpoints import checkpoints
from ftrain.launch.common.records.catalog import portable
from ftrain.launch.common.run_files.earlier_run import close_earlier_leaks
from ftrain.launch.common.validation.arguments import logged_command
from ftrain.runtime.extensions.experiment import records
from ftrain.runtime.extensions.experiment.differences import Circumstances, differences
from ftrain.runtime.extensions.experiment.settings import text_of
from ftrain.runtime.extensions.trackers import wandb_runs
from ftrain.runtime.extensions.trackers.history import History
from ftrain.runtime.script.arguments import withhold_values

SCRIPT = """
import argparse, os, torch, ftrain

parser = argparse.ArgumentParser()
for name in ("--db", "--output_dir", "--data_path"):
    parser.add_argument(name)
args = parser.parse_args()

class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(3, 1)
        self.login, self.db, self.data_path = os.environ["LOGIN"], args.db, args.data_path

torch.manual_seed(0)
model = Net()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with ftrain.Session(model=model, optimizer=optimizer, total_steps=6) as session:
    for _ in session.steps():
        next(allowed_steps)
        model(torch.ones(len(os.environ["LOGIN"]), 3)).sum().backward()
        optimizer.step()
        session.save()
"""


def forget():
    """As in a new process."""
    for known in (withheld._texts, withheld._unsaved, withheld._read):
        known.clear()


@pytest.fixture(autouse=True)
def as_a_user(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("LOGIN", "/MADEUPa/MADEUPb")
    before = os.umask(0o022)
    forget()
    yield
    os.umask(before)


@pytest.mark.parametrize(
    "arguments",
    [
        "MADEUP",
        "--db MADEUP --x=MADEUP y.z=MADEUP -k MADEUP",
        "--db 'Server=db;Pw0rd=MADEUP x'",
        "--db MADEUP=x",
        "--db aMADEUP=2",
        "--db -MADEUP",
        "-kMADEUP -n4 -pMADEUP=x --db x -kMADEUP",
        "--fast -kMADEUP",
        "--db MADEUP= MADEUP== -- MADEUP=",
        "--db /MADEUP/x",
        "'it'\"'\"'s MADEUP'",
    ],
)
def test_a_stored_command_has_no_value_and_the_terminal_has_all(arguments):
    words = ["train.py", *shlex.split(arguments)]
    stored = withhold_values(shlex.join(words))
    assert MARK not in stored + logged_command(words)
    assert shlex.split(reveal(stored)) == words
    assert withhold_values(stored) == stored


def test_a_stored_command_keeps_names_numbers_and_in_the_log_existing_paths():
    Path("a.yaml").touch()
    line = "-m tool a.yaml model.depth=12 +ema=true --lr 3e-4 -n -1 --fast"
    assert logged_command(line.split()[1:], module=True) == line
    assert withhold_values(line) == line.replace("a.yaml", withhold("a.yaml"))
    assert MARK not in withhold_values("train.py 'cut off in MADEUP")


def test_only_the_owner_gets_the_texts_back(tmp_path):
    marker = withhold("MADEUP")
    save_texts(tmp_path)
    forget()
    assert not leaks(tmp_path)
    assert reveal(marker) == marker
    assert reveal(f"is {marker}.", tmp_path) == "is MADEUP."


def described(value):
    return {"setting": records.withheld_setting(text_of(value))}


@pytest.mark.parametrize("value", ["MADEUP", "it's MADEUP", "/MADEUP/x", ["MADEUP", 1]])
def test_a_description_has_no_string_but_notices_another(value):
    other = json.loads(json.dumps(value).replace(MARK, "other").replace("/x", "/y"))
    assert MARK not in str(described(value))
    assert not differences(described(value), described(value), Circumstances())
    (change,) = differences(described(value), described(other), Circumstances())
    assert MARK not in str(change)
    assert MARK in reveal(str(change))


def test_a_path_stays_the_same_when_it_is_created_or_moved_with_the_project(tmp_path):
    before = described(f"{tmp_path}/a/cache")
    forget()
    (tmp_path / "a" / "cache").mkdir(parents=True)
    assert withhold_path(f"{tmp_path}/a/cache") == f"{tmp_path}/a/cache"
    assert not differences(before, described(f"{tmp_path}/a/cache"), Circumstances())
    moved = Circumstances(directories=(f"{tmp_path}/a", f"{tmp_path}/b"))
    assert not differences(before, described(f"{tmp_path}/b/cache"), moved)
    assert differences(before, described(f"{tmp_path}/b/other"), moved)


def test_a_record_of_an_earlier_release_loses_its_strings_and_matches_the_same_values():
    texts = {"setting": "'MADEUP'", "key": "/MADEUP/x", "names": "['MADEUP']"}
    identity = records.Identity(
        configuration=texts, loop={"key": "MADEUP"}, output="s3://a:MADEUP@b/c"
    )
    old = records.Record(
        identity=identity,
        command=TypedCommand("a=MADEUP", "train.py MADEUP", (), "ftrain launch train.py MADEUP"),
        changes=(records.PastChange(step=1, kinds=("other settings",), details="a -> MADEUP"),),
    )
    (new,) = records.decode(records.encode([old]))
    assert MARK.encode() not in records.encode([new])
    now = {"setting": "MADEUP", "key": "/MADEUP/x", "names": ["MADEUP"]}
    assert new.identity.configuration == {k: described(one)["setting"] for k, one in now.items()}


def test_wandb_s_configuration_is_private_and_travels_without_strings(tmp_path):
    config = {"lr": 0.1, "db": "MADEUP", "more": [{"a": "MADEUP"}], "password": 1234}
    run = ModuleType("run")
    run.id, run.name, run.config = "id", "name", SimpleNamespace(as_dict=lambda: config)
    history = History(tmp_path / "trackers" / "seed", 0, RestorePlan(RestoreLevel.FRESH))
    wandb_runs._remember_config(history, lambda: run)
    assert json.loads(history.recall("config id"))["config"] == config
    history.close()
    assert not leaks(tmp_path)
    (path,) = tmp_path.rglob("*.id")
    travelling = portable(f"run/{path.relative_to(tmp_path)}", path.read_bytes())
    assert json.loads(travelling)["config"] == {"lr": 0.1}

    path.chmod(0o644)  # as an earlier release has left it
    assert leaks(tmp_path)
    close_earlier_leaks(tmp_path)
    assert not leaks(tmp_path)


@pytest.mark.slow
def test_a_run_stores_no_secret_and_continues_without_the_private_texts(tmp_path, capsys):
    def allow_two_steps():
        yield from range(2)
        raise Stopped

    def run(db, flag="auto"):
        script = tmp_path / "train.py"
        script.write_text(SCRIPT)
        output = "--output_dir=s3://me:MADEUPc@bucket/out?signature=MADEUPd"
        arguments = [db, output, "--data_path=MADEUPe"]
        found = launch(script, arguments, flag, allowed_steps=allow_two_steps())
        assert MARK not in found.logged + str(found.choices)
        return found

    run("--db=MADEUPf")
    shutil.rmtree("run" / withheld.FOLDER)  # as on a new machine
    forget()
    (choice,) = run("--db=MADEUPf").choices
    assert (choice.outcome, choice.history) == ("continued", "")
    assert "--db=MADEUPf -> --db=MADEUPg" in run("--db=MADEUPg").refusal
    assert "--db=MADEUPf -> --db=MADEUPg" in run("--db=MADEUPg", "continue").shown
    assert not leaks(tmp_path / "run")
    assert not leaks(tmp_path / "run" / "checkpoints", any_mode=True)

    forget()
    assert checkpoints(["export", "--to=torch", "run", "out.pt"]) == 0
    assert "(--db=MADEUPf -> --db=MADEUPg)" in capsys.readouterr().out

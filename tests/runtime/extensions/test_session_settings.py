"""What a Session without the launcher does with other arguments, code and settings."""

import linecache
import os
import sys
from pathlib import Path

import pytest

import ftrain
from ftrain.runtime.extensions.experiment import comparison, sources
from ftrain.runtime.extensions.experiment.reads import READS
from ftrain.runtime.session import forget_session
from ftrain.runtime.state.loading.resume_notes import NOTES, Severity

pytestmark = pytest.mark.slow

SCRIPT = """
import argparse, os, torch, ftrain
from torch import nn

parser = argparse.ArgumentParser()
for name, default in dict(lr=0.1, dropout=0.0, steps=6, seed=0, skip=0, log_every=1).items():
    parser.add_argument(f"--{name}", type=type(default), default=default)
parser.set_defaults(**from_server)
args = parser.parse_args()

torch.manual_seed(0)
model = nn.Sequential(nn.Dropout(args.dropout), nn.Linear(4, 3))
optimizer = torch.optim.AdamW(model.parameters(), args.lr)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.9**step)
loader = torch.utils.data.DataLoader(torch.arange(96.0).view(24, 4).sin(), 4, True)
session = ftrain.Session(
    model=model, optimizer=optimizer, scheduler=scheduler, data=loader, total_steps=args.steps,
    seed=args.seed, config=config,
)
trained = []
for step, x in () if args.skip else session.steps():
    loss = nn.functional.cross_entropy(model(x), (x[:, 0] > 0).long())
    (loss * float(os.environ.get("BOOST", 1)) * 1.5).backward()
    optimizer.step()
    scheduler.step()
    optimizer.zero_grad()
    trained.append(step)
session.close()
result = model[1].weight.sum().item()
"""
CONTINUE = ["launch.run=continue"]


@pytest.fixture
def launch(tmp_path, monkeypatch):
    def run(*arguments, edit=("", ""), run_dir="run", config=(), from_server=(), **variables):
        forget_session()
        READS.forget()
        path = tmp_path / "train.py"
        path.write_text(SCRIPT.replace(*edit))
        linecache.clearcache()
        found = {"__name__": "__main__", "__file__": str(path), "from_server": dict(from_server)}
        found["config"] = [f"launch.run_dir={tmp_path / run_dir}", *config]
        with monkeypatch.context() as patch:
            patch.setattr(sys, "argv", ["train.py", *arguments])
            for name, value in variables.items():
                patch.setenv(name, str(value))
            exec(compile(path.read_text(), path, "exec"), found)
        return found["trained"], found["result"]

    monkeypatch.chdir(tmp_path)
    # The tests' own sources name the same files and variables as the script does.
    monkeypatch.setattr(sources, "is_own_file", lambda path: path.startswith(str(tmp_path)))
    yield run
    forget_session()
    READS.forget()


EDITS = {
    "--dropout is 0.5, and was not set": {"arguments": ["--dropout=0.5"]},
    "the variable BOOST is 1e-09, and was not set": {"BOOST": 1e-9},
    "the source file train.py has changed": {"edit": ("* 1.5", "* 1e-9")},
    # These reach the script from where ftrain does not look.
    "optimizer.lr is 0.2, and was 0.1": {"from_server": {"lr": 0.2}},
    "Session.seed is 1, and was 0": {"from_server": {"seed": 1}},
    "total_steps is 3, and was 6": {"from_server": {"steps": 3}},
}


@pytest.mark.parametrize("text", EDITS)
def test_an_edit_that_changes_the_weights_is_refused_and_named(launch, text):
    first, edit = launch()[1], dict(EDITS[text])
    arguments = edit.pop("arguments", ())
    assert launch(*arguments, **edit, run_dir="other")[1] != first
    with pytest.raises(ftrain.StateError, match="training is complete") as refusal:
        launch(*arguments, **edit)
    assert text in str(refusal.value)
    assert launch() == ([], first)


def test_another_host_and_working_directory_change_nothing(launch, capsys, monkeypatch):
    first = launch()[1]
    monkeypatch.setattr("socket.gethostname", lambda: "another-host")
    Path("elsewhere").mkdir()
    os.chdir("elsewhere")
    assert launch() == ([], first)
    assert "although" not in capsys.readouterr().err


def test_a_launch_without_its_loop_gets_the_state_and_does_not_change_the_record(launch, capsys):
    first = launch()[1]
    assert launch("--skip=1", "--lr=1") == ([], first)
    shown = capsys.readouterr().err
    assert "differs from the saved run: --skip is 1, and was not set; --lr is 1" in shown
    assert "override_hyperparameters" not in shown
    with pytest.raises(ftrain.StateError, match="--lr is 1"):
        launch("--lr=1")


def test_a_higher_limit_continues_on_request_and_names_the_other_differences(launch, capsys):
    launch("--steps=6", "--dropout=0")
    longer = "--steps=8", "--dropout=0"
    with pytest.raises(ftrain.StateError, match="--steps is 8, and was 6"):
        launch(*longer)
    assert launch(*longer, config=CONTINUE) == ([6, 7], launch(*longer, run_dir="whole")[1])
    trained, result = launch("--steps=10", "--dropout=0.5", config=CONTINUE)
    assert trained == [8, 9]
    assert "--steps is 10, and was 8; --dropout is 0.5, and was 0" in capsys.readouterr().err
    assert {one.subject for one in NOTES if one.severity is Severity.CHANGED} == {"the command"}
    assert launch("--steps=10", "--dropout=0.5") == ([], result)
    assert (
        "This launch gets that result; the first 6 steps had another limit (--steps: 6 -> 8); "
        "the first 8 steps had other settings and another limit (--steps: 8 -> 10; --dropout: 0 -> "
    ) in capsys.readouterr().err


def test_a_new_rate_is_refused_until_the_user_says_what_is_meant(launch):
    first, new = launch()[1], {"from_server": {"steps": 8, "lr": 0.2}}
    lines = r"would ignore.*\n.*lr is 0\.2.*\n.*run=continue.*\n.*run=new"
    with pytest.raises(ftrain.StateError, match=lines):
        launch(**new)
    assert launch() == ([], first)
    trained, result = launch(**new, config=CONTINUE)
    assert trained == [6, 7]
    assert launch(**new) == ([], result)
    assert launch(**new, config=["launch.run=new"]) == launch(**new, run_dir="plain")


def test_a_new_rate_is_noticed_although_the_limit_has_grown_by_as_much(launch):
    launch()
    with pytest.raises(ftrain.StateError, match="would ignore a new value"):
        launch(from_server={"steps": 12, "lr": 0.05})


def test_a_loop_that_reads_a_new_rate_goes_on_only_if_it_sets_it(launch):
    new = {"from_server": {"steps": 8, "lr": 0.2}}
    lines = (one for one in SCRIPT.splitlines() if not one.strip().startswith("scheduler"))
    script = "\n".join(lines).replace("scheduler=scheduler, ", "")
    step = "optimizer.param_groups[0]['lr'] = args.lr / 2; optimizer.step()"
    sets = SCRIPT, script.replace("optimizer.step()", step)
    launch(edit=sets)
    trained, result = launch(**new, edit=sets)
    assert trained == [6, 7]
    assert launch(**new, edit=sets) == ([], result)
    reads = {"edit": ("* 1.5", "* (1 + args.lr)"), "run_dir": "other"}
    first = launch(**reads)[1]
    with pytest.raises(ftrain.StateError, match="would ignore a new value"):
        launch(**new, **reads)
    assert launch(**reads) == ([], first)


def test_a_run_without_inputs_is_compared_by_its_hyperparameters(launch, monkeypatch):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(comparison, "describe_set_up", lambda *_: {})
        earlier_release.setattr(comparison.Comparison, "inputs_to_store", lambda *_: None)
        first = launch()[1]
    assert launch() == ([], first)
    with pytest.raises(ftrain.StateError, match=r"lr is 0\.2, and was 0\.1"):
        launch(from_server={"lr": 0.2})
    with pytest.raises(ftrain.StateError, match="the command has changed"):
        launch("--log_every=2")


def test_the_printed_setting_takes_the_state_in_spite_of_an_edit(launch):
    first = launch()[1]
    unchecked = ["launch.disabled_features=[fingerprints]"]
    assert launch("--dropout=0.5", "--lr=1", config=unchecked) == ([], first)

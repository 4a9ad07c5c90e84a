"""A script's own saves and loads, as one rank sees them."""

import copy
import os
import tempfile
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch.distributed.checkpoint.state_dict import get_state_dict

from ftrain.checkpoint.storage.unfinished_saves import remove_unfinished, replacing
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.messages import Formation, RestorePlan, ScriptStart
from ftrain.configs.schema import FtrainConfig, LaunchConfig
from ftrain.runtime.base.patching import switches
from ftrain.runtime.extensions.experiment.weights import were_loaded
from ftrain.runtime.extensions.own_checkpoints import start_over
from ftrain.runtime.extensions.own_checkpoints.saves import watch_saves
from ftrain.runtime.step.monitor.step_counter import StepCounter

OPTIMIZERS = {
    "adam": torch.optim.AdamW,
    "momentum": lambda parameters: torch.optim.SGD(parameters, 0.1, 0.9, weight_decay=0.1),
    "sgd": lambda parameters: torch.optim.SGD(parameters, 0.1),
    "adagrad": torch.optim.Adagrad,
}


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    def fail(error):
        raise SystemExit(str(error))

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(start_over, "launcher", lambda: SimpleNamespace(fail=fail))
    os.makedirs("run/state")


@contextmanager
def rank(lost=0, lost_s=0.0, launch="first", **settings):
    known = {"script_steps": lost, "script_steps_s": lost_s, "launch": launch}
    formation = Formation(1, (), "", 0, RestorePlan("fresh"), 0, **known)
    config = FtrainConfig(launch=LaunchConfig(**settings))
    context = SimpleNamespace(formation=formation, config=config, run_dir="run")
    counter = StepCounter(TelemetryPage(-1), Path("run/state/hashes"))
    counter.follows_training = lost > 0
    with closing(counter), watch_saves(context, 0, counter):
        yield counter


class Script:
    def __init__(self, kind="adam", seed=0):
        torch.manual_seed(seed)
        self.model = torch.nn.Linear(2, 2)
        self.optimizer = OPTIMIZERS[kind](self.model.parameters())

    def train(self, steps):
        for _ in range(steps):
            self.model(torch.ones(2)).square().sum().backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
        return copy.deepcopy((self.model.state_dict(), self.optimizer.state_dict()))

    def load(self, saved, how="plain"):
        if how in ("dcp", "in place"):
            get_state_dict(self.model, self.optimizer)
        elif how == "after an empty step":
            self.optimizer.step()
        self.model.load_state_dict(saved[0])
        if how == "in place":
            for index, state in self.optimizer.state_dict()["state"].items():
                for key, tensor in state.items():
                    tensor.copy_(saved[1]["state"][index][key])
        elif how != "weights only":
            self.optimizer.load_state_dict(saved[1])
        return self


@pytest.mark.slow
@pytest.mark.parametrize("kind", OPTIMIZERS)
@pytest.mark.parametrize("how", ["plain", "dcp", "in place", "weights only", "after an empty step"])
def test_a_resume_is_counted_and_not_stopped(kind, how):
    with rank():
        saved = (script := Script(kind)).train(5)
        script.train(3)
    with rank(8, 1e6) as counter:
        Script(kind).load(saved, how).train(2)
        assert (counter.start, counter.page[Word.SCRIPT_START_STEP]) == (ScriptStart.RESUMED, 5)
        assert counter.page[Word.COUNTED_STEP] == 7


@pytest.mark.parametrize("how", ["plain", "dcp", "in place"])
@pytest.mark.parametrize("warm_up", [0, 1, 4])
def test_the_optimizers_count_serves_for_a_checkpoint_from_elsewhere(how, warm_up):
    saved = Script().train(20)
    with rank() as counter:
        (script := Script()).train(warm_up)
        script.load(saved, how).train(3)
        assert counter.page[Word.COUNTED_STEP] == 23


@pytest.mark.parametrize("kind", OPTIMIZERS)
@pytest.mark.parametrize("start", ["same seed", "other seed", "pretrained", "dummy step"])
def test_a_long_run_that_starts_over_takes_no_update(kind, start):
    with rank():
        Script(kind).train(8)
    with rank(8, 601) as counter:
        counter.were_loaded = lambda parameters: start == "pretrained"
        script = Script(kind, seed=int(start == "other seed"))
        if start == "dummy step":
            get_state_dict(script.model, script.optimizer)
        before = script.model.weight.clone()
        with pytest.raises(SystemExit, match=r"started over: 8 steps lost \(about 10 minutes"):
            script.train(1)
        assert torch.equal(before, script.model.weight)


def test_dcps_saves_of_an_optimizer_without_state_are_no_steps():
    with rank() as counter:
        script = Script("sgd")
        for steps in (0, 3, 3):
            get_state_dict(script.model, script.optimizer)
            script.train(steps)
        assert counter.step == 6


def test_without_fingerprints_only_the_first_weights_are_taken_for_a_new_start(monkeypatch):
    monkeypatch.setattr(switches, "_off", {"fingerprints"})
    with rank() as counter:
        counter.were_loaded = were_loaded
        rounded = {name: one.bfloat16() for name, one in Script("sgd").train(3)[0].items()}
    with rank(3, 1e6) as counter:
        counter.were_loaded = were_loaded
        Script("sgd").load([rounded], "weights only").train(2)
        assert counter.start is ScriptStart.NEW_CHECKPOINT
    with rank(3, 1e6) as counter:
        counter.were_loaded = were_loaded
        with pytest.raises(SystemExit, match="started over: 3 steps lost"):
            Script("sgd").train(1)


def test_unrecognized_weights_are_not_taken_for_a_new_start():
    with rank():
        rounded = {name: one.bfloat16() for name, one in Script("sgd").train(3)[0].items()}
    for expected in (ScriptStart.NEW_CHECKPOINT, ScriptStart.UNKNOWN):
        with rank(3, 1e6) as counter:
            counter.were_loaded = lambda parameters: True
            Script("sgd").load([rounded], "weights only").train(2)
            assert counter.start is expected


@pytest.mark.parametrize(
    ("steps", "path", "settings", "stops"),
    [
        (2, "last.pt", {}, True),
        (5, "last.pt", {}, False),
        (2, "other.pt", {}, False),
        (2, "last.pt", {"start_over": "continue"}, False),
        (2, "last.pt", {"launch": "second"}, False),
    ],
)
def test_a_short_run_is_stopped_only_before_it_overwrites_a_later_step(
    steps, path, settings, stops
):
    with rank():
        Script().train(5)
        torch.save("old", "last.pt")
    with rank(8, 599, **settings):
        Script().train(steps)
        with pytest.raises(SystemExit, match="saved at step 5") if stops else nullcontext():
            torch.save("new", path)
    assert torch.load(path, weights_only=True) == ("old" if stops else "new")


@pytest.mark.parametrize(("pattern", "warnings"), [("*.pt", 0), ("*.pth", 1), ("old.pt", 1)])
def test_a_wrong_glob_is_reported_after_the_first_save(capsys, pattern, warnings):
    torch.save(0, "old.pt")
    with rank(resume_from=pattern):
        script = Script()
        for _ in range(3):
            torch.save(script.train(10), "last.pt")
    assert capsys.readouterr().err.count("matches nothing") == warnings


def test_a_script_that_rewrites_one_file_is_stopped_before_its_other_writers_run(capsys):
    with rank():
        script = Script()
        for _ in range(2):
            torch.save(script.train(3), "last.pt")
    with rank(8, 1), pytest.raises(SystemExit, match="saved at step 6"):
        Script().train(1)
    with rank(launch="second"):
        Script().train(1)
    assert "saved at step 6 in an earlier launch" in capsys.readouterr().err


def test_the_saves_of_a_ranks_children_are_not_recorded(monkeypatch):
    with rank():
        Script().train(2)
        monkeypatch.setattr(start_over, "launcher", lambda: None)
        torch.save(0, "sample.pt")
    assert os.listdir("run/state") == ["hashes"]


@pytest.mark.parametrize("zipped", [True, False])
def test_a_save_gives_torchs_bytes_or_leaves_the_previous_file(zipped):
    def save(value):
        torch.save(value, Path("link.pt"), _use_new_zipfile_serialization=zipped)

    os.symlink("real.pt", "link.pt")
    save("other")
    other = Path("real.pt").read_bytes()
    save(tensor := torch.ones(3))
    plain = Path("real.pt").read_bytes()
    os.chmod("real.pt", 0o640)
    with rank(resume_from="*"):
        save("other")
        assert Path("real.pt").read_bytes() == other
        save(tensor)
        with pytest.raises(TypeError, match="pickle"):
            save(one for one in ())
    assert (Path("real.pt").read_bytes(), os.stat("real.pt").st_mode & 0o777) == (plain, 0o640)
    assert (sorted(os.listdir()), os.listdir("run/state")) == (["link.pt", "real.pt", "run"], [])


def test_what_a_rename_would_change_is_written_directly():
    os.mkfifo("pipe")
    with replacing("pipe", "run") as path:
        assert path == "pipe"
    with rank(resume_from="*"), tempfile.NamedTemporaryFile(dir=".") as file:
        torch.save(1, file.name)
        assert torch.load(file, weights_only=True) == 1
        with pytest.raises(RuntimeError, match="Parent directory missing does not exist"):
            torch.save(1, "missing/a.pt")


def test_a_run_removes_only_its_own_unfinished_saves():
    os.makedirs("other/state")
    with replacing("theirs.pt", "other") as theirs:
        Path(theirs).write_text("whole")
        Path(ours := (killed := replacing("ours.pt", "run")).__enter__()).write_text("half")
        remove_unfinished("run")
        assert not Path(ours).parent.exists()
        killed.gen.close()
    assert Path("theirs.pt").read_text() == "whole"

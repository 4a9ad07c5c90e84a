"""``ftrain verify`` on scripts with the usual mistakes."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import test_verify_command

from ftrain.recovery.protocol.divergence import READS_FILE
from ftrain.testing import assert_resumes_exactly, verify

SIDE_EFFECT = """
import torch, ftrain
class Noise:
    scale = 1.0
    def state_dict(self):
        self.scale = 0.5
        return {}
    def load_state_dict(self, state):
        pass
torch.manual_seed(0)
model, noise = torch.nn.Linear(8, 1), Noise()
optimizer = torch.optim.SGD(model.parameters(), 0.01)
session = ftrain.Session(model=model, optimizer=optimizer, noise=noise, data=range(2))
for epoch in session.epochs(2):
    for step, _ in session.steps():
        model(noise.scale * torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
"""
# The capture thread copies only when the script has written, or when ftrain waits for it.
RACE = """
import threading, torch, ftrain
from ftrain.checkpoint.capture.engine import CaptureEngine
go = threading.Event()
capture, drain = CaptureEngine._capture, CaptureEngine.drain
CaptureEngine._capture = lambda *arguments: (go.wait(), capture(*arguments))
CaptureEngine.drain = lambda *arguments: (go.set(), drain(*arguments))[1]
torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step, _ in ftrain.Session(model=model, optimizer=optimizer, total_steps=99).steps():
    model.weight.data.mul_(0.5)
    go.set()
    model(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    go.clear()
"""
RESUMES = """
import os, sys, torch, ftrain
from safetensors.torch import load_file, save_file
save, load = (save_file, load_file) if "safetensors" in sys.argv else (torch.save, torch.load)
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
if os.path.exists("last"):
    model.load_state_dict(load("last"))
for step, _ in ftrain.Session(model=model, optimizer=optimizer, total_steps=99).steps():
    model(torch.ones(2, 4)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == 4:
        save(model.state_dict(), "last")
"""
NO_SESSION = """
import torch
optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
while True:
    optimizer.step()
"""


script = test_verify_command.script


@pytest.mark.end_to_end
def test_a_prefetched_batch_in_a_local_variable_is_caught(tmp_path):
    """The script also reads the log of its earlier runs, which changes nothing."""
    command = [sys.executable, "-m", "ftrain.launch.cli", "verify", "--nproc-per-node", "1"]
    command += ["--steps", "9", "--json", "--keep", "train.py", "local", "--steps", "1"]
    variables = {**os.environ, "TMPDIR": str(tmp_path)}
    done = subprocess.run(command, capture_output=True, text=True, env=variables)
    result = json.loads(done.stdout)
    assert (done.returncode, result["verdict"], result["steps"]) == (1, "differs", 9), result
    assert result["difference"]["step"] == result["resumed_at"][0]
    assert result["difference"]["name"] == "model/weight"
    assert "session.state" in result["remedy"]
    assert result["unsaved"] == []  # the counter is saved
    assert "run 4 of 4" in done.stderr
    assert Path(result["directory"], "run2", READS_FILE).read_text() == f"{tmp_path / 'log'}\0"


@pytest.mark.end_to_end
def test_it_passes_in_session_state_and_the_real_run_is_untouched(tmp_path, tmp_path_factory):
    config = tmp_path_factory.mktemp("conf") / "real.yaml"
    config.write_text("launch: {nproc_per_node: 2, log_dir: real}\ncheckpoint: {dir: real}")
    options = f"--config-name={config}", "--run-dir=real", "snapshot=off"
    result = assert_resumes_exactly(*options, "train.py", "saved", steps=12)
    assert len(result.resumed_at) >= 2
    assert result.ignored == ("session.state['time']",)
    assert [path.name for path in tmp_path.iterdir()] == ["train.py"]


@pytest.mark.end_to_end
def test_a_snapshot_that_changes_the_scripts_objects_is_found(tmp_path):
    (tmp_path / "train.py").write_text(SIDE_EFFECT)
    result = verify(["train.py"])
    assert result.verdict == "differs", result
    assert "without snapshots model/weight first differs at the end of step 0" in result.message
    assert "state_dict()" in result.remedy


@pytest.mark.end_to_end
def test_a_write_that_overtakes_an_unchecked_copy_is_found(tmp_path):
    (tmp_path / "train.py").write_text(RACE)
    result = verify(["snapshot.rehash=false", "train.py"], steps=6)
    assert result.verdict == "differs", result
    assert (result.difference.name, result.difference.after) == ("model/weight", False)


@pytest.mark.end_to_end
@pytest.mark.parametrize("library", ["torch", "safetensors"])
def test_a_script_that_resumes_by_itself_is_inconclusive(tmp_path, library):
    (tmp_path / "train.py").write_text(RESUMES)
    result = verify(["train.py", library], steps=6)
    assert result.verdict == "inconclusive", result
    assert f"the second run read {tmp_path / 'last'}, which the first had written" in result.message
    assert "resumes by itself" in result.remedy


@pytest.mark.end_to_end
def test_an_unseeded_generator_is_named():
    """The script also reads a file that its set-up has cached."""
    with pytest.raises(AssertionError, match=r"nondeterministic: .* python RNG .* step 0"):
        assert_resumes_exactly("train.py", "unseeded", steps=6)


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("source", "verdict", "message"),
    [(NO_SESSION, "inconclusive", "0 steps"), ("1 / 0", "failed", "ZeroDivisionError")],
    ids=["no session", "error"],
)
def test_a_script_that_does_not_train_is_not_exact(tmp_path, source, verdict, message):
    (tmp_path / "train.py").write_text(source)
    result = verify(["train.py"])
    assert result.verdict == verdict
    assert message in result.message

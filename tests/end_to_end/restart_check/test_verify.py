"""``ftrain verify`` on scripts with the usual mistakes."""

import json
import subprocess
import sys

import pytest
import torch

from ftrain import UsageError
from ftrain.recovery.protocol.divergence import Component, TraceRecord, differences, kill_steps
from ftrain.runtime.extensions.checks.step_trace import digest
from ftrain.testing import assert_resumes_exactly, verify

SCRIPT = """
import random, sys, time, torch, torch.distributed as dist, ftrain
mode = sys.argv[1]
dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
session = ftrain.Session(model=model, optimizer=optimizer, data=range(5), total_steps=10**6)
state = {} if mode == "local" else session.state
state.setdefault("ahead", torch.randn(4, 8))
count = 0
for step, _ in session.steps():
    count += mode == "local"
    loss = model(state["ahead"]).square().mean() * (1 + count // 100)
    state["ahead"], state["time"] = torch.randn(4, 8), time.time()
    (loss + loss * random.random() if mode == "unseeded" else loss).backward()
    optimizer.step()
    optimizer.zero_grad()
open("model.pt", "w").close()
"""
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
NO_SESSION = """
import torch
optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
while True:
    optimizer.step()
"""


@pytest.fixture(autouse=True)
def script(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(SCRIPT)


@pytest.mark.end_to_end
def test_a_prefetched_batch_in_a_local_variable_is_caught():
    command = [sys.executable, "-m", "ftrain.launch.cli", "verify", "--nproc-per-node", "1"]
    command += ["--steps", "9", "--json", "train.py", "local", "--steps", "1"]
    done = subprocess.run(command, capture_output=True, text=True)
    result = json.loads(done.stdout)
    assert (done.returncode, result["verdict"], result["steps"]) == (1, "differs", 9), result
    assert result["difference"]["step"] == result["resumed_at"][0]
    assert result["difference"]["name"] == "model/weight"
    assert "session.state" in result["remedy"]
    assert result["unsaved"] == ["count"]
    assert "run 4 of 4" in done.stderr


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
def test_an_unseeded_generator_is_named():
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


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("", "needs a script"),
        ("gone.py", "no script"),
        ("--replica-groups 2 train.py", "verify one group"),
        ("faults=kill_rank train.py", "its own faults"),
    ],
)
def test_what_cannot_be_verified_is_refused(command, message):
    with pytest.raises(UsageError, match=message):
        verify(command.split())


def test_the_config_file_is_read(tmp_path):
    (tmp_path / "config.yaml").write_text("faults: chaos")
    with pytest.raises(UsageError, match="faults=none"):
        verify(["--config-dir", ".", "train.py"])


def trace(*batches):
    return [
        TraceRecord(step, after, 0, after, step // 5, 0, ((Component.BATCH, "", batch),))
        for step, batch in enumerate(batches)
        for after in (False, True)
    ]


def test_recomputed_missing_and_extra_steps_are_compared():
    def first(other):
        return next(((d.step, d.component) for d in differences(trace(*"abc"), other)), None)

    assert first(trace(*"ab") + trace(*"abc")) is None
    assert first(trace(*"ax") + trace(*"abc")) == (1, "batch")
    assert first(trace(*"ab")) == (2, "steps")
    assert first(trace(*"abcd")) == (3, "steps")
    assert kill_steps(trace(*"a" * 12)) == (4, 5, 7, 8)


def test_digests_depend_on_contents_only():
    class Batch:
        def __init__(self, value):
            self.tokens = torch.full((2, 3), value, dtype=torch.bfloat16).T
            self.rest = {"sparse": torch.eye(2).to_sparse(), "other": object(), "me": self}
            self.small = torch.tensor(1.0), torch.empty(0, 2)

    batches = Batch(1), Batch(1), Batch(2)
    assert digest(batches[0]) == digest(batches[1]) != digest(batches[2])

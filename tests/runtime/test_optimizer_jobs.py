"""Real and unusual optimizers under DDP and FSDP2 train as in plain PyTorch, through restarts."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

pytestmark = pytest.mark.slow
JOB = str(Path(__file__).with_name("optimizers_job.py"))
CLI = ("-m", "ftrain.launch.cli")


@pytest.fixture(autouse=True)
def libraries(warm_imports):
    compiler = "torch._dynamo.repro.after_dynamo"  # torchao's first step imports it
    with warm_imports("torchao.optim", "torch.distributed.optim", "pytorch_optimizer", compiler):
        yield


def run(folder, *command, code=0, **environment):
    (folder / "digests.json").write_text("{}")
    done = subprocess.run(
        [sys.executable, *map(str, command)],
        cwd=folder,
        env=os.environ | environment,
        capture_output=True,
        text=True,
        timeout=250,
    )
    assert done.returncode == code, done.stderr
    return json.loads((folder / "digests.json").read_text()), done.stderr


def launch(folder, ranks, *arguments, **options):
    command = ("launch", "--run-dir", "run", "--nproc-per-node", ranks, JOB, "ftrain", *arguments)
    return run(folder, *CLI, *command, **options)


def export(folder):
    run(folder, *CLI, "checkpoints", "export", "--all", "--to", "torch", "run", "all.pt")
    return torch.load(folder / "all.pt", weights_only=True)


def test_every_kind_resumes_from_memory_and_from_a_checkpoint(tmp_path):
    torchrun = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node", 2)
    plain, _ = run(tmp_path, *torchrun, JOB, "plain", 8)
    _, said = launch(tmp_path, 2, 6, KILL="1")
    assert (tmp_path / "killed4").exists()
    assert "from memory" in said
    resumed, said = launch(tmp_path, 2, 8)
    assert "step 6" in said
    assert resumed == plain

    saved = export(tmp_path)
    assert set(saved["model.recomputed"]) == {"0.weight", "0.bias", "1.weight", "1.bias"}
    keys = {
        kind: set(saved[f"optimizer.{kind}"]["state"][f"model.{kind}.0.weight"])
        for kind in ("equal", "drifting", "bits8")
    }
    assert keys["equal"] == {"count", "momentum"}
    assert keys["drifting"] == {"count", "momentum@0", "momentum@1"}
    assert {"step", "exp_avg.codes", "exp_avg.scale"} < keys["bits8"]


def test_equal_state_is_resized(tmp_path):
    kinds = ("equal", "bits8", "by_name_fsdp", "ema")
    saved, _ = launch(tmp_path, 2, 3, *kinds)
    assert launch(tmp_path, 1, 3, *kinds)[0] == saved


def test_state_that_differs_is_not_resized(tmp_path):
    _, said = launch(tmp_path, 2, 2, "everywhere", "ema")
    assert "(Divided) may keep different state on each rank" in said
    _, said = launch(tmp_path, 1, 3, "everywhere", "ema", code=2)
    assert "momentum is each rank's own in the saved run" in said

"""Real and unusual optimizers under DDP and FSDP2 train as in plain PyTorch, through restarts."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack

import pytest
import torch
from launching import run_launch
from locations import SCRIPTS
from s3_server import free_port

from ftrain.launch.agent.rank_environment import server_environment
from ftrain.launch.cli import main

pytestmark = pytest.mark.end_to_end
JOB = str(SCRIPTS / "pytorch/optimizers_job.py")


@pytest.fixture(autouse=True)
def libraries(warm_imports):
    compiler = "torch._dynamo.repro.after_dynamo"  # torchao's first step imports it
    with warm_imports("torchao.optim", "torch.distributed.optim", "pytorch_optimizer", compiler):
        yield


def without_ftrain(folder, steps):
    """With a fork server's options and variables, to share its warm image."""
    shared = server_environment(dict(os.environ), 1)
    shared |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": "2"}
    command, ranks = [sys.executable, "-P", JOB, "plain", str(steps)], []
    with ExitStack() as stack:
        for rank in "01":
            ranks.append(subprocess.Popen(command, cwd=folder, env=shared | {"RANK": rank}))
            stack.callback(stack.enter_context(ranks[-1]).kill)
        assert [rank.wait(250) for rank in ranks] == [0, 0]
    return json.loads((folder / "digests.json").read_text())


def launch(folder, ranks, *arguments, **options):
    (folder / "digests.json").write_text("{}")
    tokens = "--continue", f"--nproc-per-node={ranks}", "launch.threads_per_rank=1"
    done = run_launch(folder, *tokens, script=JOB, arguments=["ftrain", *arguments], **options)
    return json.loads((folder / "digests.json").read_text()), done.shown


def export(folder):
    paths = f"{folder}/run", f"{folder}/all.pt"
    assert main(["checkpoints", "export", "--all", "--to", "torch", *paths]) == 0
    return torch.load(folder / "all.pt", weights_only=True)


def test_every_kind_resumes_from_memory_and_from_a_checkpoint(tmp_path):
    plain = without_ftrain(tmp_path, 8)
    _, said = launch(tmp_path, 2, 6, env={"KILL": "1"}, checks=["exact", "exact"])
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

"""DDP replicas that the script makes differ are saved by every rank, and resume exactly."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist
from launching import run_launch
from locations import SCRIPTS

from ftrain.launch.cli import main
from ftrain.runtime.state.optimizers.replication import Unequal
from ftrain.runtime.step.observers.replica_comparison import compare

JOB = SCRIPTS / "pytorch/unequal_job.py"
KINDS = ("equal", "averaged", "own_rate", "hook", "local_sgd", "declared")
TORCHRUN = ("torch.distributed.run", "--standalone", "--nproc-per-node=2", JOB)


def run(folder, *command):
    done = subprocess.run(
        [sys.executable, "-m", *map(str, command)],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=250,
    )
    assert done.returncode == 0, done.stderr
    return done.stderr


def weights(folder):
    return [json.loads((folder / f"weights{rank}.json").read_text()) for rank in (0, 1)]


@pytest.mark.end_to_end
def test_every_kind_equals_plain_pytorch(tmp_path):
    run(tmp_path, *TORCHRUN, "plain", 8, *KINDS)
    plain = weights(tmp_path)
    assert [kind for kind in KINDS if plain[0][kind] == plain[1][kind]] == ["equal", "averaged"]

    said = run(tmp_path, *TORCHRUN, "ftrain", 5, *KINDS)
    assert said.count("DDP's optimizer state differs") == 1
    assert said.count("DDP's parameters differ") == 3
    run(tmp_path, *TORCHRUN, "ftrain", 8, *KINDS)
    assert weights(tmp_path) == plain

    job = "--nproc-per-node=2", JOB, "ftrain", 8, "local_sgd"
    killed = run_launch(tmp_path, *job, script=None, env={"KILL": "1"}, checks=["exact"])
    assert "from memory" in killed.shown
    assert weights(tmp_path) == [{"local_sgd": one["local_sgd"]} for one in plain]

    places = str(tmp_path / "averaged"), str(tmp_path / "w.pt")
    assert main(["checkpoints", "export", "--to=torch", *places]) == 0
    assert set(torch.load(tmp_path / "w.pt", weights_only=True)) == {"weight", "bias"}


@pytest.mark.parametrize(
    ("last", "expected"),
    [((1, 2), Unequal.NOTHING), ((1, 3), Unequal.OPTIMIZER_STATE), ((0, 2), Unequal.PARAMETERS)],
)
def test_all_ranks_get_one_verdict(last, expected):
    store = dist.HashStore()
    with ThreadPoolExecutor(3) as pool:
        found = pool.map(lambda own: compare(store, "first", 3, own, 200), [(1, 2), (1, 2), last])
        assert list(found) == [expected] * 3


def test_a_rank_that_comes_after_the_timeout_gets_the_same_verdict():
    store = dist.HashStore()
    assert compare(store, "first", 2, (1, 2), timeout_s=0) is Unequal.NOTHING
    assert compare(store, "first", 2, (3, 4)) is Unequal.NOTHING

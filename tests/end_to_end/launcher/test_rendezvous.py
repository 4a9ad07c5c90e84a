"""Real torchrun with ftrain's rendezvous backend."""

from __future__ import annotations

import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
from s3_server import free_port

SCRIPT = """
    import os, signal, sys, torch, torch.distributed as dist
    dist.init_process_group("gloo")
    rank, restarts = dist.get_rank(), int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    for step in range(5):
        value = torch.full((4,), float(rank))
        dist.all_reduce(value)
        if step == 2 and restarts == 0 and rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
    with open(f"done{rank}-{restarts}", "w") as file:
        file.write(str(value[0].item()))
    dist.destroy_process_group()
"""


def torchrun(*options: str) -> list[str]:
    return [sys.executable, "-m", "torch.distributed.run", "--rdzv-backend=ftrain", *options]


def run_once(place: Path) -> None:
    place.mkdir()
    (place / "train.py").write_text(textwrap.dedent(SCRIPT))
    command = torchrun("--nproc-per-node=2", "--max-restarts=3", "train.py")
    done = subprocess.run(command, cwd=place, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    # on the first restart, and on no other
    assert sorted(p.name for p in place.glob("done*")) == ["done0-1", "done1-1"]
    assert (place / "done0-1").read_text() == "1.0"


@pytest.mark.end_to_end
def test_sigkilled_rank_comes_back_on_the_first_restart(tmp_path: Path) -> None:
    run_once(tmp_path / "run")


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.soak
def test_a_sigkilled_rank_comes_back_every_time(tmp_path: Path) -> None:
    for number in range(5):
        run_once(tmp_path / f"run{number}")


@pytest.mark.end_to_end
def test_two_agents_meet_at_an_endpoint(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(textwrap.dedent(SCRIPT))
    port = free_port()
    options = ["--nnodes=2", "--nproc-per-node=1", "--max-restarts=3", "--rdzv-id=x"]
    command = torchrun(*options, f"--rdzv-endpoint=127.0.0.1:{port}", "train.py")
    agents = [subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE) for _ in range(2)]
    errors = [agent.communicate(timeout=100)[1] for agent in agents]
    assert [agent.returncode for agent in agents] == [0, 0], errors
    names = sorted(path.name for path in tmp_path.glob("done*"))
    assert [name[:5] for name in names] == ["done0", "done1"]

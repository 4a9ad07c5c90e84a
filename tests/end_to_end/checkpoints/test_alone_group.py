"""Ranks without a launcher agree among themselves, and seldom."""

from __future__ import annotations

import os
import subprocess
import sys
from itertools import pairwise
from pathlib import Path
from subprocess import CompletedProcess

import pytest
import torch
from forked_script import imported, python

from ftrain.launch.cli import main
from ftrain.runtime.step.backends.standalone import Looks

SCRIPT = """
import os, signal, sys, time
import torch, torch.distributed as dist
import ftrain
from ftrain.runtime.base import agreement
rank = int(os.environ["RANK"])
dist.init_process_group("gloo", init_method=f"file://{sys.argv[1]}", rank=rank, world_size=2)
torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters())
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=300)
for step, _ in session.steps():
    model(torch.ones(2, 4)).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.01)
    if sys.argv[2] == "stop" and step == 10 and rank == 1:
        os.kill(os.getpid(), signal.SIGTERM)
    if sys.argv[2] == "kill" and step == 10 and rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    if sys.argv[2] == "save" and step == 150 and rank == 0:
        session.save()
(meeting,) = agreement._meetings.values()
print(session.step, meeting._decisions, dist.group.WORLD._get_sequence_number_for_group())
"""


def together(folder: Path, meet: str, what: str) -> list[tuple[int, str, str]]:
    """Both ranks' exit codes and what they printed."""
    (folder / "job.py").write_text(SCRIPT)
    ranks = [
        subprocess.Popen(
            [sys.executable, "job.py", str(folder / meet), what],
            cwd=folder,
            env={**os.environ, "RANK": str(rank), "WORLD_SIZE": "2"},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for rank in range(2)
    ]
    said = [process.communicate(timeout=100) for process in ranks]
    codes = [process.returncode for process in ranks]
    return [(code, out, err) for code, (out, err) in zip(codes, said, strict=True)]


def steps_saved(folder: Path) -> list[int]:
    found = (folder / "ftrain-runs/job/checkpoints").glob("*/[0-9]*.json")
    return sorted(int(manifest.stem) for manifest in found)


@pytest.mark.end_to_end
def test_ranks_seldom_ask_each_other_and_still_hear_one_rank_s_stop_and_save(tmp_path):
    stopped = together(tmp_path, "first", "stop")
    assert [code for code, _, _ in stopped] == [75, 75], stopped
    (step,) = steps_saved(tmp_path)
    assert 10 < step <= 10 + 2 * 64
    assert all(f"saved step {step} in" in err for _, _, err in stopped)
    ended = together(tmp_path, "second", "save")
    assert [code for code, _, _ in ended] == [0, 0], ended
    assert f"resumes at step {step} " in ended[0][2]
    *_, asked, last = steps_saved(tmp_path)
    assert 150 < asked <= 150 + 2 * 64
    assert last == 300
    for _, out, _ in ended:
        step, decisions, collectives = (int(word) for word in out.split())
        assert step == 300
        assert decisions < 30  # of which 2 a version
        assert collectives == 0


@pytest.mark.end_to_end
def test_a_rank_does_not_wait_for_the_vote_of_a_dead_one(tmp_path):
    (code, _, err), (killed, _, _) = together(tmp_path, "store", "kill")
    assert (code, killed) == (1, -9)
    assert "rank 1 has ended while others wait for it" in err


def test_looks_become_rarer_and_never_rarer_than_their_limit() -> None:
    looks = Looks(10.0)
    at, step, asked = 0.0, 0, []
    for step in range(1, 2000):
        at += 0.001
        if looks.due(step):
            asked.append(step)
            looks.agree(step, looks.proposal(step, at))
    gaps = [after - before for before, after in pairwise(asked)]
    assert gaps[:6] == [1, 2, 4, 8, 16, 32]
    assert max(gaps) == 64
    at += 50.0  # one slow step, and it is asked at the next ones again
    looks.agree(step, looks.proposal(step, at))
    assert looks.due(step + 2)


BEGUN_WITH_AN_IMPORT = """
import torch, ftrain
model = torch.nn.Linear(400, 400)
optimizer = torch.optim.AdamW(model.parameters())
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=3)
print("from step", session.step, len(optimizer.state))
for step, _ in session.steps():
    model(torch.ones(2, 400)).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()
"""


@pytest.mark.slow
def test_an_import_is_not_mixed_with_what_a_damaged_version_left(tmp_path: Path) -> None:
    """Its optimizer begins anew, which it can't in a process that read half of another version."""
    (tmp_path / "job.py").write_text(BEGUN_WITH_AN_IMPORT)
    tensors = {"weight": torch.ones(400, 400), "bias": torch.zeros(400)}
    torch.save(tensors, tmp_path / "model.pt")
    checkpoints = tmp_path / "ftrain-runs/job"
    words = ("checkpoints", "import", "--from", "torch", str(tmp_path / "model.pt"))
    assert main([*words, str(checkpoints)]) == 0

    with imported():
        _import_and_damage(tmp_path, checkpoints)


def _import_and_damage(tmp_path: Path, checkpoints: Path) -> None:
    def run() -> CompletedProcess[str]:
        return python(tmp_path, "job.py")

    assert "from step 0 0" in run().stdout
    assert steps_saved(tmp_path) == [0, 3]
    (newest,) = (path for path in checkpoints.rglob("3.json"))
    segment = max(newest.with_suffix("").glob("*.seg"), key=lambda path: path.stat().st_size)
    content = bytearray(segment.read_bytes())
    content[len(content) // 2] ^= 1
    segment.write_bytes(content)
    again = run()
    assert again.returncode == 1
    assert f"to start over from that, move {newest} away" in again.stderr
    newest.unlink()
    assert "from step 0 0" in run().stdout


@pytest.mark.parametrize(("ranks", "steps"), [(8, 10), (512, 20), (16384, 50)])
def test_many_ranks_vote_less_often(ranks, steps):
    looks = Looks(600.0, ranks)
    looks.agree(0, 64)
    looks.proposal(0, 0.0)
    assert looks.proposal(100, 10.0) == steps

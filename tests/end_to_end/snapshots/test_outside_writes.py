"""A script that writes outside optimizer.step() trains as in plain PyTorch, through restarts."""

import subprocess
import sys

import pytest
from launching import run_launch
from locations import SCRIPTS

from ftrain.checkpoint.storage.durable import DurableStore

JOB = SCRIPTS / "pytorch/writes_job.py"


def run(folder, *command):
    """The ranks' digests, and the output."""
    folder.mkdir(exist_ok=True)
    done = subprocess.run(
        [sys.executable, *map(str, command)],
        cwd=folder,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=250,
    )
    assert done.returncode == 0, done.stdout
    return [path.read_text() for path in sorted(folder.glob("digest*"))], done.stdout


@pytest.mark.end_to_end
def test_schedule_free_equals_plain_pytorch_after_kills(tmp_path):
    torchrun = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2")
    plain, _ = run(tmp_path / "plain", *torchrun, JOB, "plain", "cpu", 14)
    assert len(plain) == 2
    job = tmp_path, "--nproc-per-node=2", JOB, "ftrain", "cpu"
    # Every snapshot follows an evaluation, and the next step begins by writing.
    first = run_launch(*job, 9, 5, 8, script=None, checks=["exact", "exact"])
    assert "skipped" not in first.shown
    assert (
        "step 9"
        in run_launch(job[0], "--continue", *job[1:], 14, 11, script=None, checks=["exact"]).shown
    )
    assert [path.read_text() for path in sorted(tmp_path.glob("digest*"))] == plain


LATE_SNAPSHOT = """
import torch, ftrain
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters())
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=4)
for step, _ in session.steps():
    model(torch.ones(4)).sum().backward()
    if step < 3:
        optimizer.step()
    else:
        torch.nn.init.zeros_(model.bias)
"""


@pytest.mark.end_to_end
def test_a_boundary_is_not_saved_late_if_the_script_has_written_since(tmp_path):
    (tmp_path / "train.py").write_text(LATE_SNAPSHOT)
    shown = run_launch(tmp_path, "snapshot.every_steps=2", lapses=("final",)).shown
    assert "step 3 gets no snapshot, because model/bias was written to" in shown
    assert [one.step for one in DurableStore(tmp_path / "run" / "checkpoints").versions()] == [2]

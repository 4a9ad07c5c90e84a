"""A job that is stopped during long work loses at most one step."""

import pytest
from forked_script import imported, python
from launching import run_launch

from ftrain.checkpoint.storage.durable import DurableStore

HEAD = """
import os, signal, sys, time, torch, ftrain
import torch.distributed as dist
launched = "RANK" in os.environ
torch.manual_seed(0)
model = trained = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.2))
if launched:
    dist.init_process_group("gloo")
    trained = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
session = ftrain.Session(model=trained, optimizer=optimizer, data=[torch.ones(3, 4)] * 10,
                         total_steps=70, config=None if launched else ["launch.run_dir=run"])
print(session.step)
def train(batch):
    trained(batch).square().mean().backward(); optimizer.step(); optimizer.zero_grad()
def evaluate(stop):
    if launched and stop and not dist.get_rank():
        os.kill(os.getppid(), signal.SIGUSR1)
    time.sleep(launched * (600 if stop else 3))
"""
SHOW = "print([one.tolist() for one in model.parameters()])"
# The loop, the step that the stop saves, and the steps of all snapshots.
LONG_WORK = {
    "in every 20th step, on one rank": (
        """
for step, batch in session.steps():
    if step == 60:
        open("went on", "w").close()
    train(batch)
    if step % 20 == 19 and os.environ.get("RANK") == "0":
        with session.phase("evaluate"):
            # If the stop found rank 1 still before step 60, it would snapshot that boundary too.
            while step == 59 and not os.path.exists("went on"):
                time.sleep(0.01)
            evaluate(step == 59)
""",
        59,
        [0, 59],
    ),
    "after a break in the last epoch": (
        """
for epoch in session.epochs(5):
    for step, batch in session.steps():
        train(batch)
        if step == 44: break
    if epoch == 4:
        evaluate(True)
""",
        45,
        [0, 10, 45],
    ),
    "after some epochs": (
        """
for epoch in session.epochs():
    for step, batch in session.steps():
        train(batch)
    if epoch == 4:
        with session.phase("evaluate"):
            evaluate(True)
""",
        50,
        [0, 10, 50],
    ),
}
RECORD = """
backend = session._lifecycle.generation.backend
def capture(step, *arguments, original=backend.capture, **named):
    if (kept := original(step, *arguments, **named)) and launched:
        open(f"snapshots{dist.get_rank()}", "a").write(f"{step} ")
    return kept
backend.capture = capture
"""


@pytest.mark.end_to_end
@pytest.mark.parametrize("case", LONG_WORK)
def test_a_stop_in_long_work_loses_at_most_one_step(tmp_path, case):
    loop, step, snapshots = LONG_WORK[case]
    (tmp_path / "train.py").write_text(HEAD + RECORD + loop + SHOW)
    tokens = "--nproc-per-node=2", "snapshot.every_steps=1000", "launch.stop_grace_s=10"
    run_launch(tmp_path, *tokens, code=75)
    assert DurableStore(tmp_path / "run" / "checkpoints").versions()[0].step == step
    for number in range(2):
        assert list(map(int, (tmp_path / f"snapshots{number}").read_text().split())) == snapshots
    (folder := tmp_path / "whole").mkdir()
    with imported():
        whole, resumed = (python(one, str(tmp_path / "train.py")) for one in (folder, tmp_path))
    assert resumed.stdout.split("\n") == [str(step), *whole.stdout.split("\n")[1:]], resumed.stderr

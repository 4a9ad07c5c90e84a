"""With an interval between snapshots, training goes on while a large one is hashed."""

import re

import pytest
from launching import run_launch

SCRIPT = """
import copy, os, signal, threading, torch, ftrain
from ftrain.checkpoint.capture import chunk_copier

def train(model, optimizer):
    model(torch.ones(2048)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()

model = torch.nn.Linear(2048, 2200)
plain = copy.deepcopy(model)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=12)
first = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
may_hash, digest_of = threading.Event(), chunk_copier.digest_of
may_hash.set()
chunk_copier.digest_of = lambda data: may_hash.wait() and digest_of(data)
for step, _ in session.steps():
    train(model, optimizer)
    print("trained", step, flush=True)
    if first and step in (3, 7):  # the next snapshot is not hashed
        while session.statistics().captured_step < step - 3:
            os.sched_yield()
        may_hash.clear()
    if first and step == 6:  # until three updates later
        may_hash.set()
    if first and step == 10:  # or ever
        os.kill(os.getpid(), signal.SIGKILL)
optimizer = torch.optim.SGD(plain.parameters(), lr=1e-3)
for _ in range(12):
    train(plain, optimizer)
print("exact", torch.equal(model.weight, plain.weight))
"""


@pytest.mark.end_to_end
def test_a_snapshot_that_was_hashed_beside_later_updates_restores_exactly(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    options = "snapshot.every_steps=4", "snapshot.barrier_s_max=1000"
    shown = run_launch(tmp_path, *options, checks=["exact"]).shown
    steps = [int(step) for step in re.findall(r"trained (\d+)", shown)]
    assert steps == [*range(11), *range(4, 12)], shown
    assert "exact True" in shown

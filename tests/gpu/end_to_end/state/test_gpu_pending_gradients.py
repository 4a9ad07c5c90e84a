"""Pending gradients on a GPU, and an epoch's start that writes to the weights."""

import pytest
from launching import launched

SCRIPT = """
import os, pathlib, torch, ftrain
from ftrain.runtime.state import training_state
training_state.INLINE_BYTES_MAX = 0  # the gradients are tensors of the snapshot, as large ones are

def build():
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(32, 32), torch.nn.Linear(32, 1)).cuda()
    return model, [torch.optim.SGD(layer.parameters(), 0.01, 0.9) for layer in model]

def train(model, slow, fast, step):
    model(torch.full((2, 32), step / 8, device="cuda")).square().mean().backward()
    for optimizer in (fast, slow) if step % 4 == 3 else (fast,):
        optimizer.step()
        optimizer.zero_grad()

model, optimizers = build()
session = ftrain.Session(model=model, optimizer=optimizers, data=range(9))
for _ in session.epochs(1):
    model[0].weight.data.mul_(0.5)
    optimizers[1].state.clear()
    for step, _ in session.steps():
        train(model, *optimizers, step)
        if step == 6 and not os.path.exists("killed"):
            pathlib.Path("killed").touch()
            os.kill(os.getpid(), 9)
plain, optimizers = build()
plain[0].weight.data.mul_(0.5)
for step in range(9):
    train(plain, *optimizers, step)
print("equal:", all(map(torch.equal, model.parameters(), plain.parameters())))
"""


@pytest.mark.end_to_end
def test_a_killed_job_ends_as_without_ftrain(tmp_path):
    with launched(tmp_path, SCRIPT, "snapshot.every_steps=1") as launch:
        assert launch.wait(280) == 0
        (incident,) = launch.events("incident")
        assert incident["restore"]["version"]["step"] in (5, 6)
        assert "equal: True" in launch.shown

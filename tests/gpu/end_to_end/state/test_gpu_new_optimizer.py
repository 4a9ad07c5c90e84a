"""An optimizer that is not registered waits for the copy from the GPU, as the others do."""

import shutil

import pytest
from launching import launched
from locations import GPU_SCRIPTS

SCRIPT = """
import copy, os, torch, ftrain
from gpu_controls import slow_side_streams

def train(model):
    model(torch.ones(96, device="cuda")).square().mean().backward()
    torch.optim.SGD(model.parameters(), 0.1).step()
    model.zero_grad()

model = torch.nn.Linear(96, 96).cuda()
plain = copy.deepcopy(model)
session = ftrain.Session(model=model, optimizer=torch.optim.SGD([model.bias]), total_steps=9)
with slow_side_streams(0.1):
    for step, _ in session.steps():
        train(model)
        if step == 7 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            session._lifecycle.generation.backend.drain()
            os.kill(os.getpid(), 9)
for _ in range(9):
    train(plain)
assert all(map(torch.equal, model.parameters(), plain.parameters()))
"""


@pytest.mark.end_to_end
@pytest.mark.emulated_only
def test_its_updates_do_not_overtake_a_snapshot(tmp_path):
    shutil.copy(GPU_SCRIPTS / "gpu_controls.py", tmp_path)
    with launched(tmp_path, SCRIPT, checks=["unchecked"]) as launch:
        assert launch.wait(240) == 0
        assert launch.events("incident")[0]["restore"]["version"]["step"] == 6
        assert "changed between the start of a step" not in launch.shown

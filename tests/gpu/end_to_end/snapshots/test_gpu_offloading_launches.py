"""A job that offloads its state between steps stops and resumes exactly."""

import shutil

import pytest
import test_gpu_offloading
from launching import launched
from locations import GPU_SCRIPTS
from resume_runs import until

without_the_garbage_collector = test_gpu_offloading.without_the_garbage_collector


SCRIPT = """
import time, torch, ftrain
from contextlib import ExitStack
from offloading import moved, resized

def build():
    torch.manual_seed(0)
    model = torch.nn.Linear(32, 32).cuda()
    return model, torch.optim.Adam(model.parameters())

def train(model, optimizer):
    model(torch.ones(32, device="cuda")).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()

model, optimizer = build()
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=12)
offloaded, is_first = ExitStack(), session.step == 0
for step, _ in session.steps():
    offloaded.close()
    train(model, optimizer)
    if step == 2:  # over a boundary that is due for a snapshot
        offloaded.enter_context(resized(model.parameters()))
    elif step > 2:
        offloaded.enter_context(moved(optimizer, model))
    if step == 6 and is_first:
        open("offloaded", "w").close()
        while not session.stopping:
            time.sleep(0.01)
offloaded.close()
plain = build()
for _ in range(12):
    train(*plain)
assert all(map(torch.equal, model.parameters(), plain[0].parameters()))
"""


@pytest.mark.end_to_end
def test_a_job_that_is_offloaded_between_its_steps_stops_and_resumes_exactly(tmp_path):
    shutil.copy(GPU_SCRIPTS / "offloading.py", tmp_path)
    with launched(tmp_path, SCRIPT) as launch:
        until(launch, (tmp_path / "offloaded").exists)
        launch.popen.terminate()
        assert launch.wait(240) == 75
        assert "some steps get no snapshot, because model/weight is a tensor" in launch.shown
    with launched(tmp_path, SCRIPT) as launch:
        assert launch.wait(240) == 0
        assert launch.events("formation")[-1]["formation"]["restore"]["version"]["step"] >= 7

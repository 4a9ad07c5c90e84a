"""A job that stops before Slurm's time limit has saved by then."""

import signal
import time

import pytest
import test_time_limit
from launching import launched, wait_for

TRAINS = """
import pathlib, time, torch, ftrain
model = torch.nn.Linear(1024, 512)  # 6.3 MB with Adam
optimizer = torch.optim.AdamW(model.parameters())
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=10**6)
for step, _ in session.steps():
    model(torch.ones(1024)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.1)
    if step == 0:
        pathlib.Path("end").write_text(f"7 {int(time.time()) + 54}")
"""


end_file = test_time_limit.end_file


@pytest.mark.end_to_end
@pytest.mark.waits
def test_a_save_that_outlasts_the_grace_period_is_complete_before_the_limit(tmp_path, end_file):
    slow = ("checkpoint.bytes_per_s_max=7e5", "launch.stop_grace_s=2")
    env = {"SLURM_JOB_END_TIME": str(int(time.time()) + 20)}  # the script extends it
    with launched(tmp_path, TRAINS, *slow, env=env) as launch:
        wait_for(lambda: "stopping for a checkpoint" in launch.shown, 180)
        end_s = int(end_file.read_text().split()[1])
        end_file.write_text(f"7 {end_s + 600}")  # for a busy machine
        launch.popen.send_signal(signal.SIGUSR1)  # starts the grace period
        assert launch.wait() == 75
    assert "The batch script must then requeue the job" in launch.shown
    assert "stopped (time limit) with step" in launch.shown
    (written,) = launch.events("written")
    assert written["data"]["seconds"] > 2 + 5
    (stop,) = (one for one in launch.events("info") if "time limit is in" in one["text"])
    assert int(env["SLURM_JOB_END_TIME"]) < stop["wall_s"] < end_s

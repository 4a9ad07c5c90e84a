"""``preset=watch`` with a trainer whose hosts run ahead of their GPUs."""

import signal
import subprocess

import pytest
from launching import wait_for
from unknown_trainer_runs import DUTIES, trainer, verdicts

pytestmark = [pytest.mark.gpus(3, shared=False), pytest.mark.end_to_end, pytest.mark.emulated_only]


def test_a_busy_gpu_and_a_lost_one_are_named_and_the_ranks_are_left_alone(tmp_path):
    plan = {"step_s": 0.2, "steps": 30, "events": {15: DUTIES[15], 25: ("lose_gpu", 0)}}
    with trainer(tmp_path, "preset=watch", "launch.stop_grace_s=3", **plan) as launch:
        [action] = wait_for(lambda: launch.events("would_have"), 200)
        wait_for(lambda: "GPU 1 of node 1 is lost" in launch.shown)
        with pytest.raises(subprocess.TimeoutExpired):  # more than twice the hang timeout
            launch.popen.wait(8)
        launch.popen.send_signal(signal.SIGTERM)
        assert launch.wait() == 1
    assert (action["data"]["action"], action["data"]["ranks"]) == ("restart", [1])
    assert verdicts(launch, step=15, ranks=[0], action="report")
    assert len(launch.events("formation")) == 1
    assert not launch.events("quarantine")

"""What NCCL's watchdog has aborted is never saved, whatever the script has set."""

import subprocess
import sys

import pytest
from launching import Launch
from locations import GPU_SCRIPTS

JOB = GPU_SCRIPTS / "aborted_collective_job.py"
TIMEOUT_S = 280
pytestmark = [pytest.mark.end_to_end, pytest.mark.gpus(2)]


def weights(folder):
    return [float((folder / f"weight-{rank}").read_text()) for rank in (0, 1)]


@pytest.mark.parametrize("handling", ["1", "2"])
def test_the_restart_continues_from_before_the_aborted_collective(tmp_path, handling):
    tokens = "--nproc-per-node=2", "snapshot.every_steps=1", "snapshot.overhead_max=1"
    with Launch(tmp_path, *tokens, script=JOB, arguments=[handling]) as launch:
        assert launch.wait(TIMEOUT_S) == 0
    assert weights(tmp_path) == [24, 24], launch.shown
    assert len(launch.events("incident")) == 1
    assert launch.shown.count(f"with TORCH_NCCL_ASYNC_ERROR_HANDLING={handling}, a rank") == 1


def test_ranks_under_torchrun_publish_no_checkpoint_of_it(tmp_path):
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"]
    command += ["--standalone", "--local-addr=127.0.0.1", JOB, "2"]
    codes = [subprocess.run(command, cwd=tmp_path, timeout=TIMEOUT_S).returncode for _ in range(2)]
    assert (codes, weights(tmp_path)) == ([1, 0], [24, 24])

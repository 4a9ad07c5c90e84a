"""A restore may take longer than NCCL's timeout."""

import pytest
from launching import run_launch
from locations import SCRIPTS

JOB = SCRIPTS / "pytorch/long_restore_job.py"

pytestmark = [pytest.mark.gpus(2), pytest.mark.timeout(600)]


@pytest.mark.end_to_end
def test_a_restart_and_a_new_launch_outlast_the_timeout(tmp_path):
    kill = "faults.kind=sigkill", "faults.rank=1", "faults.at_step=8"
    ranks = "--nproc-per-node=2"
    first = run_launch(tmp_path, ranks, *kill, script=JOB, arguments=("cuda", 12, "2:sleep"))
    assert "attempt 2 took longer than the timeout" in first.shown
    [incident] = first.events("incident")
    assert incident["restore"]["level"] == "memory"
    second = run_launch(tmp_path, ranks, "--continue", script=JOB, arguments=("cuda", 15, "3:disk"))
    assert "attempt 3 took longer than the timeout" in second.shown
    assert not second.events("incident")

"""A restore may take longer than the process group's timeout, unless it is stuck."""

import subprocess
import sys

import pytest
from in_place_runs import IN_PLACE
from launching import run_launch
from locations import SCRIPTS

JOB = SCRIPTS / "pytorch/long_restore_job.py"
RANKS = "--nproc-per-node=2", "snapshot.chunk_bytes=65536"
KILL = "faults.kind=sigkill", "faults.rank=1", "faults.at_step=8"
LONG = "attempt {} took longer than the timeout"

pytestmark = [pytest.mark.end_to_end, pytest.mark.timeout(400)]


def run(folder, steps, ways, *tokens, **options):
    arguments = "cpu", steps, *ways.split()
    return run_launch(folder, *tokens, script=JOB, arguments=arguments, **options)


def test_a_restart_and_a_new_launch_outlast_the_timeout(tmp_path):
    first = run(tmp_path, 12, "2:sleep", *RANKS, *KILL, checks="exact")
    assert LONG.format(2) in first.shown
    assert [one["restore"]["level"] for one in first.events("incident")] == ["memory"]
    # The read takes more than twice as long as a rank may go without progress.
    second = run(tmp_path, 15, "3:disk", "--continue", *RANKS, "detection.user_stall_s=4")
    assert LONG.format(3) in second.shown
    assert not second.events("incident")


def test_a_rank_that_is_stuck_or_dies_in_its_restore_is_restarted(tmp_path):
    limits = "detection.user_stall_s=8", "detection.node_failures_max=0"
    launch = run(tmp_path, 12, "2:stuck 3:exit", *RANKS, *KILL, *limits)
    assert "rank 1 (node 0) failed: no progress in phase restoring" in launch.shown
    assert "rank 1 (node 0) died: exit code 3" in launch.shown
    assert "Timed out" not in launch.shown


@pytest.mark.parametrize("kind", ["sigkill", "nan_once"])
def test_ranks_that_stay_in_place_wait(tmp_path, kind):
    fault = f"faults.kind={kind}", *KILL[1:]
    launch = run(tmp_path, 18, "in_place: 2:sleep", *RANKS, *IN_PLACE, *fault)
    assert [one["in_place"] for one in launch.events("incident")] == [True]


def test_a_new_node_is_slow_to_fetch_the_replicated_weights(tmp_path):
    lost = "faults.kind=node", "faults.node=1", "faults.at_step=8"
    tokens = "--local-nodes=2", "--nproc-per-node=1", *lost
    launch = run(tmp_path, 12, "replicated: 2:manager", *tokens, checks="exact")
    assert LONG.format(2) in launch.shown
    assert [one["restore"]["level"] for one in launch.events("incident")] == ["memory"]


def test_a_slow_read_under_torchrun(tmp_path):
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"]
    command += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    for arguments in (["3"], ["6", "1:disk"]):
        done = subprocess.run(
            [*command, JOB, "cpu", *arguments], cwd=tmp_path, capture_output=True, text=True
        )
        assert done.returncode == 0, done.stderr
    assert LONG.format(1) in done.stdout

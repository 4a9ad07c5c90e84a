"""Agents and the coordinator, with real processes and real kills, under the real front."""

from __future__ import annotations

import os
import re
import signal

import pytest
from launching import Launch, run_launch, wait_for
from locations import SCRIPTS
from serving import gone

from ftrain.recovery.node_file import node_file_path, read_node_file

# It records no fingerprints.
STEPPER = {"script": SCRIPTS / "pytorch/stepper.py", "checks": "unchecked"}


def running(launch, node=0, after=0):
    """The node, once its ranks run the newest generation, and that is newer than ``after``."""

    def complete():
        assert launch.popen.poll() is None
        phases = [event["data"] for event in launch.events("phase")]
        found = read_node_file(node_file_path(launch.run_dir, node))
        newest = found and phases[-1:] == [{"phase": "running", "epoch": found.epoch}]
        ranks = 2 if "--nproc-per-node=2" in launch.popen.args else 1
        return newest and found.epoch > after and len(found.ranks) == ranks and found

    return wait_for(complete, 90)


def kill_rank(launch, number=signal.SIGKILL):
    """Signal node 0's last rank, and wait until the job runs again."""
    before = running(launch)
    os.kill(before.ranks[-1].pid, number)
    after = running(launch, after=before.epoch)
    assert all(gone(rank.pid) for rank in before.ranks)
    assert {rank.pid for rank in before.ranks}.isdisjoint(rank.pid for rank in after.ranks)
    return after


@pytest.mark.end_to_end
def test_killed_and_stopped_ranks_come_back_and_say_so(tmp_path):
    tokens = "--nproc-per-node=2", "--max-restarts=9", "detection.hang_s=2"
    with Launch(tmp_path, *tokens, **STEPPER) as launch:
        for number in (signal.SIGKILL, signal.SIGKILL, signal.SIGSTOP):
            kill_rank(launch, number)
        (tmp_path / "finish").touch()
        assert launch.wait() == 0
    incidents = launch.events("incident")
    assert [one["failures"][0]["kind"] for one in incidents] == ["signal", "signal", "stopped"]
    for incident in incidents[:2]:
        assert re.fullmatch(
            r"step \d+: rank 1 \(node 0\) died: SIGKILL\. Restarted from the beginning in "
            r"[\d.]+ s; \d+ steps? recomputed\. Check: unchecked .+\.",
            incident["text"],
        )
        assert incident["text"] in launch.shown
        assert list(incident["phases_s"]) == [
            "stopped",
            "forked",
            "script",
            "formed",
            "restored",
            "stepped",
        ]
    last = sorted((launch.run_dir / "logs").glob("*/attempt_4/*/stdout.log"))
    assert [log.parent.name for log in last] == ["0", "1"]
    assert last[1].read_text() == "rank 1 restart 3\n"
    assert "[node0 rank1] rank 1 restart 3\n" in launch.shown
    summary = launch.events("summary")[0]["data"]["rows"]
    assert summary["incidents"] == 3


@pytest.mark.end_to_end
def test_every_other_process_may_die_and_none_outlives_the_supervisor(tmp_path):
    tokens = "--local-nodes=2", "--max-restarts=9", "detection.node_lease_s=600"
    with Launch(tmp_path, *tokens, **STEPPER) as launch:
        first = running(launch)
        os.kill(first.worker_server_pid, signal.SIGKILL)
        os.kill(first.smp_pid, signal.SIGKILL)
        launch.kill("ftrain.launch.coordinator")
        wait_for(lambda: len(launch.events("launch")) == 2)
        wait_for(lambda: running(launch).smp_pid not in (0, first.smp_pid))
        wait_for(lambda: running(launch).worker_server_pid not in (0, first.worker_server_pid))
        second = running(launch)
        assert (second.ranks, second.epoch) == (first.ranks, first.epoch)
        assert kill_rank(launch).epoch == first.epoch + 1

        victim = running(launch, 1)
        os.kill(victim.agent_pid, signal.SIGKILL)
        assert all(gone(pid) for pid in victim.pids)
        assert running(launch, 1, after=victim.epoch).incarnation > victim.incarnation
        assert running(launch).agent_pid == first.agent_pid
        assert len(launch.processes()) >= 1 + 2 * 4
        kill_rank(launch)  # the stepper's incident is logged when its generation ends
        wait_for(lambda: "node 1 was lost: SIGKILL. Restarted from the beginning" in launch.shown)
        wait_for(lambda: len(launch.events("incident")) == 2)
        launch.popen.kill()
        assert launch.gone_after(10)


@pytest.mark.end_to_end
def test_exception_is_shown_once_and_ends_the_job(tmp_path):
    (tmp_path / "raise0").touch()
    (tmp_path / "raise1").touch()
    launch = run_launch(tmp_path, "--nproc-per-node=2", "--max-restarts=2", code=1, **STEPPER)
    assert launch.shown.count("ValueError: told to\n") == 1, launch.shown
    assert re.search(r"rank \d \(node 0\)(, rank \d \(node 0\))? raised:", launch.shown)
    assert "rank_main" not in launch.shown
    assert launch.shown.count("Traceback") == 1
    last = launch.shown.splitlines()[-1]
    assert "raised ValueError: told to: 3 failures in a row without getting any further" in last
    with open(last.rpartition("'s log: ")[2]) as log:
        assert log.read().endswith("ValueError: told to\n")
    assert re.search(
        r"the start failed: rank .+ raised ValueError: told to; trying again \(restart 1 of 2\)\n"
        r"(.+\n)*?the restart failed: rank .+ the same error; trying again \(restart 2 of 2\)\n",
        launch.shown,
    ), launch.shown
    rows = launch.events("summary")[0]["data"]["rows"]
    assert (rows["incidents"], rows["restarts"]) == (1, "2 (3 of 3 starts failed)")
    lost = re.search(r"start (\S+), restarts (\S+),", rows["time lost"])
    assert lost
    assert min(map(float, lost.groups())) > 0.01, rows
    logs = (launch.run_dir / "logs").glob("*/attempt_1/*/stderr.log")
    assert any("ValueError: told to" in log.read_text() for log in logs)


@pytest.mark.end_to_end
def test_graceful_stop_ends_all_ranks_at_one_boundary(tmp_path):
    with Launch(tmp_path, "--nproc-per-node=2", **STEPPER) as launch:
        running(launch)
        launch.popen.terminate()
        # the stepper captures nothing, so there is nothing to save, and that is said
        assert launch.wait() == 1
    logs = sorted((launch.run_dir / "logs").glob("*/attempt_1/*/stdout.log"))
    ends = {log.read_text().splitlines()[1] for log in logs}
    assert len(ends) == 1
    assert ends.pop().startswith("stopped at ")
    assert "a complete snapshot to save" in launch.shown

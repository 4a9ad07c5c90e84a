"""What can't be started is tried again; what never works is not started for ever."""

from __future__ import annotations

import os
import resource
import signal
import time
from pathlib import Path

import pytest
from launching import Launch, launched, wait_for
from missing_calls import OLD_KERNEL, thread_without
from test_front import WAITING, began
from test_memory_short import EVERY_5, TRAIN, assert_trained_exactly, published

from ftrain.launch.common.processes.children import children_of
from ftrain.recovery.node_file import NodeFile, node_file_path, read_node_file

# Imported by every Python process of the launch before anything else.
DIES = """
import os, signal, sys
if "{module}" in sys.orig_argv:
    os.kill(os.getpid(), signal.SIGSEGV)
"""
# Likewise: the processes of one module, on one node or all, can't be imported.
BROKEN = """
import os, sys, time
words = sys.orig_argv + open(f"/proc/{{os.getppid()}}/cmdline").read().split("\\0")
if "{module}" in sys.orig_argv and "{node}" in " ".join(words):
    time.sleep({after_s})
    os.write(2, b"libfoo.so is missing\\n")
    os._exit(1)
"""


def broken(folder, module, node=None, after_s=0):
    """Variables for a launch in which this module's processes can't start."""
    (path := folder / "path").mkdir()
    node = "" if node is None else f"--node {node}"
    (path / "sitecustomize.py").write_text(BROKEN.format(module=module, node=node, after_s=after_s))
    return {"PYTHONPATH": os.pathsep.join(filter(None, [str(path), os.getenv("PYTHONPATH")]))}


def limit_descriptors(pid: int, limit: int) -> int:
    """Leave a process as many; returns what it had."""
    soft, hard = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (limit, hard))
    return soft


def node(launch: Launch) -> NodeFile:
    found = wait_for(lambda: read_node_file(node_file_path(launch.run_dir, 0)))
    assert isinstance(found, NodeFile)
    return found


@pytest.mark.end_to_end
@pytest.mark.waits
def test_an_agent_without_descriptors_keeps_and_restarts_its_ranks(tmp_path: Path) -> None:
    with launched(tmp_path, WAITING, "launch.max_restarts=5") as launch:
        wait_for(lambda: began(launch) and node(launch).ranks)  # nothing is asked of the server
        before = node(launch)
        had = limit_descriptors(before.agent_pid, 3)
        os.kill(before.worker_server_pid, signal.SIGKILL)
        wait_for(lambda: "the fork server can't be started (Too many open fi" in launch.shown)
        os.kill(before.smp_pid, signal.SIGKILL)
        wait_for(lambda: "the snapshot manager can't be started (Too many op" in launch.shown)
        time.sleep(1.2)  # another attempt
        limit_descriptors(before.agent_pid, had)
        wait_for(lambda: node(launch).worker_server_pid not in (0, before.worker_server_pid))
        wait_for(lambda: node(launch).smp_pid not in (0, before.smp_pid))
        assert (node(launch).agent_pid, node(launch).ranks) == (before.agent_pid, before.ranks)
        assert launch.shown.count("can't be started") == 2
        assert len(began(launch)) == 1

        wait_for(lambda: children_of(node(launch).worker_server_pid))  # it is ready
        limit_descriptors(before.agent_pid, 3)  # it can't even look for what ranks leave behind
        earlier = len(launch.shown)
        os.kill(before.ranks[0].pid, signal.SIGKILL)
        wait_for(lambda: "Too many open files" in launch.shown[earlier:])
        limit_descriptors(before.agent_pid, had)
        wait_for(lambda: len(began(launch)) == 2)
        assert node(launch).agent_pid == before.agent_pid
        (tmp_path / "go-on").touch()
        assert launch.wait() == 0


@pytest.mark.end_to_end
def test_a_front_without_descriptors_starts_the_agent_later(tmp_path: Path) -> None:
    with launched(tmp_path, WAITING) as launch:
        wait_for(lambda: began(launch))
        had = limit_descriptors(launch.popen.pid, 3)
        for module in ("ftrain.launch.agent", "ftrain.launch.coordinator"):
            launch.kill(module)
        said = ("the agent of node 0 can't be", "the coordinator can't be started (Too many open")
        wait_for(lambda: all(words in launch.shown for words in said))
        time.sleep(1.2)  # another attempt
        limit_descriptors(launch.popen.pid, had)
        wait_for(lambda: len(began(launch)) == 2)
        (tmp_path / "go-on").touch()
        assert launch.wait() == 0, launch.shown
        assert launch.shown.count("can't be started") == 2, launch.shown
        assert "Traceback" not in launch.shown


@pytest.mark.end_to_end
def test_ranks_wait_for_a_worker_server_that_is_in_a_crash_loop(tmp_path: Path) -> None:
    """The only restart that is allowed is not used up by the pause between its starts."""
    with launched(tmp_path, WAITING, "--max-restarts", "1") as launch:
        wait_for(lambda: began(launch))
        (rank,) = wait_for(lambda: node(launch).ranks)
        for _ in range(5):
            pid = wait_for(lambda: node(launch).worker_server_pid)
            os.kill(pid, signal.SIGKILL)
            wait_for(lambda old=pid: node(launch).worker_server_pid != old)
        os.kill(rank.pid, signal.SIGKILL)
        wait_for(lambda: len(began(launch)) == 2)
        (tmp_path / "go-on").touch()
        assert launch.wait() == 0, launch.shown


@pytest.mark.end_to_end
@pytest.mark.waits
def test_a_stop_while_the_worker_server_hangs_ends_the_job(tmp_path: Path) -> None:
    """Its ranks were about to be started again."""
    never = ("launch.stop_grace_s=600", "detection.node_lease_s=600")  # neither is waited out
    with launched(tmp_path, WAITING, *never) as launch:
        wait_for(lambda: began(launch) and node(launch).ranks)
        server, (rank,) = node(launch).worker_server_pid, node(launch).ranks
        wait_for(lambda: children_of(server))
        os.kill(server, signal.SIGSTOP)  # first, or it might replace its child meanwhile
        for pid in children_of(server):
            os.kill(pid, signal.SIGSTOP)
        os.kill(rank.pid, signal.SIGKILL)
        phases = launch.run_dir / "events.jsonl"
        wait_for(lambda: phases.read_text().count('"phase":"starting"') == 2)
        launch.popen.send_signal(signal.SIGINT)
        assert launch.wait(60) == 75, launch.shown
        assert "stopped (Ctrl-C) with nothing to save" in launch.shown


@pytest.mark.end_to_end
@pytest.mark.parametrize("name", [pytest.param("coordinator", marks=pytest.mark.soak), "agent"])
@pytest.mark.waits
def test_what_dies_of_a_signal_at_its_start_is_not_started_for_ever(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    path = tmp_path / "path"
    path.mkdir()
    (path / "sitecustomize.py").write_text(DIES.format(module=f"ftrain.launch.{name}"))
    monkeypatch.setenv("PYTHONPATH", str(path), prepend=os.pathsep)
    began_s = time.monotonic()
    with launched(tmp_path, WAITING) as launch:
        assert launch.wait() == 1, launch.shown
        assert time.monotonic() - began_s > 3  # there are pauses
        assert launch.gone_after(0)
        assert "ended 6 times right after its start, with SIGSEGV" in launch.shown


@pytest.mark.end_to_end
@pytest.mark.waits
def test_a_coordinator_that_can_not_work_here_is_wrong_usage(tmp_path: Path) -> None:
    (tmp_path / "run" / "state" / "epoch").mkdir(parents=True)
    with launched(tmp_path, WAITING) as launch:
        assert launch.wait() == 2, launch.shown
        assert launch.gone_after(0)
        (line,) = launch.shown.splitlines()
        assert line.startswith(f"ftrain: coordinator: {tmp_path}/run/state/epoch can't be used")


@pytest.mark.soak
@pytest.mark.waits
def test_a_replica_group_has_the_same_crash_loop_limit(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(DIES.format(module="fleet.group=0"))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with launched(tmp_path, WAITING, "--replica-groups=1") as launch:
        assert launch.wait() == 1, launch.shown
        assert launch.gone_after(0)
        assert "group 0 ended 6 times right after its start, with SIGSEGV" in launch.shown


@pytest.mark.end_to_end
@pytest.mark.waits
@pytest.mark.parametrize(
    ("module", "name", "after_s", "settings"),
    [
        ("ftrain.launch.worker.fork_server", "fork server", 0, ()),
        ("ftrain.snapshot.manager", "snapshot manager", 0, ("checkpoint=off",)),
        ("ftrain.launch.agent", "agent of node 0", 3.5, ()),
        (
            "ftrain.launch.coordinator.fleet_coordinator",
            "fleet's coordinator",
            3.5,
            ("--replica-groups=1",),
        ),
    ],
    ids=["fork server", "snapshot manager", "slow agent", "slow coordinator"],
)
def test_what_can_not_start_ends_the_launch(tmp_path, module, name, after_s, settings):
    env = broken(tmp_path, module, after_s=after_s)
    with launched(tmp_path, WAITING, *settings, env=env) as launch:
        assert launch.wait(120) == 1, launch.shown
        assert launch.gone_after(0)
    assert launch.shown.count("libfoo.so is missing") == 3
    assert f"the {name} ended 3 times right after its start, with exit code 1" in launch.shown


@pytest.mark.end_to_end
def test_a_spare_replaces_a_node_that_can_not_start(tmp_path):
    env = broken(tmp_path, "ftrain.launch.worker.fork_server", node=0)
    options = "--local-nodes=2", "--spares=1", "launch.threads_per_rank=1"
    with launched(tmp_path, TRAIN, *options, env=env) as launch:
        assert launch.wait(240) == 0, launch.shown
    assert launch.shown.count("libfoo.so is missing") == 3
    assert_trained_exactly(tmp_path)


@pytest.mark.end_to_end
@pytest.mark.parametrize("after_s", [0, 5], ids=["before the ranks", "while they wait"])
def test_ranks_write_checkpoints_if_a_snapshot_manager_can_not_start(tmp_path, after_s):
    """The one restart is left for the kill, after which both nodes restore the same checkpoint."""
    env = broken(tmp_path, "ftrain.snapshot.manager", node=1, after_s=after_s)
    options = "--local-nodes=2", *EVERY_5, "--max-restarts=1", "launch.threads_per_rank=1"
    (tmp_path / "kill7").touch()
    with launched(tmp_path, TRAIN, *options, env=env) as launch:
        assert launch.wait(240) == 0, launch.shown
    assert launch.shown.count("libfoo.so is missing") == 3
    assert launch.shown.count("goes on without snapshots") == 1
    assert published(tmp_path) == [5, 10, 15, 20]
    assert_trained_exactly(tmp_path)


@pytest.mark.end_to_end
@pytest.mark.usefixtures("cold_start")
def test_without_pidfds_a_job_recovers_from_an_injected_kill_and_uploads(tmp_path):
    def launch_job():
        kill = "faults=kill_rank", "faults.at_step=8"
        options = "--nproc-per-node=2", "launch.threads_per_rank=1", f"checkpoint.remote={remote}"
        with launched(tmp_path, TRAIN, *kill, *options) as launch:
            assert launch.wait(240) == 0, launch.shown
        return launch.shown

    remote = (tmp_path / "bucket").as_uri()
    with thread_without(OLD_KERNEL) as thread:
        assert "SIGKILL" in thread.submit(launch_job).result()
    assert list((tmp_path / "bucket").rglob("20.json"))
    assert_trained_exactly(tmp_path)

"""``ftrain launch`` from end to end with scripts that hold no model."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from pathlib import Path

import pytest
from launching import Launch, launched, run_launch, wait_for
from small_disk import small_disk

from ftrain.launch.common.processes.children import children_of
from ftrain.recovery.injection.coordinator_hold import hold_coordinator, let_go
from ftrain.recovery.node_file import node_file_path, read_node_file

HELLO = """
import os, sys
print("hello from rank", os.environ["RANK"], "of", os.environ["WORLD_SIZE"], sys.argv[1:])
"""
WAITING = """
import os, pathlib, time
pathlib.Path(f"began-{os.environ['RANK']}-{os.getpid()}").touch()
while not os.path.exists("go-on"):
    time.sleep(0.01)
print("went on")
"""
STEPPING = "import torch\nsgd = torch.optim.SGD([torch.ones(1, requires_grad=True)])"
STEPPING += WAITING.replace("time.sleep(0.01)", "sgd.step(), time.sleep(0.01)")


def began(launch: Launch) -> set[str]:
    """A name for each rank process that began to run the script."""
    return {path.name for path in launch.folder.glob("began-*")}


@pytest.mark.end_to_end
def test_scripts_run_to_their_end_and_a_wrappers_sidecar_is_left_alone(tmp_path: Path) -> None:
    wrapper = "bash", "-c", 'sleep 600 & echo $! > sidecar; exec "$@"', "bash"
    with launched(
        tmp_path, HELLO, "--nproc-per-node=2", "--local-nodes=2", prefix=wrapper
    ) as launch:
        assert launch.wait() == 0, launch.shown
        sidecar = int((tmp_path / "sidecar").read_text())
        assert list(launch.processes()) == [sidecar]
        os.kill(sidecar, signal.SIGKILL)
        for rank in range(4):
            assert f"hello from rank {rank} of 4 []" in launch.shown
        assert launch.shown.count("the script made no ftrain.Session, so it has no snapshots") == 1


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("source", "words"),
    [
        ("import sys; sys.exit(3)", "exit code 3"),
        ("x = 1\nraise ValueError('bad shape')", "ValueError: bad shape"),
    ],
)
def test_a_failing_script(tmp_path: Path, source: str, words: str) -> None:
    with launched(tmp_path, source, "--max-restarts", "0") as launch:
        assert launch.wait() == 1, launch.shown
        assert launch.gone_after(0)
        last, log = launch.shown.splitlines()[-1].split("; rank 0's log: ")
        assert f"{words}: 1 failure, and --max-restarts allows no restart" in last
        for text in (launch.shown, Path(log).read_text()):
            assert text.count("Traceback") == int("ValueError" in words)


@pytest.mark.end_to_end
def test_nothing_outlives_a_killed_front(tmp_path: Path) -> None:
    with launched(tmp_path, WAITING, "--nproc-per-node", "2") as launch:
        wait_for(lambda: len(began(launch)) == 2)
        assert len(launch.processes()) >= 5
        coordinator = launch.pid_of("ftrain.launch.coordinator")
        assert "libtorch" not in Path(f"/proc/{coordinator}/maps").read_text()  # 200 MB
        launch.popen.kill()
        assert launch.gone_after(10.0)


@pytest.mark.end_to_end
def test_ranks_notice_neither_a_dead_coordinator_nor_a_second_launch(tmp_path: Path) -> None:
    with launched(tmp_path, STEPPING) as launch:
        # A new coordinator restarts ranks that have not completed a step yet.
        wait_for(lambda: launch.events("running"))
        hold_coordinator(launch.run_dir, 600.0)
        killed = launch.kill("ftrain.launch.coordinator")
        wait_for(lambda: killed not in launch.processes())
        second = run_launch(tmp_path, code=2)
        assert f"in use by another process (pid {launch.popen.pid})" in second.shown
        assert not any("launch.coordinator" in line for line in launch.processes().values())
        let_go(launch.run_dir)
        assert launch.pid_of("ftrain.launch.coordinator") != killed
        hold_coordinator(launch.run_dir, 0.3)  # as by an injector that is killed before it lets go
        killed = launch.kill("ftrain.launch.coordinator")
        wait_for(lambda: launch.pid_of("ftrain.launch.coordinator") != killed)
        (tmp_path / "go-on").touch()
        assert launch.wait() == 0, launch.shown
        assert len(began(launch)) == 1  # the rank was never restarted


@pytest.mark.end_to_end
def test_a_full_disk_does_not_end_the_job(tmp_path: Path) -> None:
    """The run directory takes nothing more, and then the coordinator dies, and then the agent."""
    with (
        small_disk(tmp_path / "run", "1m") as fill,
        launched(tmp_path, WAITING, "--log-dir", "logs", "checkpoint=off") as launch,
    ):
        wait_for(lambda: began(launch))
        fill(True)
        killed = launch.kill("ftrain.launch.coordinator")
        wait_for(lambda: launch.pid_of("ftrain.launch.coordinator") != killed)
        launch.kill("ftrain.launch.agent")
        wait_for(lambda: len(began(launch)) >= 2)
        assert wait_for(lambda: launch.shown.count("coordinator's state can't be written to")) == 1
        fill(False)
        wait_for(lambda: "the coordinator's state is written to" in launch.shown)
        (tmp_path / "go-on").touch()
        assert launch.wait() == 0, launch.shown
        assert launch.gone_after(0)


@pytest.mark.end_to_end
def test_second_interrupt_forces(tmp_path: Path) -> None:
    with launched(tmp_path, WAITING) as launch:
        wait_for(lambda: began(launch))
        launch.popen.send_signal(signal.SIGINT)
        wait_for(lambda: "saving and stopping" in launch.shown)
        launch.popen.send_signal(signal.SIGINT)
        assert launch.wait(20) == 130
        assert launch.gone_after(0)
        assert "Traceback" not in launch.shown


@pytest.mark.end_to_end
def test_an_interrupt_after_the_end_says_nothing_more(tmp_path: Path) -> None:
    """An agent that is stopped takes the front a while to end."""
    fails = WAITING + "if os.environ['RANK'] == '1': raise ValueError('told to')"
    options = ("--local-nodes", "2", "--max-restarts", "0", "snapshot=off", "checkpoint=off")
    # Not the lease: when that ends, the front kills the agent, and has nothing left to wait for.
    options += ("detection.stop_timeout_s=3",)
    with launched(tmp_path, fails, *options) as launch:
        wait_for(lambda: len(began(launch)) == 2)
        other = wait_for(lambda: read_node_file(node_file_path(launch.run_dir, 0)))
        os.kill(other.agent_pid, signal.SIGSTOP)
        (tmp_path / "go-on").touch()
        wait_for(lambda: "raised ValueError: told to" in launch.shown)
        time.sleep(0.3)  # the end comes in the same moment
        assert launch.popen.poll() is None
        launch.popen.send_signal(signal.SIGINT)
        assert launch.wait(20) == 1, launch.shown
        assert "forced" not in launch.shown


@pytest.mark.end_to_end
def test_a_container_whose_first_process_is_the_launch(tmp_path: Path) -> None:
    """As process 1 it gets the orphans of others; a signal to it stops the job as ever."""
    container = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
    if subprocess.run([*container, "true"], check=False, capture_output=True).returncode:
        pytest.skip("this user can't make a process namespace")
    wrapper = "bash", "-c", '(sleep 600 &) & exec "$@"', "bash"
    with launched(tmp_path, WAITING, prefix=(*container, *wrapper)) as launch:
        wait_for(lambda: began(launch))
        [first] = children_of(launch.popen.pid)
        sleepers = [pid for pid in children_of(first) if _command(pid).startswith(b"sleep")]
        assert len(sleepers) == 1  # not killed when it came
        for _ in range(2):
            os.kill(first, signal.SIGINT)
            wait_for(lambda: "saving and stopping" in launch.shown)
        assert launch.wait(20) == 130


def _command(pid: int) -> bytes:
    return Path(f"/proc/{pid}/cmdline").read_bytes()

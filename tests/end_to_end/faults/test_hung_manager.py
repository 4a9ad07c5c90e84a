"""A snapshot manager that is alive and does nothing is replaced like a dead one."""

from __future__ import annotations

import os
import signal
import time
from contextlib import suppress
from pathlib import Path

import pytest
from launching import wait_for
from small_runs import events, node_file, slots, start

from ftrain.recovery.node_file import node_file_path

pytestmark = pytest.mark.end_to_end


def newest_step(run_dir: Path) -> int:
    """The newest snapshot that the slots of both ranks hold; 0 while there is no manager."""
    try:
        held = [set(slots(node_file(run_dir), rank)) for rank in range(2)]
    except FileNotFoundError, ProcessLookupError:
        return 0
    return max((version.step for version in held[0] & held[1]), default=0)


def train_on(run_dir: Path, before: int) -> None:
    wait_for(lambda: newest_step(run_dir) > before + 5)


@pytest.mark.waits
def test_a_stopped_snapshot_manager_is_replaced_or_finds_what_it_missed(tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    options = ["--nproc-per-node=2"]
    arguments = ["--steps=1000000", "--pause-s=0.05", "--width=16"]
    with start(run_dir, options, arguments, lapses=("snapshot",)) as launch:
        wait_for(node_file_path(run_dir, 0).exists)
        train_on(run_dir, 0)
        stopped, before = node_file(run_dir).smp_pid, newest_step(run_dir)
        os.kill(stopped, signal.SIGSTOP)
        wait_for(lambda: node_file(run_dir).smp_pid not in (0, stopped))
        train_on(run_dir, max(before, newest_step(run_dir)))
        sealed = [newest_step(run_dir)]
        os.kill(node_file(run_dir).ranks[1].pid, signal.SIGKILL)
        wait_for(lambda: events(run_dir, "incident"))
        texts = [event["text"] for event in events(run_dir, "warning")]
        assert sum("does not answer: it is being replaced" in text for text in texts) == 1

        # A snapshot is sealed, and its rank dies, before the manager hears of it.
        train_on(run_dir, newest_step(run_dir))
        node = node_file(run_dir)
        os.kill(node.smp_pid, signal.SIGSTOP)
        time.sleep(0.2)  # about a snapshot interval; any time will do
        sealed.append(newest_step(run_dir))
        os.kill(node.ranks[1].pid, signal.SIGKILL)
        wait_for(lambda: not Path(f"/proc/{node.ranks[1].pid}").exists())
        with suppress(ProcessLookupError):  # it was replaced on a very slow machine
            os.kill(node.smp_pid, signal.SIGCONT)
        wait_for(lambda: events(run_dir, "incident")[1:])
        launch.popen.terminate()
        assert launch.wait() == 75
    for incident, step in zip(events(run_dir, "incident"), sealed, strict=True):
        restore = incident["restore"]
        assert restore["level"] == "memory"
        assert restore["version"]["step"] + restore["check_steps"] >= step > 0, incident


@pytest.mark.waits
def test_a_job_ends_although_only_one_node_captured_its_last_step(tmp_path: Path) -> None:
    """That node waits for a commit that never comes, and must still take the next order."""
    run_dir = tmp_path / "run"
    fault = "{kind:slow_snapshot_manager,at_step:20,node:1,factor:1000,duration_s:14}"
    options = ["--local-nodes", "2", f"faults.schedule=[{fault}]"]
    with start(run_dir, options, ["--steps", "60"], lapses=("snapshot", "final")) as launch:
        assert launch.wait() in (0, 1)  # the checkpoint's own timeout is 600 s
    assert events(run_dir, "published")

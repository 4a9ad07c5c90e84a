"""The run directory's file system stalls for longer than the lease: nobody is lost or blamed."""

from __future__ import annotations

import os
import re
import signal
import time
from pathlib import Path

import pytest
from frozen_disk import freezable_disk
from launching import Launch, launched, rows, wait_for

from ftrain.recovery.node_file import read_node_files

LEASE_S = 3
STALL_S = 7  # longer than every timeout below
STOP_S = 11  # and than an agent waits for its ranks to stop
OPTIONS = (
    *("--local-nodes", "2", f"detection.node_lease_s={LEASE_S}", "checkpoint.every_s=1"),
    *("detection.user_warn_s=3", "detection.user_stall_s=5", "detection.stop_timeout_s=5"),
    *("events.progress_every_s=0.2", "events.progress_piped_every_s=0.2"),
    f"detection.hang_s={LEASE_S}",
    "detection.slow_ratio=20",  # more than a busy machine causes, and less than a stall
)
TRAINING = """
import os, time, torch, ftrain
import torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 2))
optimizer = torch.optim.AdamW(model.parameters())
data = torch.utils.data.DataLoader(torch.ones(100_000, 8), batch_size=2)
session = ftrain.Session(model=model, optimizer=optimizer, data=data, total_steps=10_000)
for step, batch in session.steps():
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    print("step", step, "x" * 30_000)  # soon more than a pipe holds
    time.sleep(0.05)
"""


def step_shown(launch: Launch) -> int:
    return max(map(int, re.findall(r"^step (\d+)", launch.shown, re.MULTILINE)), default=0)


def control_processes(launch: Launch) -> set[int]:
    modules = ("-m ftrain.launch.agent ", "-m ftrain.launch.coordinator ")
    return {pid for pid, line in launch.processes().items() if any(m in line for m in modules)}


def stop(launch: Launch) -> None:
    launch.popen.send_signal(signal.SIGTERM)
    assert launch.wait() == 75
    assert re.search(r"with step \d+ saved", launch.shown)


@pytest.mark.end_to_end
@pytest.mark.waits
def test_training_continues_and_a_recovery_waits_without_losing_a_node(tmp_path: Path) -> None:
    with (
        freezable_disk(tmp_path / "run") as frozen,
        launched(
            tmp_path, TRAINING, *OPTIONS, "--tee", "0", "--redirects", "1", lapses=("checkpoint",)
        ) as launch,
    ):
        wait_for(lambda: launch.events("published"), 120)
        before = control_processes(launch)
        with frozen():
            first, until_s = step_shown(launch), time.monotonic() + 2.5 * LEASE_S
            wait_for(lambda: step_shown(launch) > first + 60 and time.monotonic() > until_s)
            assert "has not answered for" in launch.shown
        wait_for(lambda: "answers again" in launch.shown)
        assert not launch.events("verdict")
        assert "no progress" not in launch.shown
        reached = step_shown(launch)
        for rank in range(2):
            records = launch.run_dir / f"steps/rank{rank}.jsonl"
            wait_for(lambda records=records: len(rows(records)) > reached)
            assert [record["step"] for record in rows(records)][:reached] == list(range(reached))

        node = next(read_node_files(launch.run_dir))
        with frozen():
            os.kill(node.worker_server_pid, signal.SIGKILL)  # its agent rewrites the node file
            os.kill(node.ranks[0].pid, signal.SIGKILL)
            time.sleep(STOP_S)
            assert len(launch.events("formation")) == 1
        wait_for(lambda: launch.events("incident"), 90)
        assert control_processes(launch) == before
        stop(launch)
        formations = launch.events("formation")
        assert [event["formation"]["restore"]["level"] for event in formations[1:]] == ["memory"]
        assert not launch.events("quarantine")
        assert "lease" not in launch.shown
        for rank in range(2):
            (log,) = launch.run_dir.glob(f"logs/*/attempt_1/{rank}/stdout.log")
            printed = re.findall(r"^step (\d+)", log.read_text(), re.MULTILINE)
            assert list(map(int, printed))[:reached] == list(range(reached))


@pytest.mark.end_to_end
@pytest.mark.waits
def test_ranks_that_write_their_own_checkpoint_are_not_blamed(tmp_path: Path) -> None:
    options = (*OPTIONS, "snapshot=off", f"checkpoint.dir={tmp_path}/shared/checkpoints")
    with (
        freezable_disk(tmp_path / "shared") as frozen,
        launched(
            tmp_path, TRAINING, *options, "--tee", "0", "--redirects", "1", lapses=("checkpoint",)
        ) as launch,
    ):
        wait_for(lambda: launch.events("published"), 120)
        with frozen():
            time.sleep(STALL_S)
            published = len(launch.events("published"))
        wait_for(lambda: len(launch.events("published")) > published)
        stop(launch)
        assert len(launch.events("formation")) == 1
        assert not launch.events("verdict")
        assert "no progress" not in launch.shown

"""Step records are written in batches, and a killed rank's successor writes what was waiting."""

import os
import signal
import subprocess
import sys
import time

import pytest
from launching import wait_for

from ftrain.comms.monitoring.events import read_events
from ftrain.comms.monitoring.telemetry import TelemetryPage
from ftrain.runtime.step.monitor import record_batches
from ftrain.runtime.step.monitor.records import StepRecords

pytestmark = pytest.mark.slow

KILLED = """
import os, signal, sys, time, torch
from ftrain.runtime.step.monitor.records import StepRecords
folder, fd, steps, snapshot = sys.argv[1], *map(int, sys.argv[2:])
records = StepRecords(folder, 3, 1, 1 << 26, background=True, telemetry_fd=fd)
for step in range(steps):
    records.step(step, time.monotonic_ns(), 0.1, {}, {"loss": 1 / (step + 1), "t": {"t_ns": 1}})
    if step + 1 == snapshot:
        records.before_snapshot(snapshot)
        path = f"{folder}/steps/rank3.jsonl"
        while not os.path.exists(path) or open(path).read().count("\\n") < snapshot:
            time.sleep(0.01)  # a thread writes them, and a step waits for it only briefly
os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.fixture
def telemetry_fd():
    fd = TelemetryPage.create()
    yield fd
    os.close(fd)


def opened(folder, telemetry_fd, rank=0):
    return StepRecords(folder, rank, 2, 1 << 26, background=True, telemetry_fd=telemetry_fd)


def written(folder, rank=0):
    records = read_events(folder / "steps" / f"rank{rank}.jsonl")
    return [one.get("text") or (one["step"], one.get("loss")) for one in records]


@pytest.mark.parametrize(("steps", "snapshot"), [(7, 4), (9000, 8000)], ids=["few", "wrapped"])
def test_a_successor_of_another_rank_writes_each_waiting_record_once(
    tmp_path, telemetry_fd, steps, snapshot
):
    command = [sys.executable, "-c", KILLED, tmp_path, telemetry_fd, steps, snapshot]
    killed = subprocess.run(map(str, command), pass_fds=[telemetry_fd])
    assert killed.returncode == -signal.SIGKILL
    expected = [(step, 1 / (step + 1)) for step in range(steps)]
    assert written(tmp_path, 3) == expected[:snapshot]
    for _ in range(2):
        opened(tmp_path, telemetry_fd).close()
        wait_for(lambda: len(written(tmp_path, 3)) >= steps)
        assert written(tmp_path, 3) == expected
    assert written(tmp_path) == []


def test_a_record_waits_for_its_batch_and_keeps_its_place(tmp_path, telemetry_fd, monkeypatch):
    monkeypatch.setattr(record_batches, "_BATCH_NS", 3600 * 10**9)
    records = opened(tmp_path, telemetry_fd)
    records.step(0, time.monotonic_ns(), 0.1, {}, {})
    records.poll()
    assert written(tmp_path) == []

    monkeypatch.setattr(record_batches, "_BATCH_NS", 0)
    records.poll()
    deadline_s = time.monotonic() + 30
    while not written(tmp_path):
        assert time.monotonic() < deadline_s
    records.step(1, time.monotonic_ns(), 0.1, {}, {})
    records.note("a phase")
    records.step(2, time.monotonic_ns(), 0.1, {}, {})
    records.close()
    assert written(tmp_path) == [(0, None), (1, None), "a phase", (2, None)]

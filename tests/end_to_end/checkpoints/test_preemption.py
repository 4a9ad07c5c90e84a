"""The grace period: the early warning, what it does not limit, and signals to every process."""

import asyncio
import os
import signal
from contextlib import suppress

import pytest
from launching import launched, wait_for

from ftrain.comms.files.disk_faults import DiskFault, disk_fault
from ftrain.configs.schema import CheckpointConfig, FtrainConfig
from ftrain.launch.coordinator.features.grace import GraceCheck

TRAINS = """
import os, time, torch, ftrain
from torch.utils.data import DataLoader
if __name__ == "__main__":
    model = torch.nn.Linear(1024, 1024)  # 4 MiB
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    loader, other = (DataLoader(torch.ones(10_000, 1024), num_workers=1) for _ in range(2))
    evaluation = iter(other)
    for step, batch in ftrain.Session(model=model, optimizer=optimizer, data=loader).steps():
        model(batch + next(evaluation)).sum().backward()
        if step == 3 and os.path.exists("bug"):
            while not os.path.exists("go-on"):
                time.sleep(0.01)
            raise ValueError("a bug")
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(0.1)
"""


def check_of(folder, **checkpoint):
    warnings = []
    config = FtrainConfig(checkpoint=CheckpointConfig(**checkpoint))
    return GraceCheck(config, folder, warnings.append), warnings


def test_a_checkpoint_must_fit_into_half_the_grace_period(tmp_path):
    check, warnings = check_of(tmp_path)
    for write_s in (15.0, 16.0, 17.0):
        check.measured(write_s)
    (text,) = warnings
    assert "took 16 s, over half of launch.stop_grace_s=30," in text


def test_the_estimate_warns_before_the_first_checkpoint(tmp_path):
    check, warnings = check_of(tmp_path, bytes_per_s_max=1024)
    asyncio.run(check.estimate(15 * 1024))
    assert warnings == []
    asyncio.run(check.estimate(100 * 1024))
    check.measured(100.0)
    (text,) = warnings
    assert text.startswith("writing a checkpoint may take 100 s")
    assert list(tmp_path.iterdir()) == []


def test_a_directory_that_takes_no_test_write_gives_no_estimate(tmp_path):
    check, warnings = check_of(tmp_path / "missing")
    asyncio.run(check.estimate(1 << 50))
    assert warnings == []


@pytest.mark.end_to_end
@pytest.mark.waits
def test_the_save_after_a_bug_may_take_longer_than_the_grace_period(tmp_path):
    (tmp_path / "bug").touch()
    slow = ("checkpoint.bytes_per_s_max=1e6", "launch.stop_grace_s=2", "launch.max_restarts=0")
    with launched(tmp_path, TRAINS, *slow, "snapshot.finish_capture_s=10") as launch:
        wait_for(lambda: "writing a checkpoint may take" in launch.shown)
        with disk_fault(launch.run_dir / "state", "slow", DiskFault(bytes_per_s=1.2e6)):
            (tmp_path / "go-on").touch()
            assert launch.wait() == 1
    assert "step 3 is saved" in launch.shown
    (written,) = launch.events("written")
    assert written["data"]["seconds"] > 2
    assert launch.shown.count("over half of launch.stop_grace_s=2,") == 1


@pytest.mark.end_to_end
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1])
def test_a_signal_to_every_process_stops_the_job_quietly(tmp_path, number):
    with launched(tmp_path, TRAINS, "events.progress_every_s=0.1") as launch:
        wait_for(lambda: launch.steps)
        for pid in (*sorted(launch.processes(), reverse=True), launch.popen.pid):
            with suppress(ProcessLookupError):
                os.kill(pid, number)
        assert launch.wait() == 75
    assert "Traceback" not in launch.shown
    assert "DataLoader worker" not in launch.shown
    assert " saved; the same command resumes" in launch.shown

"""Slow helper processes and disk faults, injected into real processes."""

import contextlib
import errno
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from fake_job import FakeJob, wait_for

from ftrain.checkpoint.file_io.files import LocalFile, NewFile
from ftrain.comms.errors import ConfigError, FtrainError
from ftrain.comms.files import disk_faults
from ftrain.configs.schema import FaultConfig
from ftrain.recovery.injection.faults import check_fault, parse_fault
from ftrain.recovery.injection.injector import replay_schedule


@pytest.fixture
def job(tmp_path):
    with contextlib.closing(FakeJob(tmp_path, nodes=1)) as job:
        yield job


@pytest.fixture
def disk(tmp_path, monkeypatch):
    """This process is one of the job's."""
    monkeypatch.setattr(disk_faults, "_disk", disk_faults._Disk())
    disk_faults.obey_disk_faults(tmp_path / "state")
    (tmp_path / "old").write_bytes(b"1234")


def stopped(pid):
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"


@contextlib.contextmanager
def injected(job, *words):
    """``ftrain inject`` without the command line's checks of the run directory."""
    code = (
        "import sys; from ftrain.recovery.injection import faults, injector;"
        "injector.inject_now(sys.argv[1], faults.parse_fault(sys.argv[2:]))"
    )
    command = [sys.executable, "-c", code, str(job.run_dir), *words]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
        try:
            wait_for(job.events, 60)
            yield process
        finally:
            process.send_signal(signal.SIGINT)


def write_errno(path):
    try:
        with NewFile(path, direct=False) as file:
            file.write_at(0, b"data")
    except OSError as error:
        return error.errno
    path.unlink()
    return 0


def read(path):
    with contextlib.suppress(FtrainError, OSError), contextlib.closing(LocalFile(path)) as file:
        file.read_into(0, [data := memoryview(bytearray(file.nbytes))])
        return bytes(data)
    return None


def test_a_slow_helper_alternates_between_stopped_and_running(job):
    job.start()
    (file,) = job.files()
    with injected(job, "slow_snapshot_manager", "factor=3"):
        for state in (True, False, True):
            wait_for(lambda state=state: stopped(file.smp_pid) == state)
        assert not any(stopped(pid) for pid in file.pids if pid != file.smp_pid)
    assert not stopped(file.smp_pid)
    (again,) = replay_schedule(job.run_dir)
    assert (again.kind, again.node, again.factor) == ("slow_snapshot_manager", 0, 3)
    assert again.duration_s > 0


def test_the_replacement_of_a_slow_process_is_slow_too(job):
    first = job.start_coordinator()
    with injected(job, "slow_coordinator", "factor=100000"):
        wait_for(lambda: stopped(first.pid))
        first.kill()
        first.wait()
        second = job.start_coordinator()
        wait_for(lambda: stopped(second.pid))
    assert not stopped(second.pid)
    assert job.events()[-1]["pids"] == [first.pid, second.pid]


@pytest.mark.parametrize(
    ("kind", "number", "data"),
    [("full_disk", errno.ENOSPC, b"1234"), ("failing_disk", errno.EIO, None)],
)
def test_a_disk_fault_hits_only_ftrains_files_and_ends_with_its_injector(
    job, disk, tmp_path, kind, number, data
):
    with injected(job, kind) as injector:
        assert write_errno(tmp_path / "new") == number
        assert read(tmp_path / "old") == data
        assert (tmp_path / "other").write_bytes(b"the script's own") > 0
        injector.kill()
    wait_for(lambda: write_errno(tmp_path / "new") == 0)
    assert read(tmp_path / "old") == b"1234"


@pytest.mark.parametrize("keys", [{"latency_s": 1e6}, {"latency_s": 0, "bytes_per_s": 1}])
def test_a_slow_disk_delays_a_read_until_the_fault_ends(disk, tmp_path, keys):
    (tmp_path / "old").write_bytes(bytes(10_000))
    with ThreadPoolExecutor(1) as pool:
        with disk_faults.disk_fault(tmp_path / "state", "1", disk_faults.DiskFault(**keys)):
            reading = pool.submit(read, tmp_path / "old")
            with pytest.raises(TimeoutError):
                reading.result(0.1)
        assert reading.result(60) == bytes(10_000)


def test_a_random_disk_fault_is_recorded_for_replay(job):
    fault = FaultConfig(kind="slow_disk", mtbf_s=0.01, count_max=2, duration_s=0.01, latency_s=2)
    assert [end["outcome"] for end in job.inject(fault)] == ["over after 0.01 s"] * 2
    assert [again.latency_s for again in replay_schedule(job.run_dir)] == [2, 2]


@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        ("full_disk node=0", "all nodes use the disk"),
        ("full_disk latency_s=1", "latency_s belongs to slow_disk"),
        ("slow_disk latency_s=nan", "latency_s must be 0 to"),
        ("slow_coordinator down_s=1", "down_s belongs to coordinator"),
        ("slow_agent factor=0.5", "factor must be more than 1"),
    ],
)
def test_bad_settings_are_refused(words, complaint):
    with pytest.raises(ConfigError, match=complaint):
        check_fault(parse_fault(words.split()), nodes=1, world_size=1, now=True)

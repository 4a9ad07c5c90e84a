"""Mounts that lack system calls, and reads that fail for a while."""

from __future__ import annotations

import errno
import itertools
import os
from pathlib import Path

import pytest
from missing_calls import PLAIN_MOUNT, thread_without
from remote_samples import names_in, save

from ftrain.checkpoint.file_io import read_errors
from ftrain.checkpoint.file_io.directory import put_once
from ftrain.checkpoint.file_io.files import NewFile
from ftrain.checkpoint.protocol.retention import Retention
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.lock import hold, is_locked
from ftrain.comms.errors import CorruptionError, RunDirectoryError
from ftrain.comms.store.files import FileStore
from ftrain.launch.common.run_files.run_directory import check_versions_directory


def write_calls() -> int:
    return int(Path("/proc/thread-self/io").read_text().partition("syscw:")[2].split()[0])


def verify_all(store: DurableStore) -> list[int]:
    survey = store.survey()
    assert not survey.problems
    for version in survey.versions:
        for rank in range(version.world_size):
            reader = version.open(rank)
            try:
                reader.verify()
            finally:
                reader.close()
    return [version.step for version in survey.versions]


def test_nothing_is_written_to_reserve_space(tmp_path: Path) -> None:
    def calls() -> tuple[int, int]:
        first = write_calls()
        NewFile(tmp_path / "ours", 1 << 20).close()
        second = write_calls()
        with (tmp_path / "glibc").open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, 1 << 20)
        return second - first, write_calls() - second

    with thread_without(PLAIN_MOUNT) as thread:
        ours, emulated = thread.submit(calls).result()
        assert ours == 0 < emulated
        with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
            thread.submit(NewFile, tmp_path / "huge", 1 << 60).result()


@pytest.mark.parametrize("calls", [PLAIN_MOUNT, {"link": errno.EPERM, "linkat": errno.EPERM}])
def test_checkpoints_need_no_hard_links(tmp_path: Path, calls: dict[str, int]) -> None:
    store = DurableStore(tmp_path / "checkpoints")
    with thread_without(calls) as thread:
        thread.submit(check_versions_directory, store.directory).result()
        thread.submit(save, store, 1, 5, numbers=100).result()
        made = [thread.submit(put_once, tmp_path / "once", text).result() for text in (b"a", b"b")]
    assert verify_all(store) == [5]
    assert (made, (tmp_path / "once").read_bytes()) == ([True, False], b"a")
    assert not [name for name in names_in(tmp_path) if name.endswith(".new")]


def test_without_flock_a_holder_on_this_host_is_still_noticed(tmp_path: Path) -> None:
    def take() -> int:
        return hold(tmp_path / "lock", "it", "go elsewhere")

    with thread_without(PLAIN_MOUNT) as thread:
        fd = thread.submit(take).result()
        assert not thread.submit(is_locked, fd).result()
        with pytest.raises(RunDirectoryError, match=f"in use .*pid {os.getpid()}"):
            thread.submit(take).result()
        os.close(fd)
        os.close(thread.submit(take).result())
        with pytest.raises(RunDirectoryError, match="one with flock, or store=etcd"):
            thread.submit(FileStore, tmp_path / "fleet").result()


def test_a_mount_without_random_writes_is_refused_with_a_remedy(tmp_path: Path) -> None:
    with (
        thread_without({"pwrite": errno.EINVAL}) as thread,
        pytest.raises(RunDirectoryError, match=r"mounted bucket as checkpoint\.remote"),
    ):
        thread.submit(check_versions_directory, tmp_path / "checkpoints").result()
    assert not list(tmp_path.iterdir())


def fail(patch: pytest.MonkeyPatch, call: str, number: int, pattern: list[bool]) -> list[int]:
    """Make ``os.<call>`` fail as ``pattern`` says, over and over; returns the failures."""
    real, turns, failures = getattr(os, call), itertools.cycle(pattern), []

    def failing(target, *arguments, **options):
        ours = isinstance(target, int) or "checkpoints" in str(target)
        if ours and next(turns):
            failures.append(number)
            raise OSError(number, os.strerror(number))
        return real(target, *arguments, **options)

    patch.setattr(os, call, failing)
    return failures


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> DurableStore:
    monkeypatch.setattr(read_errors, "_PAUSE_S_MIN", 1e-4)
    monkeypatch.setattr(read_errors, "RETRY_S", 0.01)
    store = DurableStore(tmp_path / "checkpoints")
    for step in (5, 6):
        save(store, 1, step, world_size=1, numbers=100)
    return store


@pytest.mark.parametrize("number", [errno.ESTALE, errno.EIO, errno.ETIMEDOUT])
@pytest.mark.parametrize("call", ["open", "preadv", "fstat", "lstat", "scandir"])
def test_passing_errors_are_retried(store: DurableStore, call: str, number: int) -> None:
    with pytest.MonkeyPatch.context() as patch:
        failures = fail(patch, call, number, [True, False, False, False])
        assert verify_all(store) == [6, 5]
    assert failures


def test_a_stale_handle_is_replaced(store: DurableStore, monkeypatch: pytest.MonkeyPatch) -> None:
    version, preadv = store.find(), os.preadv
    reader, path = version.open(0), version.file(0)
    old = path.stat().st_ino
    path.with_name("copy").write_bytes(path.read_bytes())
    path.with_name("copy").replace(path)

    def read(fd: int, *arguments) -> int:
        if os.fstat(fd).st_ino == old:
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
        return preadv(fd, *arguments)

    monkeypatch.setattr(os, "preadv", read)
    reader.verify()
    reader.close()


@pytest.mark.parametrize("number", [errno.ESTALE, errno.EIO])
@pytest.mark.parametrize("call", ["open", "preadv", "lstat"])
def test_a_lasting_error_of_a_file_server_is_no_damage(
    store: DurableStore, call: str, number: int
) -> None:
    before = names_in(store.directory)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(read_errors, "_file_system_type", lambda path: "nfs4")
        fail(patch, call, number, [True])
        with pytest.raises(RunDirectoryError, match="check the file system"):
            verify_all(store)
        try:
            store.sweep(Retention(2), "run")
        except RunDirectoryError:
            assert call != "preadv"
    assert names_in(store.directory) == before


def test_a_bad_sector_of_a_local_disk_is_damage(
    store: DurableStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert read_errors._file_system_type(Path("/proc/self/status")) == "proc"
    monkeypatch.setattr(read_errors, "_file_system_type", lambda path: "ext4")
    fail(monkeypatch, "preadv", errno.EIO, [True])
    with pytest.raises(CorruptionError, match=os.strerror(errno.EIO)):
        verify_all(store)

"""Injected faults of a job's disk: slow, full or failing.

The injector describes each fault in a file of the job's state directory. The job's processes call
:func:`before_read` and :func:`before_write` around their own checkpoint and state files, so a fault
needs no privileges and no other program sees it. It ends with the injector, however that ends.
"""

from __future__ import annotations

import errno
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from ftrain.comms.host.process import start_ticks
from ftrain.comms.wire import BAD_INPUT

_FOLDER = "disk-faults"
_POLL_S = 0.02  # a process looks for faults at most this often, and only while it uses the disk


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskFault:
    """What a fault does to each operation."""

    read_errno: int = 0
    write_errno: int = 0
    latency_s: float = 0.0  # of each open and sync
    bytes_per_s: float = 0.0  # of each process; 0: no limit
    pid: int = 0  # of the injector
    start: int = 0  # ... in clock ticks since boot


FULL = DiskFault(write_errno=errno.ENOSPC)
FAILING = DiskFault(read_errno=errno.EIO, write_errno=errno.EIO)


class _Disk:
    """The faults that hold for this process; thread-safe."""

    def __init__(self) -> None:
        self.folder: Path | None = None
        self._faults: list[DiskFault] = []
        self._read_s = -_POLL_S
        self._busy_until_s = 0.0
        self._lock = threading.Lock()

    def faults(self) -> list[DiskFault]:
        if self.folder is not None and time.monotonic() - self._read_s >= _POLL_S:
            self._faults, self._read_s = _read(self.folder), time.monotonic()
        return self._faults

    def use(self, nbytes: int, *, write: bool) -> None:
        for fault in self.faults():
            if number := fault.write_errno if write else fault.read_errno:
                raise OSError(number, os.strerror(number))
            until_s = time.monotonic() + fault.latency_s
            if nbytes:
                until_s = self._queue(nbytes / fault.bytes_per_s if fault.bytes_per_s else 0.0)
            while (left_s := until_s - time.monotonic()) > 0 and fault in self.faults():
                time.sleep(min(left_s, _POLL_S))  # the delay itself, which ends with the fault
            if left_s > 0:
                self._busy_until_s = 0.0

    def _queue(self, takes_s: float) -> float:
        with self._lock:
            self._busy_until_s = max(self._busy_until_s, time.monotonic()) + takes_s
            return self._busy_until_s


_disk = _Disk()


def obey_disk_faults(state_dir: str | os.PathLike[str]) -> None:
    """Subject this process to the disk faults of the job with that state directory."""
    _disk.folder = Path(state_dir, _FOLDER)


def before_read(nbytes: int = 0) -> None:
    """Wait or raise OSError as the faults say, before reading ``nbytes`` (0: opening a file)."""
    _disk.use(nbytes, write=False)


def before_write(nbytes: int = 0) -> None:
    """Wait or raise OSError as the faults say, before writing ``nbytes`` (0: create or sync)."""
    _disk.use(nbytes, write=True)


@contextmanager
def disk_fault(state_dir: Path, name: str, fault: DiskFault) -> Iterator[None]:
    """Make the fault hold inside the block; raises OSError."""
    path = state_dir / _FOLDER / f"{name}.json"
    path.parent.mkdir(parents=True, exist_ok=True)
    fault = replace(fault, pid=os.getpid(), start=start_ticks(os.getpid()))
    try:
        path.write_bytes(msgspec.json.encode(fault))
        yield
    finally:
        path.unlink(missing_ok=True)


def _read(folder: Path) -> list[DiskFault]:
    try:
        names = sorted(os.listdir(folder))
    except OSError:
        return []
    faults = []
    for name in names:
        with suppress(OSError, *BAD_INPUT):  # half written, over, or its injector was killed
            fault = msgspec.json.decode((folder / name).read_bytes(), type=DiskFault)
            if start_ticks(fault.pid) == fault.start:
                faults.append(fault)
    return faults

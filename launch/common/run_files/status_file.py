"""A small file through which a process shows its state to ``ftrain status`` on any host.

On the writer's host, a reader looks the process up.  Anywhere else a pid means nothing, so the
writer rewrites the file regularly, and a reader goes by its age.  An old file proves no death: its
host may only have lost the file system.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

import msgspec

from ftrain.comms.files.atomic_file import write_atomically
from ftrain.comms.host.process import is_alive, pid_namespace, start_ticks
from ftrain.comms.wire import BAD_INPUT
from ftrain.launch.common.output.host_names import host_name

FLEET_STATUS_FILE = "status.json"  # of a fleet's coordinator, in its directory
REFRESH_S = 5.0
_MISSED_MAX = 4  # intervals without a write, after which the writer counts as silent


class Presence(StrEnum):
    """What a reader knows about a process."""

    ALIVE = "alive"
    GONE = "gone"
    SILENT = "silent"  # on another host, and it has stopped writing


class _Stored(msgspec.Struct, frozen=True, kw_only=True):
    host: str
    namespace: str
    user: int
    pid: int
    start_ticks: int
    path: str
    written_s: float  # Unix time
    refresh_s: float
    content: msgspec.Raw


@dataclass(frozen=True, slots=True)
class Status[T]:
    """A status file as it was read."""

    content: T
    host: str
    local: bool  # the reader can inspect the writer's processes
    presence: Presence
    written_s: float  # Unix time, by the writer's clock
    age_s: float


class StatusFile:
    """Writes what ``content`` returns, in a thread, from the first :meth:`changed` on.

    ``content`` returns None to remove the file, and raises OSError to leave it alone.
    """

    def __init__(
        self, path: Path, content: Callable[[], object], refresh_s: float = REFRESH_S
    ) -> None:
        self._path, self._content, self._refresh_s = path, content, refresh_s
        self._due = threading.Event()
        self._closed = self._has_folder = False
        self._thread = threading.Thread(target=self._run, name="ftrain-status", daemon=True)

    def changed(self) -> None:
        """Write now, without waiting for it."""
        self._due.set()
        if self._thread.ident is None:
            self._thread.start()

    def close(self, timeout_s: float) -> None:
        """Write once more, and wait for that up to the timeout."""
        self._closed = True
        if self._thread.ident is not None:
            self._due.set()
            self._thread.join(timeout_s)

    def _run(self) -> None:
        removed = last = False
        while not last:
            self._due.wait(None if removed else self._refresh_s)
            self._due.clear()
            removed, last = False, self._closed
            with suppress(OSError):  # such as a full disk: readers say that this host is silent
                self._write(content := self._content())
                removed = content is None

    def _write(self, content: object) -> None:
        path, pid = self._path, os.getpid()
        if content is None:
            path.unlink(missing_ok=True)
            return
        stored = _Stored(
            host=host_name(),
            namespace=pid_namespace(),
            user=os.geteuid(),
            pid=pid,
            start_ticks=start_ticks(pid),
            path=ascii(str(path.resolve())),
            written_s=time.time(),
            refresh_s=self._refresh_s,
            content=msgspec.Raw(msgspec.json.encode(content)),
        )
        if not self._has_folder:  # only once: a deleted run directory stays deleted
            path.parent.mkdir(parents=True, exist_ok=True)
            self._has_folder = True
        write_atomically(path, msgspec.json.encode(stored))


def read_status_file[T](path: Path, kind: type[T]) -> Status[T] | None:
    """The file, whose content is of ``kind``; None if it is missing or unreadable."""
    for _ in range(2):  # on NFS, a file that was just replaced is stale
        with suppress(OSError, *BAD_INPUT), path.open("rb") as file:
            stored = msgspec.json.decode(file.read(), type=_Stored)
            content = msgspec.json.decode(stored.content, type=kind)
            # Either the writer's clock or the file server's may be wrong.  A copy has a new mtime.
            times = [stored.written_s]
            if ascii(str(path.resolve())) == stored.path:
                times.append(os.fstat(file.fileno()).st_mtime)
            age_s = min(abs(time.time() - at_s) for at_s in times)
            local = stored.namespace == pid_namespace() and os.geteuid() in (0, stored.user)
            presence = _presence(stored, age_s, local=local)
            return Status(content, stored.host, local, presence, stored.written_s, age_s)
    return None


def _presence(stored: _Stored, age_s: float, *, local: bool) -> Presence:
    if local:
        return Presence.ALIVE if is_alive(stored.pid, stored.start_ticks) else Presence.GONE
    return Presence.ALIVE if age_s <= _MISSED_MAX * stored.refresh_s else Presence.SILENT

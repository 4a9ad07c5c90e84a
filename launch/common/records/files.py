"""Reads and installs one host's records.  Calls block on the disk, and any thread may make them."""

from __future__ import annotations

import os
import secrets
import threading
import time
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from ftrain.checkpoint.file_io.directory import make_folders
from ftrain.checkpoint.file_io.files import open_plain
from ftrain.comms.files.handoff import Handoff
from ftrain.launch.common.records.catalog import (
    CHECKPOINTS,
    HANDOFF,
    RECOVERY,
    RUN,
    STATE,
    TRACKERS,
    portable,
)

PACKED_BYTES_MAX = 4 << 20  # of one record
_CONTENT_BYTES_MAX = 64 << 20
_ENTRY_BYTES = 32  # in a message, besides the name and the content
# Two writes within this time may leave the same time stamp, so a new file is read again.
_SETTLE_S = 2.0


@dataclass(frozen=True, slots=True, order=True)
class FileCopy:
    """One record.  Of two with the same name, the greater one is the newer one."""

    name: str
    written_ns: int  # Unix time, but always later than that of the copy that it has replaced
    packed: bytes

    @classmethod
    def of(cls, name: str, written_ns: int, content: bytes) -> FileCopy:
        """The record with this ``content``."""
        return cls(name, written_ns, zlib.compress(content))

    @property
    def nbytes(self) -> int:
        """Its size in a message, at most."""
        return len(self.name) + len(self.packed) + _ENTRY_BYTES

    def content(self) -> bytes | None:
        """The file's bytes; None if the record is damaged or too large."""
        unpacker = zlib.decompressobj()
        try:
            content = unpacker.decompress(self.packed, _CONTENT_BYTES_MAX)
        except zlib.error:
            return None
        return content if unpacker.eof and 0 <= self.written_ns < 2**63 else None

    def changed_to(self, content: bytes) -> FileCopy:
        """A record that replaces this one, but no later write."""
        return FileCopy.of(self.name, self.written_ns + 1, content)


def fitting(records: Iterable[FileCopy], bytes_max: int) -> list[FileCopy]:
    """The most important records that fit: the run's own, then the newest of the trackers'."""

    def importance(one: FileCopy) -> tuple[bool, bool, int]:
        return one.name.startswith(HANDOFF), one.name.startswith(TRACKERS), -one.written_ns

    kept = []
    for record in sorted(records, key=importance):
        if record.nbytes <= bytes_max:
            bytes_max -= record.nbytes
            kept.append(record)
    return kept


@dataclass(slots=True)
class _Seen:
    record: FileCopy
    status: tuple[int, ...] = ()
    since_s: float = 0.0
    is_settled: bool = False


class RecordFiles:
    """The records in two directories, as far as ``wanted`` accepts their names."""

    def __init__(self, run_dir: Path, checkpoints: Path, wanted: Callable[[str], bool]) -> None:
        self.oversized: frozenset[str] = frozenset()  # left out by the newest scan
        self._roots = {RUN: run_dir, CHECKPOINTS: checkpoints}
        self._wanted = wanted
        self._handoff = Handoff(str(self.path(HANDOFF)))
        self._seen: dict[str, _Seen] = {}
        self._lock = threading.Lock()

    def path(self, name: str) -> Path:
        """Where a record is on this host."""
        root, _, rest = name.partition("/")
        return self._roots[root] / rest

    def scan(self) -> dict[str, FileCopy]:
        """The current records by name; raises OSError."""
        with self._lock:
            found = list(filter(None, map(self._current, filter(self._wanted, self._names()))))
            self.oversized = frozenset(one.name for one in found if not one.packed)
            return {one.name: one for one in found if one.packed}

    def install(self, records: Iterable[FileCopy]) -> None:
        """Write the valid records that are newer than this host's; raises OSError."""
        with self._lock:
            for record in records:
                content = record.content() if self._wanted(record.name) else None
                if content is None:
                    continue
                current = self._current(record.name)
                if current is not None and current >= record:
                    continue
                # An equal file may be the original, which has more than its portable copy.
                if current is None or current.content() != content:
                    # The record of an earlier release may have more than should have travelled.
                    self._write(record, portable(record.name, content))
                self._seen[record.name] = _Seen(record)

    def _names(self) -> Iterator[str]:
        histories = [f"{name}/" for name in self._names_in(TRACKERS)]
        for folder in (STATE, f"{CHECKPOINTS}/", *histories):
            yield from self._names_in(folder)
        yield from (HANDOFF + name for name in self._handoff.names())

    def _names_in(self, folder: str) -> list[str]:
        try:
            return [folder + name for name in os.listdir(self.path(folder))]
        except FileNotFoundError, NotADirectoryError:
            return []

    def _current(self, name: str) -> FileCopy | None:
        """The file as a record, whose ``packed`` is empty if it is too large."""
        seen = self._seen.get(name)
        now_s = time.monotonic()
        try:
            # Opening it makes a network file system ask its server.
            with open(open_plain(self.path(name)), "rb") as file:
                found = os.fstat(file.fileno())
                status = found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns
                if seen is not None and seen.is_settled and seen.status == status:
                    return seen.record
                if name.startswith(HANDOFF):  # only files that no other user can write are trusted
                    content = self._handoff.read(name.removeprefix(HANDOFF))
                else:
                    content = portable(name, file.read(_CONTENT_BYTES_MAX))
        except FileNotFoundError:
            return None
        except PermissionError:
            if name.startswith(TRACKERS):  # another user's private file
                return None
            raise
        if content is None:
            return None
        if seen is None:
            seen = self._seen[name] = _Seen(_packed(name, found.st_mtime_ns, content))
        elif content != seen.record.content():
            # This host's clock may be behind that of the previous writer.
            written_ns = max(found.st_mtime_ns, seen.record.written_ns + 1)
            seen.record = _packed(name, written_ns, content)
        if seen.status != status:
            seen.status = status
            seen.since_s = now_s
        seen.is_settled = not seen.record.packed or now_s > seen.since_s + _SETTLE_S
        return seen.record

    def _write(self, record: FileCopy, content: bytes) -> None:
        path = self.path(record.name)
        times = record.written_ns, record.written_ns
        if record.name.startswith(HANDOFF):
            if self._handoff.write(path.name, content):
                os.utime(path, ns=times)
            return
        make_folders(path.parent)
        temporary = path.with_name(f"{secrets.token_hex(8)}.new")
        try:
            with temporary.open("wb") as file:
                file.write(content)
                file.flush()
                if record.name == RECOVERY:  # a launch is refused if a power cut has damaged it
                    os.fsync(file.fileno())
            with suppress(PermissionError):  # a mount that makes up the owners of files
                os.utime(temporary, ns=times)
            temporary.replace(path)
        finally:
            temporary.unlink(missing_ok=True)


def _packed(name: str, written_ns: int, content: bytes) -> FileCopy:
    record = FileCopy.of(name, written_ns, content)
    fits = len(content) < _CONTENT_BYTES_MAX and len(record.packed) <= PACKED_BYTES_MAX
    return record if fits else replace(record, packed=b"")

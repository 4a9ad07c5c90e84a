"""Writes a rank's step records in batches, and keeps them in the agent's memory until then.

Handing each record to the thread that writes files would cost a step more than all its other
bookkeeping.  If the rank is killed, its successor on the node writes what was still waiting.
"""

from __future__ import annotations

import mmap
import struct
import threading
import time
from collections import deque
from functools import partial
from pathlib import Path

import msgspec

from ftrain.comms.files.background import FileQueue
from ftrain.comms.monitoring.events import EventLog
from ftrain.comms.monitoring.telemetry import FILE_BYTES, STEP_RECORDS_AT
from ftrain.comms.wire import BAD_INPUT
from ftrain.runtime.step.monitor.late_records import append_missing

_BATCH_NS = 1_000_000_000  # the longest that a record waits
_BYTES = FILE_BYTES - STEP_RECORDS_AT
_HEADER = struct.Struct("=3q")  # the rank; `t_ns` of the newest written and the newest kept record
_WORD = struct.Struct("=q")
_WRITTEN_AT, _KEPT_AT = _WORD.size, 2 * _WORD.size


class RecordBatches:
    """Appends lines to ``log``, the file of ``rank`` in ``directory``, in ``queue``'s thread.

    The memory after the header is a ring of lines.  Each has a ``t_ns`` above that of the last.
    """

    def __init__(
        self, log: EventLog, queue: FileQueue, directory: Path, rank: int, telemetry_fd: int
    ) -> None:
        self._log = log
        self._queue = queue
        offset = STEP_RECORDS_AT if telemetry_fd >= 0 else 0
        self._memory = mmap.mmap(telemetry_fd, _BYTES, offset=offset)
        self._end = _HEADER.size
        self._waiting: deque[tuple[bytes, int]] = deque()
        self._lock = threading.Lock()  # keeps the batches in order
        self._recover(directory)
        _HEADER.pack_into(self._memory, 0, rank, time.monotonic_ns(), 0)

    def keep(self, line: bytes, t_ns: int) -> None:
        """In the training thread: leave ``line`` to the successor, unless it is written first."""
        start = self._end if self._end + len(line) <= _BYTES else _HEADER.size
        if (end := start + len(line)) <= _BYTES:
            self._memory[start:end] = line
            self._end = end
            _WORD.pack_into(self._memory, _KEPT_AT, t_ns)

    def add(self, line: bytes, t_ns: int) -> None:
        """Make ``line`` a part of the next batch."""
        self._waiting.append((line, t_ns))

    def poll(self) -> None:
        """In any thread: :meth:`submit`, if the oldest line has waited long enough."""
        with self._lock:
            is_due = self._waiting and time.monotonic_ns() - self._waiting[0][1] >= _BATCH_NS
        if is_due:
            self.submit()

    def submit(self) -> None:
        """In any thread: have the waiting lines written."""
        with self._lock:
            batch = [self._waiting.popleft() for _ in range(len(self._waiting))]
            if not batch:
                return
            lines = [line for line, _ in batch]
            if not self._queue.submit(partial(self._store, lines, batch[-1][1]), _size(lines)):
                self._log.lost += len(lines)

    def close(self, *, abandon: bool) -> None:
        """Have the rest written.  ``abandon``: the successor must not add what is only kept."""
        self.submit()
        if abandon:
            _WORD.pack_into(self._memory, _KEPT_AT, 0)
        self._queue.submit(self._memory.close)

    def _store(self, lines: list[bytes], newest_ns: int) -> None:
        self._log.store_lines(lines)
        _WORD.pack_into(self._memory, _WRITTEN_AT, newest_ns)

    def _recover(self, directory: Path) -> None:
        """The predecessor may have had another rank, in a job of another size."""
        rank, written_ns, kept_ns = _HEADER.unpack_from(self._memory)
        if kept_ns <= written_ns:
            return
        lines = {_time_of(line): line for line in self._memory[_HEADER.size :].split(b"\n")}
        missing = [lines[t_ns] for t_ns in sorted(lines) if written_ns < t_ns <= kept_ns]
        self._queue.submit(partial(append_missing, directory / f"rank{rank}.jsonl", missing))
        self._queue.wait_briefly()


def _size(lines: list[bytes]) -> int:
    return sum(map(len, lines))


def _time_of(line: bytes) -> int:
    """0 for what is left of an overwritten line."""
    try:
        record = msgspec.json.decode(line, type=dict)
    except BAD_INPUT:
        return 0
    t_ns = record.get("t_ns")
    return t_ns if type(t_ns) is int else 0

"""The tables in a rank's telemetry page: process groups, collectives, step times and digests.

The rank writes a row and then counts it in a word of the page.  The agent reads them without the
rank's help, so also while the rank is stopped or after it has died.  The *read* groups are those
that a stalled rank has read from torch's flight recorder; the others it has recorded itself.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from dataclasses import astuple, replace
from enum import IntEnum
from typing import Any

from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.diagnosis_messages import (
    UNNAMED,
    GroupProgress,
    PendingCollective,
    ReplicaDigest,
    StepTimes,
)

OPERATIONS = (
    "all_reduce",
    "all_gather",
    "reduce_scatter",
    "broadcast",
    "reduce",
    "gather",
    "scatter",
    "all_to_all",
    "barrier",
    "send",
    "recv",
    UNNAMED,
)
GROUPS_MAX = 128
COLLECTIVES_KEPT = 512
# Zeroing these empties the tables of groups and operations, for a recorder that counts anew.
RECORDER_WORDS = (Word.COLLECTIVES_RECORDED, Word.COLLECTIVES_COMPLETED, Word.GROUPS_RECORDED)
_READ_GROUPS_MAX = 64
_GROUP_ROW = "3q2i5q"  # the size and the retry time share a word, because the page is full


class Status(IntEnum):
    """What is known of a recorded operation."""

    UNTRACKED = 0  # its completion can't be observed, or the training thread did not enqueue it
    PENDING = 1
    AWAITED = 2  # pending, and the script has waited for it
    COMPLETED = 3
    FIRST_USE = 4  # awaited, and the group may be connecting for a new kind of operation


# Every collective writes these, and looking up an enum's member costs more than the write.
_COMPLETED, _COMPLETED_COUNT = int(Status.COMPLETED), int(Word.COLLECTIVES_COMPLETED)
_RECORDED_COUNT = int(Word.COLLECTIVES_RECORDED)


class _Table:
    """A ring of fixed-size rows; the word ``count`` says how many were ever written."""

    def __init__(self, page: TelemetryPage, count: Word, offset: int, rows: int, row: str) -> None:
        self._buffer, self._words = page.buffer, page.words
        self._count, self._offset, self._rows = int(count), offset, rows
        self._row = struct.Struct(f"={row}")
        self._size = self._row.size
        self.end = offset + rows * self._size
        self.first_words = list(range(offset // 8, self.end // 8, self._size // 8))  # of each row

    def __len__(self) -> int:
        return self._words[self._count]

    def append(self, *values: float) -> int:
        index = self._words[self._count]
        self._row.pack_into(self._buffer, self._offset + index % self._rows * self._size, *values)
        self._words[self._count] = index + 1
        return index

    def rewrite(self, rows: Sequence[Sequence[int]]) -> None:
        for index, row in enumerate(rows):
            self._row.pack_into(self._buffer, self._offset + index * self._size, *row)
        self._words[self._count] = len(rows)

    def set(self, index: int, column: int, value: int) -> None:
        if self._words[self._count] - index <= self._rows:
            self._words[self.first_words[index % self._rows] + column] = value

    def rows(self, start: int = 0, end: int | None = None) -> Iterator[tuple[Any, ...]]:
        """Yield the rows from ``start`` on, except the oldest, which may be overwritten."""
        end = len(self) if end is None else end
        safe = 0 if end <= self._rows else end - self._rows * 7 // 8
        for index in range(max(start, safe), end):
            yield self._row.unpack_from(
                self._buffer, self._offset + index % self._rows * self._size
            )


class RankTables:
    """Writer and reader of the tables of one page."""

    def __init__(self, page: TelemetryPage) -> None:
        self._page, self._words = page, page.words
        self._groups = _Table(page, Word.GROUPS_RECORDED, 4096, GROUPS_MAX, _GROUP_ROW)
        self._collectives = _Table(
            page, Word.COLLECTIVES_RECORDED, self._groups.end, COLLECTIVES_KEPT, "7q"
        )
        self._steps = _Table(page, Word.STEPS_RECORDED, self._collectives.end, 160, "2q5d2qf2?2x")
        self._read = _Table(
            page, Word.GROUPS_READ, self._steps.end, _READ_GROUPS_MAX, f"{_GROUP_ROW}3q4?4x"
        )
        self._digests = _Table(page, Word.DIGESTS_RECORDED, self._read.end, 64, "5qi?3x")
        self._steps_read = self._digests_read = 0

    # ---- the rank

    def add_group(
        self, group: int, first: int, stride: int, size: int, retry_s: int = 0
    ) -> int | None:
        """The new group's row; None if the table is full."""
        if len(self._groups) >= GROUPS_MAX:
            return None
        return self._groups.append(group, first, stride, size, retry_s, 0, 0, 0, 0, 0)

    def enqueue(
        self, row: int, sequence: int, operation: int, nbytes: int, status: int, now_ns: int
    ) -> int:
        """Record an operation of the group in ``row``; returns its index."""
        self._words[self._groups.first_words[row] + 4] = sequence
        return self._collectives.append(row, sequence, operation, nbytes, status, now_ns, 0)

    def add_operation(
        self, row: int, sequence: int, operation: int, nbytes: int, status: Status, now_ns: int
    ) -> int:
        """:meth:`enqueue` for an operation that is already counted in its group."""
        return self._collectives.append(row, sequence, operation, nbytes, status, now_ns, 0)

    def set_gpu_counts(
        self, row: int, enqueued: int, entered: int, completed: int, backlog_bytes: int
    ) -> None:
        """Set the counts of a group whose operations run on a GPU."""
        for column, value in enumerate((enqueued, completed, enqueued - entered, backlog_bytes), 4):
            self._groups.set(row, column, value)

    def set_throughput(self, row: int, bytes_per_s: int) -> None:
        """The highest throughput that the group has shown."""
        self._groups.set(row, 8, bytes_per_s)

    def set_status(self, index: int, status: int) -> None:
        """Change what is known of an operation."""
        if self._words[_RECORDED_COUNT] - index <= COLLECTIVES_KEPT:
            self._words[self._collectives.first_words[index % COLLECTIVES_KEPT] + 4] = status

    def complete(self, index: int, row: int, completed: int, now_ns: int) -> None:
        """An operation was seen to be complete, and with it ``completed`` of its group."""
        words = self._words
        if words[_RECORDED_COUNT] - index <= COLLECTIVES_KEPT:
            first = self._collectives.first_words[index % COLLECTIVES_KEPT]
            words[first + 6], words[first + 4] = now_ns, _COMPLETED
        words[self._groups.first_words[row] + 5] = completed
        words[_COMPLETED_COUNT] += 1

    def set_read_groups(
        self, groups: Sequence[tuple[GroupProgress, PendingCollective | None]]
    ) -> None:
        """Replace the read groups, each with its pending operation.  The first ones are kept."""
        rows = []
        for group, one in groups[:_READ_GROUPS_MAX]:
            pending = (0, 0, 0, 0, 0, 0)
            if one is not None:
                flags = one.awaited, bool(one.first_use), one.presumed
                pending = (one.sequence, OPERATIONS.index(one.operation), one.nbytes, *flags)
            fields = astuple(group)
            rows.append((*fields[:4], group.retry_s or 0, *fields[4:9], *pending, group.counted))
        # The same bytes are not written again, because the agent may be reading them.
        if rows != list(self._read.rows()):
            self._read.rewrite(rows)

    def note_activity(self) -> None:
        """torch has enqueued or completed operations that are not recorded here."""
        self._page[Word.READ_ACTIVITY] += 1

    def awaits_recorded(self) -> bool:
        """Whether the rank waits for an operation that it has recorded itself."""
        return any(one.awaited for one in self._recorded_pending())

    def add_step(self, fields: Sequence[float]) -> None:
        """Record a step, given as the fields of :class:`StepTimes` after ``rank``."""
        self._steps.append(*fields)

    def add_digest(self, digest: ReplicaDigest) -> None:
        """Record a digest."""
        self._digests.append(*astuple(digest)[1:])

    # ---- the agent

    @property
    def activity(self) -> int:
        """A value that changes whenever an operation is enqueued or completed."""
        page = self._page
        return len(self._collectives) + page[Word.COLLECTIVES_COMPLETED] + page[Word.READ_ACTIVITY]

    def groups(self) -> tuple[GroupProgress, ...]:
        """The rank's counts in each group."""
        read = (
            replace(_group_progress(row), from_torch=True, counted=row[16])
            for row in self._read.rows()
        )
        return *(_group_progress(row) for row in self._groups.rows()), *read

    def pending(self) -> tuple[PendingCollective, ...]:
        """The oldest pending operation of each group."""
        read = (
            PendingCollective(row[0], row[10], OPERATIONS[row[11]], row[12], *row[13:16])
            for row in self._read.rows()
            if row[10]
        )
        return *self._recorded_pending(), *read

    def _recorded_pending(self) -> tuple[PendingCollective, ...]:
        if len(self._collectives) == self._page[Word.COLLECTIVES_COMPLETED]:
            return ()
        records = list(self._collectives.rows())
        groups = [row[0] for row in self._groups.rows()]  # read second, so that none is missing
        found: dict[int, PendingCollective] = {}
        for row, sequence, operation, nbytes, status, *_ in records:
            is_open = status in (Status.PENDING, Status.AWAITED, Status.FIRST_USE)
            # The rank may have emptied the tables meanwhile.
            if is_open and row not in found and row < len(groups):
                awaited, first_use = status != Status.PENDING, status == Status.FIRST_USE
                found[row] = PendingCollective(
                    groups[row], sequence, OPERATIONS[operation], nbytes, awaited, first_use
                )
        return tuple(found.values())

    def new_steps(self, rank: int) -> list[StepTimes]:
        """The steps recorded since the previous call."""
        start, self._steps_read = self._steps_read, len(self._steps)
        return [StepTimes(rank, *row) for row in self._steps.rows(start, self._steps_read)]

    def new_digests(self, rank: int) -> list[ReplicaDigest]:
        """The digests recorded since the previous call."""
        start, self._digests_read = self._digests_read, len(self._digests)
        return [ReplicaDigest(rank, *row) for row in self._digests.rows(start, self._digests_read)]


def _group_progress(row: Sequence[Any]) -> GroupProgress:
    return replace(GroupProgress(*row[:4], *row[5:10]), retry_s=row[4])

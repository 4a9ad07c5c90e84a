"""Tells from marks in a GPU's streams which of a group's operations the GPU is waiting in.

It needs nothing from the backend.  The GPU has entered an operation once it has passed the mark
before the call, and waits in it while it is between the marks around the call or around the
script's wait for it.  An asynchronous operation that the GPU does not wait for is never pending,
because it may have completed unseen.
"""

from __future__ import annotations

import time
from dataclasses import dataclass

from ftrain.comms.monitoring.rank_tables import RankTables, Status
from ftrain.runtime.extensions.diagnosis.gpu_progress import Mark

_KEPT = 4096  # more than fit in a launch queue


@dataclass(slots=True, eq=False)
class Span:
    """A part of a stream in which the GPU may wait for other ranks."""

    begin: Mark
    end: Mark | None = None  # None: the host is still inside

    @property
    def holds_gpu(self) -> bool:
        """Whether the GPU is inside."""
        return self.begin.passed and not self.passed

    @property
    def passed(self) -> bool:
        """Whether the GPU has left it."""
        return self.end is not None and self.end.passed


@dataclass(slots=True, eq=False)
class GpuOperation:
    """An operation that the host has enqueued."""

    sequence: int
    operation: int
    nbytes: int
    call: Span | None  # None: it is only counted
    wait: Span | None = None  # the operation is complete after it
    storage: int = 0  # the address of its result, by which functional collectives are waited for
    in_backward: bool = False
    first_use: bool = False  # of its kind in its group

    @property
    def holding_span(self) -> Span | None:
        """The span in which the GPU waits for it now."""
        return next((span for span in (self.call, self.wait) if span and span.holds_gpu), None)


class GpuQueue:
    """The open operations of the group in ``row``.  The caller serializes the calls."""

    def __init__(self, tables: RankTables, row: int) -> None:
        self._tables, self._row = tables, row
        self._open: list[GpuOperation] = []
        self._enqueued = 0
        self._used: set[tuple[int, int]] = set()  # operations, with their roots
        self._pending: tuple[GpuOperation, int] | None = None  # and its index in the table

    def add(self, operation: int, nbytes: int, call: Span | None, root: int = -1) -> GpuOperation:
        """The host enqueues an operation.  With another ``root``, it needs other connections."""
        self._enqueued += 1
        self._open.append(added := GpuOperation(self._enqueued, operation, nbytes, call))
        if (operation, root) not in self._used:
            self._used.add((operation, root))
            added.first_use = True
        if len(self._open) > _KEPT:
            del self._open[0]
        return added

    def poll(self) -> int:
        """Write the GPU's position to the tables; returns the bytes that it has completed."""
        if not self._open:
            return 0
        # A group runs its operations in order, also if they come from several streams.
        unreached = (
            i for i, one in enumerate(self._open) if one.call and not one.call.begin.passed
        )
        count = next(unreached, len(self._open))
        entered = self._enqueued - (len(self._open) - count)
        completed_bytes, running = 0, []
        for one in self._open[:count]:
            if one.call is None or (one.wait is not None and one.wait.passed):
                completed_bytes += one.nbytes if one.call else 0
            else:
                running.append(one)
        self._open[:count] = running
        self._show(_awaited(running), any(one.first_use for one in running))
        backlog_bytes = sum(one.nbytes for one in running)
        completed = entered - len(running)
        self._tables.set_gpu_counts(self._row, self._enqueued, entered, completed, backlog_bytes)
        return completed_bytes

    def close(self) -> None:
        """Leave nothing pending."""
        for one in self._open:
            one.call = None
        self.poll()

    def _show(self, awaited: GpuOperation | None, first_use: bool) -> None:
        now_ns, status = time.monotonic_ns(), Status.FIRST_USE if first_use else Status.AWAITED
        if self._pending is not None and self._pending[0] is not awaited:
            self._tables.complete(self._pending[1], self._row, self._pending[0].sequence, now_ns)
            self._pending = None
        if self._pending is not None:
            self._tables.set_status(self._pending[1], status)
        elif awaited is not None:
            fields = awaited.sequence, awaited.operation, awaited.nbytes, status, now_ns
            self._pending = awaited, self._tables.add_operation(self._row, *fields)


def _awaited(running: list[GpuOperation]) -> GpuOperation | None:
    """The operation awaited; of several in one wait (DDP), only the last is surely incomplete."""
    span = next(filter(None, (one.holding_span for one in running)), None)
    if span is None:
        return None
    return next(one for one in reversed(running) if span in (one.call, one.wait))

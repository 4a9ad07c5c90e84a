"""Tells from marks in a GPU's streams which of a group's operations the GPU is waiting in.

A *mark* is a CUDA event (``gpu_progress.py``).  ``hooks.py`` records a pair of them, a *span*,
around each call of a collective and around each wait for one, so nothing is needed from the
backend.  The GPU has *entered* an operation once it has passed the mark before the call, and waits
in it while it is inside either span.  An asynchronous operation that the GPU does not wait for is
never shown as pending, because it may have completed unseen.
"""

from __future__ import annotations

import time
from dataclasses import dataclass

from ftrain.comms.monitoring.rank_tables import RankTables, Status
from ftrain.runtime.extensions.diagnosis.gpu_progress import Mark

_OPERATIONS_KEPT = 4096  # per group; more than the host can be ahead of its GPU


@dataclass(slots=True, eq=False)
class Span:
    """A part of a stream in which the GPU may wait for other ranks."""

    begin: Mark
    end: Mark | None = None  # None: the host is still inside the call or wait

    @property
    def holds_gpu(self) -> bool:
        """Whether the GPU has entered the span and not left it."""
        return self.begin.passed and not self.passed

    @property
    def passed(self) -> bool:
        """Whether the GPU has left the span."""
        return self.end is not None and self.end.passed


@dataclass(slots=True, eq=False)
class GpuOperation:
    """An operation that the host has enqueued."""

    sequence: int  # from 1, in its group
    operation: int  # an index into OPERATIONS
    nbytes: int
    call: Span | None  # around the call; None: the operation is only counted
    wait: Span | None = None  # the operation is complete after this; None: not yet waited for
    storage: int = 0  # the address of its result, by which functional collectives are waited for
    in_backward: bool = False  # a backward pass has enqueued it, and waits for it at its end
    first_use: bool = (
        False  # the first of its kind in its group, so the backend may have to connect
    )

    @property
    def holding_span(self) -> Span | None:
        """The span in which the GPU is waiting for this operation, if any."""
        return next((span for span in (self.call, self.wait) if span and span.holds_gpu), None)


class GpuQueue:
    """The operations of one group that the GPU is not known to have completed.

    ``row`` is the group's row in the telemetry page.  ``CollectiveRecorder`` owns the queue, and
    calls it only under its lock.
    """

    def __init__(self, tables: RankTables, row: int) -> None:
        self._tables = tables
        self._row = row
        self._open: list[GpuOperation] = []  # oldest first
        self._enqueued = 0
        self._used: set[tuple[int, int]] = set()  # the kinds of operations so far, with their roots
        # The operation that the page shows as pending, and its index in the page's table.
        self._pending: tuple[GpuOperation, int] | None = None

    def add(self, operation: int, nbytes: int, call: Span | None, root: int = -1) -> GpuOperation:
        """Add and return an operation that the host enqueues.

        An operation with a new ``root`` is a first use too, because it needs other connections.
        """
        self._enqueued += 1
        added = GpuOperation(self._enqueued, operation, nbytes, call)
        self._open.append(added)
        if (operation, root) not in self._used:
            self._used.add((operation, root))
            added.first_use = True
        if len(self._open) > _OPERATIONS_KEPT:
            del self._open[0]
        return added

    def poll(self) -> int:
        """Write the GPU's position to the page, and return the bytes newly completed."""
        if not self._open:
            return 0
        # A group runs its operations in order, also if they come from several streams.  So the GPU
        # has entered none from the first one whose call it has not reached.
        unreached = (
            index
            for index, operation in enumerate(self._open)
            if operation.call and not operation.call.begin.passed
        )
        reached = next(unreached, len(self._open))
        entered = self._enqueued - (len(self._open) - reached)

        completed_bytes = 0
        running = []
        for operation in self._open[:reached]:
            if operation.call is None:
                continue  # it was only counted
            if operation.wait is not None and operation.wait.passed:
                completed_bytes += operation.nbytes
            else:
                running.append(operation)
        self._open[:reached] = running

        awaited = _awaited_operation(running)
        self._publish_pending(awaited, any(operation.first_use for operation in running))
        backlog_bytes = sum(operation.nbytes for operation in running)
        completed = entered - len(running)
        self._tables.set_gpu_counts(self._row, self._enqueued, entered, completed, backlog_bytes)
        return completed_bytes

    def close(self) -> None:
        """Count every operation as complete, so that the page shows nothing pending."""
        for operation in self._open:
            operation.call = None
        self.poll()

    def _publish_pending(self, awaited: GpuOperation | None, first_use: bool) -> None:
        """Show ``awaited`` as the group's only pending operation, completing the previous one."""
        now_ns = time.monotonic_ns()
        status = Status.FIRST_USE if first_use else Status.AWAITED
        if self._pending is not None and self._pending[0] is not awaited:
            self._tables.complete(self._pending[1], self._row, self._pending[0].sequence, now_ns)
            self._pending = None
        if self._pending is not None:
            self._tables.set_status(self._pending[1], status)
        elif awaited is not None:
            fields = awaited.sequence, awaited.operation, awaited.nbytes, status, now_ns
            self._pending = awaited, self._tables.add_operation(self._row, *fields)


def _awaited_operation(running: list[GpuOperation]) -> GpuOperation | None:
    """Return the operation that the GPU is waiting in, if any.

    One wait may cover several, as DDP's does.  Only the last of those is surely incomplete.
    """
    span = next(filter(None, (operation.holding_span for operation in running)), None)
    if span is None:
        return None
    return next(
        operation for operation in reversed(running) if span in (operation.call, operation.wait)
    )

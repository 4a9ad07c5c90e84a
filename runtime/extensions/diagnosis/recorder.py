"""Records a rank's collectives, from enqueue to completion, in its telemetry page.

``hooks.py`` tells the recorder of each call and each wait, and the heartbeat thread polls it.
Completion comes from the backend, not from the host thread: gloo is asked through each ``Work``,
and a GPU is followed through events (``gpu_operations.py``), whatever its backend.  Operations of
other backends are counted, and are pending only until their call returns.

A *transfer* is a send or a receive.  A *stream* in this file is not a CUDA stream, but a series of
operations that all of its ranks number alike: the collectives of a process group, or the transfers
from one of its ranks to another.  Each stream has a row in the page's table of groups.
"""

from __future__ import annotations

import ctypes
import json
import threading
import time
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

import torch
import torch.distributed as dist
import xxhash

from ftrain.comms.monitoring.rank_tables import COLLECTIVES_KEPT, OPERATIONS, RankTables, Status
from ftrain.runtime.base.process_group import backend_for, is_observable
from ftrain.runtime.extensions.diagnosis.gpu_operations import GpuOperation, GpuQueue, Span

# An operation is given by its index in OPERATIONS.
_SEND = OPERATIONS.index("send")
_RECV = OPERATIONS.index("recv")
_TRANSFERS = _SEND, _RECV
# Every collective uses these, and looking up an enum's member is slow.
_UNTRACKED = int(Status.UNTRACKED)
_PENDING = int(Status.PENDING)
_AWAITED = int(Status.AWAITED)
# Throughput is measured over at least this long.  Over less, buffers would flatter a slow link.
THROUGHPUT_NS = 500_000_000


def identifier(*parts: object) -> int:
    """Return a positive 63-bit number that is the same on every rank for the same ``parts``."""
    return xxhash.xxh3_64_intdigest(repr(parts).encode()) >> 1 or 1


def stride_of(members: list[int]) -> int:
    """Return the distance between these sorted ranks; 0 if they are not evenly spaced."""
    strides = {later - earlier for earlier, later in pairwise(members)}
    return strides.pop() if len(strides) == 1 else 0


@dataclass(slots=True)
class _Stream:
    """The counts of one series of operations, which its ranks must enqueue in the same order."""

    row: int  # in the page's table of groups
    since_ns: int  # when the current measurement of throughput began
    enqueued: int = 0  # this and `completed` count operations on the CPU
    completed: int = 0
    completed_bytes: int = 0  # in the current measurement
    bytes_per_s: int = 0  # the highest throughput so far
    gpu_queue: GpuQueue | None = None  # counts the operations instead, if they run on a GPU


@dataclass(slots=True)
class _Group:
    """A process group's backend for one device."""

    name: str
    ranks: list[int]
    backend: str  # the backend's name
    device_type: str
    observable: bool  # the completion of its operations can be seen
    receives_any_source: bool = False  # then sends and receives can't be paired by counting
    # By operation and peer for transfers, and (-1, -1) for collectives.  None: the table was full.
    streams: dict[tuple[int, int], _Stream | None] = field(default_factory=dict)
    collectives: _Stream | None = None  # a shortcut to the stream of collectives, once it exists


@dataclass(slots=True, eq=False)
class Operation:
    """An operation on the CPU whose completion has not been seen."""

    index: int  # in the page's table of collectives
    group: _Group
    stream: _Stream
    transfer: bool
    tracked: bool  # it can hold up training, because the training thread or autograd enqueued it
    nbytes: int
    work: Any = None  # the backend's `Work`; None before the call has returned, and once complete


class CollectiveRecorder:
    """The bookkeeping behind the hooks.  ``RankTelemetry`` owns it, and any thread may call it.

    An operation on the CPU passes through :meth:`enqueue`, :meth:`submitted` and possibly
    :meth:`awaiting`.  It is complete at :meth:`finished`, or when gloo says so.  An operation on a
    GPU begins with :meth:`enqueue_on_gpu`.  If it is asynchronous, :meth:`expect_wait` keeps it
    until :meth:`take_unwaited` hands it to the hook on the script's wait.

    Args:
        on_unobservable: is called once for each process group and device that gives no evidence.
        retry_s: returns NCCL's retry time for a backend's name and some ranks.
    """

    def __init__(
        self,
        tables: RankTables,
        rank: int,
        on_unobservable: Callable[[Any, torch.device], None] = lambda pg, device: None,
        retry_s: Callable[[str, list[int]], int] = lambda backend, ranks: 0,
    ) -> None:
        self._retry_s = retry_s
        self._tables = tables
        self._rank = rank
        self._on_unobservable = on_unobservable
        self._lock = threading.RLock()
        # By the process group's id(), since a WeakKeyDictionary is slower.  An entry is removed
        # when its group is collected.  None: the group's operations on that device are not
        # recorded.
        self._groups: dict[int, dict[torch.device, _Group | None]] = {}
        self._streams: dict[int, _Stream] = {}  # by the identifier that all ranks give the stream
        self._open: dict[Operation, None] = {}  # an ordered set of CPU operations, oldest first
        self._gpu_streams: list[_Stream] = []  # the streams that have a `gpu_queue`
        self._unwaited: list[GpuOperation] = []  # asynchronous, and not yet waited for
        self._by_work: dict[int, list[GpuOperation]] = {}  # this step's, by `_address_of(work)`

    def check_backend(self, pg: Any, device: torch.device) -> None:
        """Call ``on_unobservable`` if due, for a collective that is timed but not recorded."""
        with self._lock:
            self._group_of(pg, device)

    def enqueue(
        self, pg: Any, device: torch.device, operation: int, nbytes: int, peer: int, tracked: bool
    ) -> Operation | None:
        """Record an operation on the CPU, and return it; None if it is not recorded.

        The kernel calls this before the backend gets the operation.  That call may block, so a
        tracked operation starts out as awaited.

        Args:
            operation: its index in ``OPERATIONS``.
            peer: the other rank of a transfer, counted within ``pg``; -1 for any rank.
            tracked: whether the operation can hold up training.
        """
        with self._lock:
            if self._open:
                self._release_completed()
            group = self._group_of(pg, device)
            if group is None:
                return None
            is_transfer = operation in _TRANSFERS
            if is_transfer:
                stream = self._stream_of(group, operation, peer)
            else:
                if group.collectives is None:
                    group.collectives = self._stream_of(group, operation, None)
                stream = group.collectives
            if stream is None:
                return None

            stream.enqueued += 1
            status = _AWAITED if tracked else _UNTRACKED
            index = self._tables.enqueue(
                stream.row, stream.enqueued, operation, nbytes, status, time.monotonic_ns()
            )
            recorded = Operation(index, group, stream, is_transfer, tracked, nbytes)
            self._open[recorded] = None
            # The table keeps no more operations than this, so give up on the oldest.
            if len(self._open) > COLLECTIVES_KEPT:
                self._complete(next(iter(self._open)))
            return recorded

    def submitted(self, operation: Operation, work: Any, awaited: bool) -> None:
        """Note that the backend's call has returned ``work``.

        ``awaited`` is true in a backward pass, which waits for its collectives in C++, where no
        hook sees it.  Any other operation counts as awaited again only from :meth:`awaiting` on.
        """
        with self._lock:
            if work is None or not operation.group.observable:
                self._complete(operation)
                return
            operation.work = work
            if operation.tracked and not awaited:
                # gloo completes a transfer only inside wait(), so before that nothing is known.
                status = _UNTRACKED if operation.transfer else _PENDING
                self._tables.set_status(operation.index, status)

    def awaiting(self, work: Any) -> Operation | None:
        """Note that the training thread is about to block on ``work``, and return its operation.

        If ``work`` is None, the wait may be for any open collective, so all count as awaited.
        """
        with self._lock:
            for operation in self._open:
                if work is None and operation.tracked and not operation.transfer:
                    self._tables.set_status(operation.index, _AWAITED)
                elif work is not None and operation.work is work:
                    self._tables.set_status(operation.index, _AWAITED)
                    return operation
            return None

    def finished(self, operation: Operation) -> None:
        """Note that the operation has completed or failed."""
        with self._lock:
            self._complete(operation)

    def enqueue_on_gpu(
        self, pg: Any, gpu: torch.device, operation: int, nbytes: int, peer: int, call: Span | None
    ) -> GpuOperation | None:
        """Record an operation on a GPU, as :meth:`enqueue` does.  :meth:`poll` then publishes it.

        Args:
            peer: the other rank of a transfer, or the root of a gather or a scatter.
            call: the marks around the call.  Without them the operation is only counted, and never
                pending.
        """
        with self._lock:
            group = self._group_of(pg, gpu)
            if group is None:
                return None
            stream = self._stream_of(group, operation, peer if operation in _TRANSFERS else None)
            if stream is None:
                return None
            if stream.gpu_queue is None:
                stream.gpu_queue = GpuQueue(self._tables, stream.row)
                self._gpu_streams.append(stream)
            return stream.gpu_queue.add(operation, nbytes, call, peer)

    def expect_wait(self, operation: GpuOperation) -> None:
        """Keep an asynchronous GPU operation, which the script may wait for later."""
        with self._lock:
            self._unwaited.append(operation)
            # The step's end releases these, but a script may never end a step.
            if len(self._unwaited) > COLLECTIVES_KEPT:
                oldest = self._unwaited.pop(0)
                oldest.wait = oldest.call

    def launched(self, work: Any, operations: list[GpuOperation]) -> None:
        """Note that ``work`` stands for these GPU operations.

        The ``Work`` itself is not kept, because it owns their tensors.
        """
        if work is not None:
            self._by_work[_address_of(work)] = operations

    def operations_of(self, work: Any) -> list[GpuOperation]:
        """Return the GPU operations for which ``work`` was :meth:`launched` in this step."""
        return self._by_work.get(_address_of(work), [])

    def take_unwaited(self, wanted: Callable[[GpuOperation], bool]) -> list[GpuOperation]:
        """Remove and return the ``wanted`` asynchronous operations, for a wait that begins."""
        if not self._unwaited:
            return []
        with self._lock:
            taken = [operation for operation in self._unwaited if wanted(operation)]
            if taken:
                self._unwaited = [other for other in self._unwaited if other not in taken]
            return taken

    def end_step(self) -> None:
        """Release the operations that the step has not waited for, and with them their tensors.

        A CPU collective that still runs stays open.  A transfer counts as complete.
        """
        self._by_work.clear()
        if not self._open and not self._unwaited:
            return
        with self._lock:
            # Without a wait, a GPU operation counts as complete once the GPU has passed its call.
            for unwaited in self.take_unwaited(lambda _: True):
                unwaited.wait = unwaited.call
            for operation in list(self._open):
                work = operation.work
                if work is not None and (operation.transfer or work.is_completed()):
                    self._complete(operation)

    def poll(self) -> None:
        """Publish what gloo and the GPU have completed.  The heartbeat thread calls this."""
        if not self._open and not self._gpu_streams:
            return
        with self._lock:
            self._poll_gloo()
            for stream in self._gpu_streams:
                nbytes = stream.gpu_queue.poll() if stream.gpu_queue is not None else 0
                if nbytes:
                    self._count_bytes(stream, nbytes, time.monotonic_ns())

    def close(self) -> None:
        """Mark every operation as complete, so that the page shows nothing pending."""
        with self._lock:
            for operation in list(self._open):
                self._complete(operation)
            self._unwaited.clear()
            for stream in self._gpu_streams:
                if stream.gpu_queue is not None:
                    stream.gpu_queue.close()

    def _poll_gloo(self) -> None:
        """Complete the collectives that gloo has finished.  It can't tell that of a transfer."""
        for operation in [o for o in self._open if o.work is not None and not o.transfer]:
            if operation.work.is_completed():
                self._complete(operation)

    def _release_completed(self) -> None:
        """Complete the oldest finished collectives without waiting for the next poll.

        A ``Work`` owns its tensors, so keeping it would keep their memory.  This stops at the first
        running collective, because asking all of DDP's buckets at each call would take quadratic
        time.
        """
        completed = []
        for operation in self._open:
            if operation.work is not None and not operation.transfer:
                if not operation.work.is_completed():
                    break
                completed.append(operation)
        for operation in completed:
            self._complete(operation)

    def _complete(self, operation: Operation) -> None:
        """Mark a CPU operation as complete, unless it is already, and drop its ``Work``."""
        if operation in self._open:
            del self._open[operation]
            stream = operation.stream
            operation.work = None
            stream.completed += 1
            now_ns = time.monotonic_ns()
            self._tables.complete(operation.index, stream.row, stream.completed, now_ns)
            self._count_bytes(stream, operation.nbytes, now_ns)

    def _count_bytes(self, stream: _Stream, nbytes: int, now_ns: int) -> None:
        """Measure the stream's throughput, so that the rules allow time for large operations."""
        stream.completed_bytes += nbytes
        span_ns = now_ns - stream.since_ns
        if span_ns >= THROUGHPUT_NS:
            stream.bytes_per_s = max(stream.bytes_per_s, stream.completed_bytes * 10**9 // span_ns)
            stream.completed_bytes = 0
            stream.since_ns = now_ns
            self._tables.set_throughput(stream.row, stream.bytes_per_s)

    def _group_of(self, pg: Any, device: torch.device) -> _Group | None:
        """Return the cached description of ``pg`` on ``device``, making it at the first use."""
        try:
            return self._groups[id(pg)][device]
        except KeyError:
            if id(pg) not in self._groups:
                weakref.finalize(pg, self._groups.pop, id(pg), None)
            group = _describe_group(pg, device)
            self._groups.setdefault(id(pg), {})[device] = group
            if group is not None and not group.observable:
                self._on_unobservable(pg, device)
            return group

    def _stream_of(self, group: _Group, operation: int, peer: int | None) -> _Stream | None:
        """Return the stream of the transfers with ``peer``, or of the collectives if that is None.

        Returns None if the transfers can't be paired by counting, or if the page's table is full.
        """
        if peer is not None:
            group.receives_any_source |= peer < 0
            if group.receives_any_source or not 0 <= peer < len(group.ranks):
                return None

        key = (-1, -1) if peer is None else (operation, peer)
        if key not in group.streams:
            members = sorted(group.ranks)
            sender = -1
            if peer is not None:
                members = sorted((self._rank, group.ranks[peer]))
                sender = self._rank if operation == _SEND else group.ranks[peer]
            # The sender and the receiver arrive at the same identifier.
            name = identifier(group.name, group.backend, group.device_type, members, sender)
            group.streams[key] = self._streams.get(name) or self._add_stream(name, group, members)
        return group.streams[key]

    def _add_stream(self, name: int, group: _Group, members: list[int]) -> _Stream | None:
        """Give a new stream its row in the page; None if the table is full."""
        retry_s = self._retry_s(group.backend, members)
        row = self._tables.add_group(name, members[0], stride_of(members), len(members), retry_s)
        if row is None:
            return None
        return self._streams.setdefault(name, _Stream(row, time.monotonic_ns()))


def _address_of(work: Any) -> int:
    """Return the address of the C++ ``Work``, which is the first field of pybind11's object.

    A weak reference can't identify a ``Work``, because the script gets a new Python object for it.
    """
    return ctypes.c_size_t.from_address(id(work) + object.__basicsize__).value


def _describe_group(pg: Any, device: torch.device) -> _Group | None:
    """Describe the backend of ``pg`` for ``device``; None if it has none, or has only one rank."""
    try:
        backend = backend_for(pg, device).name()
        ranks = dist.get_process_group_ranks(pg)
    except RuntimeError, KeyError, ValueError:  # meta tensors, or a group that torch doesn't know
        return None
    if len(ranks) < 2:
        return None
    return _Group(pg.group_name, ranks, backend, device.type, is_observable(pg, device))


def nccl_counts() -> dict[int, tuple[int, int]]:
    """Return :func:`parse_counts` of ``ProcessGroupNCCL``'s flight recorder, without a CUDA call.

    The result is empty if this torch has no such recorder.
    """
    dump = getattr(torch._C._distributed_c10d, "_dump_nccl_trace_json", None)
    return {} if dump is None else parse_counts(dump(False, False))  # without the entries


def parse_counts(dump: bytes) -> dict[int, tuple[int, int]]:
    """Return the counters in a JSON dump of a flight recorder; empty for another format.

    They are the numbers of the newest enqueued and completed collective, by the recorder's id of
    the group.
    """
    try:
        return {
            int(group): (
                int(row["last_enqueued_collective"]),
                int(row["last_completed_collective"]),
            )
            for group, row in json.loads(dump)["pg_status"].items()
        }
    except KeyError, TypeError, ValueError, AttributeError:
        return {}

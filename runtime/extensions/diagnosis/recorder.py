"""Records a rank's collectives, from enqueue to completion, in its telemetry page.

Completion comes from the backend, not from the host thread: gloo is asked through each ``Work``,
and a GPU is followed through events, whatever its backend.  Operations of other backends are
counted, but never pending, so they are no evidence of a hang.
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

_SEND, _RECV = OPERATIONS.index("send"), OPERATIONS.index("recv")
_TRANSFERS = _SEND, _RECV
_UNTRACKED, _PENDING, _AWAITED = map(int, (Status.UNTRACKED, Status.PENDING, Status.AWAITED))
THROUGHPUT_NS = 500_000_000  # over less time, buffers would flatter a slow link


def identifier(*parts: object) -> int:
    """A positive 63-bit number that is the same on every rank for the same ``parts``."""
    return xxhash.xxh3_64_intdigest(repr(parts).encode()) >> 1 or 1


def stride_of(members: list[int]) -> int:
    """The distance between these sorted ranks; 0 if they are not evenly spaced."""
    strides = {later - earlier for earlier, later in pairwise(members)}
    return strides.pop() if len(strides) == 1 else 0


@dataclass(slots=True)
class _Stream:
    """Operations that ranks must enqueue in the same order: a group's collectives, or the
    transfers from one of its ranks to another."""

    row: int
    since_ns: int  # of `completed_bytes`
    enqueued: int = 0
    completed: int = 0
    completed_bytes: int = 0
    bytes_per_s: int = 0
    gpu_queue: GpuQueue | None = None


@dataclass(slots=True)
class _Group:
    """A process group's backend for one device."""

    name: str
    ranks: list[int]
    backend: str  # its name
    device_type: str
    observable: bool
    receives_any_source: bool = False  # then sends and receives can't be paired by counting
    streams: dict[tuple[int, int], _Stream | None] = field(default_factory=dict)
    collectives: _Stream | None = None  # one of the streams, once it exists


@dataclass(slots=True, eq=False)
class Operation:
    """An operation on the CPU whose completion has not been seen."""

    index: int
    group: _Group
    stream: _Stream
    transfer: bool
    tracked: bool
    nbytes: int
    work: Any = None


class CollectiveRecorder:
    """The bookkeeping behind the hooks; any thread may call it.

    ``on_unobservable`` gets each process group and device for which it has no evidence.
    ``retry_s`` gives NCCL's retry time for a backend's name and some ranks.
    """

    def __init__(
        self,
        tables: RankTables,
        rank: int,
        on_unobservable: Callable[[Any, torch.device], None] = lambda pg, device: None,
        retry_s: Callable[[str, list[int]], int] = lambda backend, ranks: 0,
    ) -> None:
        self._retry_s = retry_s
        self._tables, self._rank, self._on_unobservable = tables, rank, on_unobservable
        self._lock = threading.RLock()
        # By id(), since a WeakKeyDictionary is slower.  An entry goes when its group does.
        self._groups: dict[int, dict[torch.device, _Group | None]] = {}
        self._streams: dict[int, _Stream] = {}
        self._open: dict[Operation, None] = {}  # oldest first
        self._gpu_streams: list[_Stream] = []
        self._unwaited: list[GpuOperation] = []
        self._by_work: dict[int, list[GpuOperation]] = {}  # by _address_of()

    def check_backend(self, pg: Any, device: torch.device) -> None:
        """Report the group of a collective that is only timed, if it gives no evidence."""
        with self._lock:
            self._group(pg, device)

    def enqueue(
        self, pg: Any, device: torch.device, operation: int, nbytes: int, peer: int, tracked: bool
    ) -> Operation | None:
        """Record an operation on the CPU before the backend gets it, which may block.

        ``peer`` is the other rank of a transfer within ``pg``, or -1 for any.  Only ``tracked``
        operations can hold up training.  Returns None for what is not recorded.
        """
        with self._lock:
            if self._open:
                self._release_oldest()
            if (group := self._group(pg, device)) is None:
                return None
            if transfer := operation in _TRANSFERS:
                stream = self._stream(group, operation, peer)
            elif (stream := group.collectives) is None:
                stream = group.collectives = self._stream(group, operation, None)
            if stream is None:
                return None
            stream.enqueued += 1
            status = _AWAITED if tracked else _UNTRACKED
            index = self._tables.enqueue(
                stream.row, stream.enqueued, operation, nbytes, status, time.monotonic_ns()
            )
            recorded = Operation(index, group, stream, transfer, tracked, nbytes)
            self._open[recorded] = None
            if len(self._open) > COLLECTIVES_KEPT:
                self._complete(next(iter(self._open)))
            return recorded

    def submitted(self, operation: Operation, work: Any, awaited: bool) -> None:
        """The backend has taken the operation."""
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
        """The training thread is about to block on ``work``; None: on any of the pending ones."""
        with self._lock:
            for operation in self._open:
                if work is None and operation.tracked and not operation.transfer:
                    self._tables.set_status(operation.index, _AWAITED)
                elif work is not None and operation.work is work:
                    self._tables.set_status(operation.index, _AWAITED)
                    return operation
            return None

    def finished(self, operation: Operation) -> None:
        """The operation has completed or failed."""
        with self._lock:
            self._complete(operation)

    def enqueue_on_gpu(
        self, pg: Any, gpu: torch.device, operation: int, nbytes: int, peer: int, call: Span | None
    ) -> GpuOperation | None:
        """:meth:`enqueue` for a GPU; an operation without ``call`` can't hold up training.

        ``peer`` is also the root of a gather or a scatter.
        """
        with self._lock:
            if (group := self._group(pg, gpu)) is None:
                return None
            transfer = operation in _TRANSFERS
            if (stream := self._stream(group, operation, peer if transfer else None)) is None:
                return None
            if stream.gpu_queue is None:
                stream.gpu_queue = GpuQueue(self._tables, stream.row)
                self._gpu_streams.append(stream)
            return stream.gpu_queue.add(operation, nbytes, call, peer)

    def expect_wait(self, operation: GpuOperation) -> None:
        """Note an asynchronous operation, which the script may wait for later."""
        with self._lock:
            self._unwaited.append(operation)
            if len(self._unwaited) > COLLECTIVES_KEPT:  # no step may end, which would release it
                oldest = self._unwaited.pop(0)
                oldest.wait = oldest.call

    def launched(self, work: Any, operations: list[GpuOperation]) -> None:
        """``work`` stands for these operations.  It is not kept, because it owns their tensors."""
        if work is not None:
            self._by_work[_address_of(work)] = operations

    def operations_of(self, work: Any) -> list[GpuOperation]:
        """What :meth:`launched` was told about ``work`` in this step."""
        return self._by_work.get(_address_of(work), [])

    def take_unwaited(self, wanted: Callable[[GpuOperation], bool]) -> list[GpuOperation]:
        """The asynchronous operations that the script is about to wait for."""
        if not self._unwaited:
            return []
        with self._lock:
            taken = [operation for operation in self._unwaited if wanted(operation)]
            if taken:
                self._unwaited = [one for one in self._unwaited if one not in taken]
            return taken

    def end_step(self) -> None:
        """Release the operations that were not waited for, and with them their tensors."""
        self._by_work.clear()
        if not self._open and not self._unwaited:
            return
        with self._lock:
            for unwaited in self.take_unwaited(lambda _: True):
                unwaited.wait = unwaited.call
            for operation in list(self._open):
                work = operation.work
                if work is not None and (operation.transfer or work.is_completed()):
                    self._complete(operation)

    def poll(self) -> None:
        """Ask the backends what they have completed."""
        if not self._open and not self._gpu_streams:
            return
        with self._lock:
            self._poll_gloo()
            for stream in self._gpu_streams:
                if stream.gpu_queue is not None and (nbytes := stream.gpu_queue.poll()):
                    self._count_bytes(stream, nbytes, time.monotonic_ns())

    def close(self) -> None:
        """Leave nothing pending."""
        with self._lock:
            for operation in list(self._open):
                self._complete(operation)
            self._unwaited.clear()
            for stream in self._gpu_streams:
                if stream.gpu_queue is not None:
                    stream.gpu_queue.close()

    def _poll_gloo(self) -> None:
        for operation in [o for o in self._open if o.work is not None and not o.transfer]:
            if operation.work.is_completed():
                self._complete(operation)

    def _release_oldest(self) -> None:
        """A Work owns its tensors, so it is not kept until the next poll if it has completed.

        Only up to the first one that runs: asking all of DDP's buckets would take quadratic time.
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
        if operation in self._open:
            del self._open[operation]
            stream, operation.work = operation.stream, None
            stream.completed += 1
            now_ns = time.monotonic_ns()
            self._tables.complete(operation.index, stream.row, stream.completed, now_ns)
            self._count_bytes(stream, operation.nbytes, now_ns)

    def _count_bytes(self, stream: _Stream, nbytes: int, now_ns: int) -> None:
        stream.completed_bytes += nbytes
        if (span_ns := now_ns - stream.since_ns) >= THROUGHPUT_NS:
            stream.bytes_per_s = max(stream.bytes_per_s, stream.completed_bytes * 10**9 // span_ns)
            stream.completed_bytes, stream.since_ns = 0, now_ns
            self._tables.set_throughput(stream.row, stream.bytes_per_s)

    def _group(self, pg: Any, device: torch.device) -> _Group | None:
        try:
            return self._groups[id(pg)][device]
        except KeyError:
            if id(pg) not in self._groups:
                weakref.finalize(pg, self._groups.pop, id(pg), None)
            group = self._groups.setdefault(id(pg), {})[device] = _describe(pg, device)
            if group is not None and not group.observable:
                self._on_unobservable(pg, device)
            return group

    def _stream(self, group: _Group, operation: int, peer: int | None) -> _Stream | None:
        if peer is not None:
            group.receives_any_source |= peer < 0
            if group.receives_any_source or not 0 <= peer < len(group.ranks):
                return None
        key = (-1, -1) if peer is None else (operation, peer)
        if key not in group.streams:
            members, sender = sorted(group.ranks), -1
            if peer is not None:
                members = sorted((self._rank, group.ranks[peer]))
                sender = self._rank if operation == _SEND else group.ranks[peer]
            name = identifier(group.name, group.backend, group.device_type, members, sender)
            group.streams[key] = self._streams.get(name) or self._add_stream(name, group, members)
        return group.streams[key]

    def _add_stream(self, name: int, group: _Group, members: list[int]) -> _Stream | None:
        retry_s = self._retry_s(group.backend, members)
        row = self._tables.add_group(name, members[0], stride_of(members), len(members), retry_s)
        if row is None:
            return None
        return self._streams.setdefault(name, _Stream(row, time.monotonic_ns()))


def _address_of(work: Any) -> int:
    """The address of the C++ object, which is the first field of pybind11's Python object.

    A weak reference can't identify a Work: the script gets a new Python object for it.
    """
    return ctypes.c_size_t.from_address(id(work) + object.__basicsize__).value


def _describe(pg: Any, device: torch.device) -> _Group | None:
    try:
        backend, ranks = backend_for(pg, device).name(), dist.get_process_group_ranks(pg)
    except (RuntimeError, KeyError, ValueError):  # meta tensors, or a group that torch doesn't know
        return None
    if len(ranks) < 2:
        return None
    return _Group(pg.group_name, ranks, backend, device.type, is_observable(pg, device))


def nccl_counts() -> dict[int, tuple[int, int]]:
    """The newest enqueued and completed sequence number of each group in the flight recorder of
    ``ProcessGroupNCCL``; empty if unknown.  It makes no CUDA call."""
    dump = getattr(torch._C._distributed_c10d, "_dump_nccl_trace_json", None)
    return {} if dump is None else parse_counts(dump(False, False))  # without the entries


def parse_counts(dump: bytes) -> dict[int, tuple[int, int]]:
    """The counters in a JSON dump of the flight recorder; empty for another format."""
    try:
        return {
            int(group): (
                int(row["last_enqueued_collective"]),
                int(row["last_completed_collective"]),
            )
            for group, row in json.loads(dump)["pg_status"].items()
        }
    except (KeyError, TypeError, ValueError, AttributeError):
        return {}

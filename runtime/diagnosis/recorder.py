"""Records a rank's collectives, from enqueue to completion, in its telemetry page.

Completion comes from the backend, not from the host thread: gloo is asked through each ``Work``,
and NCCL through the counters of torch's flight recorder, which need no CUDA call.  Operations of
other backends are counted, but never pending, so they are no evidence of a hang.
"""

from __future__ import annotations

import json
import threading
import time
import weakref
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

import torch
import torch.distributed as dist
import xxhash

from ftrain.comms.rank_tables import COLLECTIVES_KEPT, OPERATIONS, RankTables, Status
from ftrain.runtime.process_group import backend_for

_SEND, _RECV = OPERATIONS.index("send"), OPERATIONS.index("recv")


def identifier(*parts: object) -> int:
    """A positive 63-bit number that is the same on every rank for the same ``parts``."""
    return xxhash.xxh3_64_intdigest(repr(parts).encode()) >> 1 or 1


@dataclass(slots=True)
class _Stream:
    """Operations that ranks must enqueue in the same order: a group's collectives, or the
    transfers from one of its ranks to another."""

    row: int
    enqueued: int = 0
    completed: int = 0


@dataclass(slots=True)
class _Group:
    """A process group's backend for one device."""

    name: str
    ranks: list[int]
    backend: str  # its class name
    nccl_id: int = -1  # in the flight recorder
    has_transfers: bool = False
    receives_any_source: bool = False  # then sends and receives can't be paired by counting
    streams: dict[tuple[int, int], _Stream | None] = field(default_factory=dict)


@dataclass(slots=True, eq=False)
class Operation:
    """An operation whose completion has not been seen."""

    index: int
    group: _Group
    stream: _Stream
    transfer: bool
    tracked: bool
    on_gpu: bool  # waiting for it blocks a CUDA stream rather than the host
    work: Any = None  # gloo only: holding NCCL's would keep GPU memory allocated
    nccl_sequence: int = -1
    submitted: bool = False  # the backend has taken it


class CollectiveRecorder:
    """The bookkeeping behind the hooks; any thread may call it."""

    def __init__(self, tables: RankTables, rank: int) -> None:
        self._tables, self._rank = tables, rank
        self._lock = threading.RLock()
        self._groups: weakref.WeakKeyDictionary[Any, dict[torch.device, _Group | None]]
        self._groups = weakref.WeakKeyDictionary()
        self._streams: dict[int, _Stream] = {}
        self._open: list[Operation] = []

    def enqueue(
        self, pg: Any, device: torch.device, operation: int, nbytes: int, peer: int, tracked: bool
    ) -> Operation | None:
        """Record an operation before the backend gets it, which may block.

        ``peer`` is the other rank of a transfer within ``pg``, or -1 for any.  Only ``tracked``
        operations can hold up training.  Returns None for what is not recorded.
        """
        with self._lock:
            if self._open:
                self._poll_gloo()
            if (group := self._group(pg, device)) is None:
                return None
            transfer = operation in (_SEND, _RECV)
            if (stream := self._stream(group, operation, peer if transfer else None)) is None:
                return None
            stream.enqueued += 1
            status = Status.AWAITED if tracked else Status.UNTRACKED
            index = self._tables.enqueue(
                stream.row, stream.enqueued, operation, nbytes, status, time.monotonic_ns()
            )
            recorded = Operation(index, group, stream, transfer, tracked, group.nccl_id >= 0)
            self._open.append(recorded)
            if len(self._open) > COLLECTIVES_KEPT:
                self._complete(self._open[0])
            return recorded

    def submitted(self, operation: Operation, pg: Any, work: Any, awaited: bool) -> None:
        """The backend has taken the operation; ``work`` is None for a synchronous one of NCCL."""
        with self._lock:
            if operation.on_gpu:
                operation.nccl_sequence = pg._get_sequence_number_for_group()
                awaited = True  # a pending NCCL kernel holds up the GPU either way
            elif work is None or operation.group.backend != "ProcessGroupGloo":
                self._complete(operation)
                return
            else:
                operation.work = work
            operation.submitted = True
            if operation.tracked and not awaited:
                # gloo completes a transfer only inside wait(), so before that nothing is known.
                status = Status.UNTRACKED if operation.transfer else Status.PENDING
                self._tables.set_status(operation.index, status)

    def awaiting(self, work: Any) -> Operation | None:
        """The training thread is about to block on ``work``; None: on any of the pending ones."""
        with self._lock:
            for operation in self._open:
                if work is None and operation.tracked and not operation.transfer:
                    self._tables.set_status(operation.index, Status.AWAITED)
                elif work is not None and operation.work is work:
                    self._tables.set_status(operation.index, Status.AWAITED)
                    return operation
            return None

    def finished(self, operation: Operation) -> None:
        """The operation has completed or failed."""
        with self._lock:
            self._complete(operation)

    def end_step(self) -> None:
        """Release gloo's transfers that were not waited for, and with them their tensors."""
        with self._lock:
            for operation in self._open.copy():
                work = operation.work
                if work is not None and (operation.transfer or work.is_completed()):
                    self._complete(operation)

    def poll(self) -> None:
        """Ask the backends what they have completed."""
        if not self._open:
            return
        with self._lock:
            self._poll_gloo()
            if on_gpu := [o for o in self._open if o.on_gpu and o.submitted]:
                self._poll_nccl(on_gpu)

    def close(self) -> None:
        """Leave nothing pending."""
        with self._lock:
            for operation in list(self._open):
                self._complete(operation)

    def _poll_gloo(self) -> None:
        for operation in [o for o in self._open if o.work is not None and not o.transfer]:
            if operation.work.is_completed():
                self._complete(operation)

    def _poll_nccl(self, operations: list[Operation]) -> None:
        counts = nccl_counts()
        for operation in operations:
            group = operation.group
            enqueued, completed = counts.get(group.nccl_id, (0, 0))
            # The counters mix the sequence numbers of collectives and transfers.
            passed = not group.has_transfers and operation.nccl_sequence <= completed
            if passed or enqueued == completed:
                self._complete(operation)

    def _complete(self, operation: Operation) -> None:
        if operation in self._open:
            self._open.remove(operation)
            stream, operation.work = operation.stream, None
            stream.completed += 1
            self._tables.complete(
                operation.index, stream.row, stream.completed, time.monotonic_ns()
            )

    def _group(self, pg: Any, device: torch.device) -> _Group | None:
        try:
            return self._groups[pg][device]
        except KeyError:
            return self._groups.setdefault(pg, {}).setdefault(device, _describe(pg, device))

    def _stream(self, group: _Group, operation: int, peer: int | None) -> _Stream | None:
        if peer is not None:
            group.has_transfers = True
            group.receives_any_source |= peer < 0
            if group.receives_any_source or not 0 <= peer < len(group.ranks):
                return None
        key = (-1, -1) if peer is None else (operation, peer)
        if key not in group.streams:
            members, sender = sorted(group.ranks), -1
            if peer is not None:
                members = sorted((self._rank, group.ranks[peer]))
                sender = self._rank if operation == _SEND else group.ranks[peer]
            name = identifier(group.name, group.backend, members, sender)
            group.streams[key] = self._streams.get(name) or self._add_stream(name, members)
        return group.streams[key]

    def _add_stream(self, name: int, members: list[int]) -> _Stream | None:
        strides = {later - earlier for earlier, later in pairwise(members)}
        stride = strides.pop() if len(strides) == 1 else 0
        if (row := self._tables.add_group(name, members[0], stride, len(members))) is None:
            return None
        return self._streams.setdefault(name, _Stream(row))


def _describe(pg: Any, device: torch.device) -> _Group | None:
    try:
        backend = backend_for(pg, device)
        group = _Group(pg.group_name, dist.get_process_group_ranks(pg), type(backend).__name__)
    except (RuntimeError, KeyError, ValueError):  # meta tensors, or a group that torch doesn't know
        return None
    if group.backend == "ProcessGroupNCCL":
        group.nccl_id = getattr(backend, "uid", -1)
    return group if len(group.ranks) > 1 else None


def nccl_counts() -> dict[int, tuple[int, int]]:
    """The newest enqueued and completed sequence number of each NCCL group; empty if unknown."""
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

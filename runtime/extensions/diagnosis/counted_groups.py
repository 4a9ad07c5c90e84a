"""Tells which collectives a stalled rank waits in, from sequence numbers alone.

A backend counts the collectives that the host has enqueued, and the flight recorder's counters say
how many of them have completed.  Each mark in the GPU's stream keeps the backends' counts, which
shows the collectives that the GPU can't have reached.  Only timed steps add names and sizes.

Sequence numbers can't tell some hangs apart.  Different calls, and two groups' collectives in
opposite orders, look like a collective that all ranks have entered.  In a group with sends or
receives, a GPU that sticks just after a collective looks as if it waited in it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

from ftrain.comms.protocol.diagnosis_messages import UNNAMED, GroupProgress, PendingCollective
from ftrain.comms.protocol.phases import Where
from ftrain.runtime.base.process_group import backend_for, backends
from ftrain.runtime.extensions.diagnosis.flight_recorder import (
    CPU_BACKEND,
    OLDER_GPU_BACKEND,
    ranks_of,
)
from ftrain.runtime.extensions.diagnosis.gpu_progress import GpuProgress
from ftrain.runtime.extensions.diagnosis.recorder import identifier, stride_of

Counters = Mapping[int, tuple[int, int]]  # enqueued and completed, by the recorder's id of a group
Row = tuple[GroupProgress, PendingCollective | None]

_CALLS_KEPT = 4096  # more than fit in a launch queue


@dataclass(frozen=True, slots=True)
class Count:
    """One backend of a process group, at one moment."""

    group: str  # its name
    backend: str
    enqueued: int
    ranks: Sequence[int]
    uid: int | None = None  # the recorder's id, which only ProcessGroupNCCL tells

    @property
    def key(self) -> tuple[str, str]:
        """The group's name and the device type."""
        return self.group, _device_type(self.backend)


class CountedGroups:
    """The groups of these backends.  Create it in the training thread.

    ``retry_s`` gives NCCL's retry time for a backend's name and some ranks.
    """

    def __init__(
        self,
        names: Collection[str],
        progress: GpuProgress,
        retry_s: Callable[[str, Collection[int]], int],
    ) -> None:
        self._backends = names
        self._progress = progress
        self._retry_s = retry_s
        self._groups: Sequence[str] = []  # all of torch's, when `_gpu_counters` was made
        self._gpu_counters: dict[str, Callable[[], int]] = {}
        self._with_transfers: set[tuple[str, str]] = set()
        self._of_other_threads: set[tuple[str, str]] = set()
        self._call: tuple[str, int, str, int] | None = None  # that the host is inside
        self._calls: deque[tuple[str, int, str, int]] = deque(maxlen=_CALLS_KEPT)
        self._earlier = self.gpu_counts()  # these hold up no step
        progress.count_collectives = self.gpu_counts

    def close(self) -> None:
        """Let go of the backends."""
        self._backends = ()
        self._gpu_counters = {}

    def gpu_counts(self) -> dict[str, int]:
        """The collectives that each group has enqueued on the GPU."""
        groups = list(dist.distributed_c10d._world.pg_names.values())
        if groups != self._groups:
            self._groups = groups
            self._gpu_counters = {
                group.group_name: backend._get_sequence_number_for_group
                for group, backend in _backends_named(self._backends)
                if backend.name() != CPU_BACKEND and group.size() > 1
            }
        return {group: count() for group, count in self._gpu_counters.items()}

    def note_transfer(self, group: str, device_type: str) -> None:
        """The recorder's counters of this group are no longer those of its collectives."""
        self._with_transfers.add((group, device_type))

    def note_other_thread(self, group: str, device_type: str) -> None:
        """A thread that does not train uses this group."""
        self._of_other_threads.add((group, device_type))

    def begin_call(self, group: str, operation: str, nbytes: int) -> None:
        """A timed step is about to enqueue a collective on the GPU."""
        count = self._gpu_counters.get(group)
        self._call = None if count is None else (group, count() + 1, operation, nbytes)

    def end_call(self) -> None:
        """Keep the call's name, if the backend has counted it as exactly one collective."""
        call = self._call
        self._call = None
        if call is not None and (count := self._gpu_counters.get(call[0])) and count() == call[1]:
            self._calls.append(call)

    def rows(
        self, counters: Mapping[str, Counters], where: Where, gpu_stalled: bool
    ) -> list[Row] | None:
        """Each group's progress and pending collective.  ``where`` is the training thread.

        None if the host may be waiting in a group whose counters are not known.
        """
        rows = []
        lacks_counters = False
        for backend in self._backends:
            counts = _counts(backend)
            found = match_counters(counts, counters[backend], self._with_transfers)
            for count, counter in zip(counts, found, strict=True):
                if len(count.ranks) < 2 or not count.enqueued:
                    continue
                if backend == CPU_BACKEND:
                    lacks_counters |= counter is None
                    rows.append(self._cpu_row(count, counter, where))
                else:
                    rows.append(self._gpu_row(count, counter, where, gpu_stalled))
        explained = gpu_stalled or any(pending for _, pending in rows)
        return None if lacks_counters and where is Where.COLLECTIVE and not explained else rows

    def _cpu_row(self, count: Count, counter: tuple[int, int] | None, where: Where) -> Row:
        """Only a blocking call is known to be the training thread's, and it is the newest."""
        is_open = counter is not None and counter[0] != counter[1]
        progress = self._group_progress(count, count.enqueued - is_open, count.enqueued)
        if not is_open or where is not Where.COLLECTIVE or count.key in self._of_other_threads:
            return progress, None
        # As a first use it gets the longest time, because gloo may be gathering a whole checkpoint.
        return progress, PendingCollective(
            progress.group, count.enqueued, UNNAMED, 0, first_use=True, presumed=True
        )

    def _gpu_row(
        self, count: Count, counter: tuple[int, int] | None, where: Where, gpu_stalled: bool
    ) -> Row:
        passed, reach = self._progress.counts_around(count.group, count.enqueued)
        if counter is None:  # only the marks tell, and the newest that the GPU may be in stands in
            completed = reach - 1
            waits = reach > passed and (gpu_stalled or where is Where.COLLECTIVE)
        else:
            # ProcessGroupNCCL's counters lack a collective while the host is inside the call.
            in_call = count.enqueued > counter[0] and where is not Where.USER
            completed = counter[1] if counter[0] != counter[1] else count.enqueued - in_call
            # Before the first step, no mark tells whether the GPU is stalled.
            waits = gpu_stalled or where is not Where.USER or self._progress.stream is None
        completed = max(completed, self._earlier.get(count.group, 0))
        entered = max(reach, completed)
        calls = {
            sequence: (operation, nbytes)
            for group, sequence, operation, nbytes in self._calls.copy()
            if completed < sequence <= entered and group == count.group
        }
        backlog_bytes = sum(nbytes for _, nbytes in calls.values())
        progress = self._group_progress(count, completed, entered, backlog_bytes)
        if not waits or completed >= reach or count.key in self._of_other_threads:
            return progress, None
        return progress, PendingCollective(
            progress.group,
            completed + 1,
            *calls.get(completed + 1, (UNNAMED, 0)),
            awaited=gpu_stalled or where is Where.COLLECTIVE,  # backward may be compiling
            first_use=not gpu_stalled,  # the host connects before it launches the kernel
            presumed=True,
        )

    def _group_progress(
        self, count: Count, completed: int, entered: int, backlog_bytes: int = 0
    ) -> GroupProgress:
        ranks = list(count.ranks)
        return GroupProgress(
            group=identifier(count.group, count.backend, _device_type(count.backend), ranks, -1),
            first=ranks[0],
            stride=stride_of(ranks),
            size=len(ranks),
            enqueued=count.enqueued,
            completed=completed,
            ahead=max(0, count.enqueued - entered),
            backlog_bytes=backlog_bytes,
            from_torch=True,
            retry_s=self._retry_s(count.backend, ranks),
            counted=True,
        )


def match_counters(
    counts: Sequence[Count], counters: Counters, with_transfers: Collection[tuple[str, str]]
) -> list[tuple[int, int] | None]:
    """The recorder's counters for each of a backend's groups; None where they are not certain.

    The recorder numbers groups in the order of their creation, which is that of ``counts``.
    """
    used = [count.group for count in counts if count.enqueued or count.key in with_transfers]
    in_order = [counters[uid] for uid in sorted(counters)]
    found: list[tuple[int, int] | None] = []
    for count in counts:
        if count.key in with_transfers or not count.enqueued:
            found.append(None)
        elif count.uid is not None:
            found.append(counters.get(count.uid))
        else:
            # A destroyed group keeps its counters, and then only the values can tell.
            possible = (
                [in_order[used.index(count.group)]] if len(used) == len(in_order) else in_order
            )
            equal = {counter for counter in possible if counter[0] == count.enqueued}
            found.append(equal.pop() if len(equal) == 1 else None)
    return found


def _counts(name: str) -> list[Count]:
    return [
        Count(
            group=group.group_name,
            backend=name,
            enqueued=backend._get_sequence_number_for_group(),
            ranks=ranks_of(group.group_name),
            uid=backend.uid if name == OLDER_GPU_BACKEND else None,
        )
        for group, backend in _backends_named([name])
    ]


def _backends_named(names: Collection[str]) -> Iterator[tuple[Any, Any]]:
    """The groups that have such a backend, oldest first, each with that backend."""
    for group in list(dist.distributed_c10d._world.pg_names):
        for name in names:
            # Another thread may be creating or destroying the group.
            with suppress(RuntimeError, ValueError, KeyError):
                if type(group) is dist.ProcessGroup and _device_type(name) in backends(group):
                    backend = backend_for(group, torch.device(_device_type(name)))
                    if backend.name() == name:
                        yield group, backend


def _device_type(backend: str) -> str:
    return "cpu" if backend == CPU_BACKEND else "cuda"

"""Tells which collectives a stalled rank waits in, from sequence numbers alone.

``stall_evidence.py`` uses this for a backend whose flight recorder's entries can't be read safely.
There are three sources:

- A backend's *count* is its sequence number: how many collectives the host has enqueued in a group.
- The flight recorder's *counters* are a pair for each group: enqueued and completed operations.
- Each mark in the GPU's stream (``gpu_progress.py``) keeps the counts of its moment, which shows
  the collectives that the GPU can't have reached.

Only timed steps add names and sizes.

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
Row = tuple[GroupProgress, PendingCollective | None]  # what the telemetry page shows of a group
_Call = tuple[str, int, str, int]  # the group's name, the sequence number, the operation, its bytes

_CALLS_KEPT = 4096  # more than the host can be ahead of its GPU


@dataclass(frozen=True, slots=True)
class Count:
    """The count of one backend of a process group, at one moment."""

    group: str  # the group's name
    backend: str
    enqueued: int
    ranks: Sequence[int]
    uid: int | None = None  # the recorder's id of the group, which only ProcessGroupNCCL tells

    @property
    def key(self) -> tuple[str, str]:
        """The group's name and the device type."""
        return self.group, _device_type(self.backend)


class CountedGroups:
    """The evidence for the process groups of the backends with these ``names``.

    ``RankTelemetry`` creates it in the training thread.  The hooks tell it of calls, and
    ``StallEvidence`` asks for :meth:`rows` in the heartbeat thread.  ``retry_s`` returns NCCL's
    retry time for a backend's name and some ranks.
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
        # By group name: the function that returns its count on the GPU.  This is a cache, which was
        # made when torch had `_known_groups`.
        self._gpu_counters: dict[str, Callable[[], int]] = {}
        self._known_groups: Sequence[str] = []
        # These two hold values of `Count.key`.
        self._with_transfers: set[tuple[str, str]] = set()
        self._of_other_threads: set[tuple[str, str]] = set()
        self._call: _Call | None = None  # the call that the host is inside
        self._calls: deque[_Call] = deque(maxlen=_CALLS_KEPT)  # the GPU calls of timed steps
        # Collectives from before this point hold up no step, so they count as complete.
        self._counts_at_start = self.gpu_counts()
        progress.count_collectives = self.gpu_counts

    def close(self) -> None:
        """Drop the references to the backends."""
        self._backends = ()
        self._gpu_counters = {}

    def gpu_counts(self) -> dict[str, int]:
        """Return, by group name, how many collectives were enqueued on the GPU.  Each mark asks."""
        groups = list(dist.distributed_c10d._world.pg_names.values())
        if groups != self._known_groups:
            self._known_groups = groups
            self._gpu_counters = {
                group.group_name: backend._get_sequence_number_for_group
                for group, backend in _backends_named(self._backends)
                if backend.name() != CPU_BACKEND and group.size() > 1
            }
        return {group: count() for group, count in self._gpu_counters.items()}

    def note_transfer(self, group: str, device_type: str) -> None:
        """Stop using this group's counters, because they count its sends and receives too."""
        self._with_transfers.add((group, device_type))

    def note_other_thread(self, group: str, device_type: str) -> None:
        """Stop reporting this group's collectives as pending, because another thread uses it."""
        self._of_other_threads.add((group, device_type))

    def begin_call(self, group: str, operation: str, nbytes: int) -> None:
        """Note the name and size of a collective that a timed step is about to enqueue on a GPU."""
        count = self._gpu_counters.get(group)
        self._call = None if count is None else (group, count() + 1, operation, nbytes)

    def end_call(self) -> None:
        """Keep the call's name, if the backend has counted it as exactly one collective."""
        call = self._call
        self._call = None
        if call is None:
            return
        group, sequence, _, _ = call
        count = self._gpu_counters.get(group)
        if count and count() == sequence:
            self._calls.append(call)

    def rows(
        self, counters: Mapping[str, Counters], where: Where, gpu_stalled: bool
    ) -> list[Row] | None:
        """Return each used group's progress and pending collective.

        Returns None if the host may be waiting in a gloo group whose counters are not known.

        Args:
            counters: the flight recorder's counters, by backend.
            where: what the training thread's stack shows it to be in.
        """
        rows = []
        lacks_counters = False
        for backend in self._backends:
            counts = _backend_counts(backend)
            matched = match_counters(counts, counters[backend], self._with_transfers)
            for count, counter in zip(counts, matched, strict=True):
                if len(count.ranks) < 2 or not count.enqueued:
                    continue
                if backend == CPU_BACKEND:
                    lacks_counters |= counter is None
                    rows.append(self._cpu_row(count, counter, where))
                else:
                    rows.append(self._gpu_row(count, counter, where, gpu_stalled))

        is_explained = gpu_stalled or any(pending for _, pending in rows)
        if lacks_counters and where is Where.COLLECTIVE and not is_explained:
            return None
        return rows

    def _cpu_row(self, count: Count, counter: tuple[int, int] | None, where: Where) -> Row:
        """Return the row of a gloo group.

        Only a blocking call is known to be the training thread's, and that is the newest
        collective.  So no other one is ever shown as pending.
        """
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
        """Return the row of a group on a GPU.  Its oldest incomplete collective may be pending."""
        before_passed, reachable = self._progress.counts_around(count.group, count.enqueued)
        if counter is None:
            # Only the marks tell.  The GPU may be in any collective between two of them, and the
            # newest one stands for them all.
            completed = reachable - 1
            is_waiting = reachable > before_passed and (gpu_stalled or where is Where.COLLECTIVE)
        else:
            recorder_enqueued, recorder_completed = counter
            if recorder_enqueued != recorder_completed:
                completed = recorder_completed
            else:
                # ProcessGroupNCCL's counters lack a collective while the host is inside the call.
                in_call = count.enqueued > recorder_enqueued and where is not Where.USER
                completed = count.enqueued - in_call
            # Before the first step, no mark tells whether the GPU is stalled.
            is_waiting = gpu_stalled or where is not Where.USER or self._progress.stream is None
        completed = max(completed, self._counts_at_start.get(count.group, 0))
        entered = max(reachable, completed)

        # The training thread may append meanwhile, so this iterates over a copy.
        calls = {
            sequence: (operation, nbytes)
            for group, sequence, operation, nbytes in self._calls.copy()
            if completed < sequence <= entered and group == count.group
        }
        backlog_bytes = sum(nbytes for _, nbytes in calls.values())
        progress = self._group_progress(count, completed, entered, backlog_bytes)
        if not is_waiting or completed >= reachable or count.key in self._of_other_threads:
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
    """Return the recorder's counters for each of a backend's ``counts``; None where uncertain.

    The recorder knows groups only by its own ids.  It gives them out in the order in which the
    groups were created, which is also the order of ``counts``, and lists only groups that were
    used.
    """
    used = [count.group for count in counts if count.enqueued or count.key in with_transfers]
    in_order = [counters[uid] for uid in sorted(counters)]
    matched: list[tuple[int, int] | None] = []
    for count in counts:
        if count.key in with_transfers or not count.enqueued:
            matched.append(None)
        elif count.uid is not None:
            matched.append(counters.get(count.uid))
        else:
            # A destroyed group keeps its counters.  The order is of no use then, and only an equal
            # number of enqueued collectives can identify the group.
            has_same_groups = len(used) == len(in_order)
            candidates = [in_order[used.index(count.group)]] if has_same_groups else in_order
            equal = {counter for counter in candidates if counter[0] == count.enqueued}
            matched.append(equal.pop() if len(equal) == 1 else None)
    return matched


def _backend_counts(name: str) -> list[Count]:
    """Return the current count of each group that has the backend ``name``, oldest group first."""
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
    """Yield each group that has a backend with one of these names, and that backend.

    The oldest group comes first.
    """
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

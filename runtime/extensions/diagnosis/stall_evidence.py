"""Tells the agent which collectives a stalled rank waits in, from torch's flight recorder.

It runs in the heartbeat thread, and asks torch nothing while the rank's steps go on.  Reading the
recorder holds the GIL, so it proceeds in stages:

1. The rank stays in one step and phase for a share of the hang timeout.  From then on, the
   recorder's *counters* of enqueued and completed collectives are watched, which is cheap.
2. The counters stand still for as long again.  The recorder's *entries*, one for each collective,
   are read once.
3. At each poll, every group's counts and pending collective are written to the telemetry page.  The
   training thread's stack and the GPU's marks tell whether the rank is waiting for it.

Any progress withdraws the evidence.  While there is none, ``Word.COLLECTIVES_UNREAD`` is set, and
the agent ignores the rank's tables, unless the rank is dead or frozen.
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from dataclasses import dataclass, field
from types import FrameType

from ftrain.comms.monitoring.rank_tables import RankTables
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.diagnosis_messages import GroupProgress, PendingCollective
from ftrain.comms.protocol.phases import Where
from ftrain.configs.schema import DetectionConfig
from ftrain.recovery.protocol.timeouts import hang_timeout_s
from ftrain.runtime.base.nccl_retries import NcclRetries
from ftrain.runtime.extensions.diagnosis import flight_recorder
from ftrain.runtime.extensions.diagnosis.counted_groups import CountedGroups, Counters
from ftrain.runtime.extensions.diagnosis.flight_recorder import (
    CPU_BACKEND,
    GPU_BACKEND,
    GPU_LAG_S,
    Entry,
)
from ftrain.runtime.extensions.diagnosis.gpu_progress import GpuProgress
from ftrain.runtime.extensions.diagnosis.recorder import THROUGHPUT_NS, identifier, stride_of
from ftrain.runtime.script.bytecode import line_mentions
from ftrain.runtime.step.monitor.frames import read_stack, wrapper_files
from ftrain.runtime.step.monitor.main_thread import locate

_WATCH_SHARE = 0.08  # the share of the hang timeout in one phase, before the counters are watched
_READ_SHARE = 0.08  # the share with unchanged counters, before the entries are read
_WATCH_S_MAX = 5.0  # limits both, because the agent's other timeouts do not grow with the step
_WATCH_EVERY_S = 0.1
_NOTICED_NS = 1_000_000_000  # this thread notices a new step or phase within this time
# The pause between two readings of the entries, as a multiple of the CPU time of the previous one.
# A reading takes up to 70 ms.
_READ_PAUSE = 20


@dataclass(slots=True)
class _Group:
    """What the entries have shown of one process group."""

    number: int  # identifies the group on all ranks
    ranks: list[int]
    on_gpu: bool
    retry_s: int = 0  # NCCL's retry time; 0: none
    enqueued: int = 0  # the sequence number of its newest entry
    bytes_per_s: int = 0  # the highest throughput so far
    # The incomplete collectives that can hold up training, oldest first.
    open: list[Entry] = field(default_factory=list)
    used: set[object] = field(default_factory=set)  # `_connection_kind` of the completed ones


class StallEvidence:
    """Publishes a stalled rank's collectives in its telemetry ``page``.

    ``RankTelemetry`` has to create it in the training thread, and polls it in the heartbeat thread.

    Args:
        backends: the backends whose flight recorders are read.
        counted: gives the evidence for those of them whose entries can't be read.
    """

    def __init__(
        self,
        page: TelemetryPage,
        config: DetectionConfig,
        backends: tuple[str, ...],
        progress: GpuProgress,
        retries: NcclRetries,
        counted: CountedGroups | None = None,
    ) -> None:
        self._retries = retries
        self._counted = counted
        self._page = page
        self._tables = RankTables(page)
        self._config = config
        self._backends = backends  # empty once closed
        self._progress = progress
        self._thread = threading.get_ident()  # the training thread
        self._lock = threading.Lock()  # keeps `close` from running during a poll
        # Times in nanoseconds are by the wall clock, as torch's entries are.
        self._began_ns = time.time_ns()  # earlier collectives are not reported as pending

        # The rank's step and phase, and when they last changed.
        self._position: tuple[int, ...] = ()
        self._moved_ns = self._began_ns
        self._moved_s = 0.0

        self._counters: dict[str, Counters] = {}  # by backend; empty until they are watched
        self._watched_s = 0.0  # when they were last looked at
        self._counters_changed_s = 0.0

        self._next_read_s = 0.0  # the earliest time at which the entries may be read again
        self._groups: dict[tuple[str, str], _Group] = {}  # by backend and name
        self._is_read = False  # `_groups` is up to date
        self._lost_gpu_entries = False  # incomplete entries may have been overwritten
        page[Word.COLLECTIVES_UNREAD] = 1

    def poll(self) -> None:
        """Follow the rank, and publish its collectives once it stands still."""
        with self._lock:
            if self._backends:
                self._poll(time.monotonic())

    def close(self) -> None:
        """Withdraw the evidence for good, and ask torch nothing more."""
        with self._lock:
            self._backends = ()
            if self._counted is not None:
                self._counted.close()
            self._tables.set_read_groups([])
            self._page[Word.COLLECTIVES_UNREAD] = 0

    def _poll(self, now_s: float) -> None:
        """Go through the module's three stages, as far as the rank's standstill allows."""
        page = self._page
        position = page[Word.STEP], page[Word.COUNTED_STEP], page[Word.PHASE]
        if position != self._position:
            self._position = position
            self._moved_s = now_s
            self._moved_ns = time.time_ns()
            self._counters = {}
            self._withdraw()
            return

        step_s = page[Word.STEP_MEDIAN_NS] / 1e9
        timeout_s = hang_timeout_s(self._config, step_s, bool(page[Word.WITHOUT_SESSION]))
        if now_s - self._moved_s < min(_WATCH_SHARE * timeout_s, _WATCH_S_MAX):
            return
        if now_s - self._watched_s < _WATCH_EVERY_S:
            return
        self._watched_s = now_s
        self._watch_counters(now_s)

        if not self._is_read:
            unchanged_s = now_s - self._counters_changed_s
            if (
                unchanged_s < min(_READ_SHARE * timeout_s, _WATCH_S_MAX)
                or now_s < self._next_read_s
            ):
                return
            began_s = time.thread_time()
            self._read_entries()
            self._next_read_s = now_s + _READ_PAUSE * (time.thread_time() - began_s)
        self._publish(now_s)

    def _withdraw(self) -> None:
        """Take the evidence out of the page, because the rank has moved on."""
        self._page[Word.COLLECTIVES_UNREAD] = 1
        if self._is_read:
            self._is_read = False
            self._tables.set_read_groups([])

    def _watch_counters(self, now_s: float) -> None:
        """Read the counters.  If they have changed, show the agent that the rank makes progress."""
        before = self._counters
        self._counters = {name: flight_recorder.counters(name) for name in self._backends}
        if self._counters == before:
            return
        self._counters_changed_s = now_s
        self._withdraw()
        if before:
            self._tables.note_activity()
            if _completed_on_gpu(before) != _completed_on_gpu(self._counters):
                self._progress.note_progress()

    def _read_entries(self) -> None:
        """Bring ``_groups`` up to date from the recorders' entries."""
        for group in self._groups.values():
            group.open = []
        for backend in filter(flight_recorder.has_entries, self._backends):
            entries, overwritten = flight_recorder.entries(backend)
            if backend == GPU_BACKEND:
                self._lost_gpu_entries = overwritten and bool(entries) and not entries[0].completed
            by_group = defaultdict(list)
            for entry in entries:
                by_group[entry.group].append(entry)

            for name, group_entries in by_group.items():
                ranks = flight_recorder.ranks_of(name)
                if len(ranks) < 2:
                    continue
                # A new group may have the name of a destroyed one, but other ranks.
                number = _group_number(name, backend, ranks)
                previous = self._groups.get((backend, name))
                if previous is not None and previous.number == number:
                    group = previous
                else:
                    group = _Group(number, ranks, on_gpu=backend == GPU_BACKEND)
                group.retry_s = self._retries.of_group(backend, ranks)
                self._groups[backend, name] = group
                self._take_entries(group, group_entries)
        self._is_read = True

    def _take_entries(self, group: _Group, entries: list[Entry]) -> None:
        """Update a group from its entries, and collect those that may be holding up training."""
        group.enqueued = entries[-1].sequence
        completed = [entry for entry in entries if entry.completed]
        group.used.update(map(_connection_kind, completed))
        group.bytes_per_s = max(group.bytes_per_s, _throughput(completed))
        newest_completed = completed[-1].sequence if completed else 0
        for entry in entries:
            # A collective that the backend has refused stays incomplete while later ones complete.
            # But gloo also lets a collective overtake another, so its entries since the rank's last
            # change of step or phase are not taken for refused.
            may_be_overtaken = not group.on_gpu and entry.enqueued_ns > self._moved_ns - _NOTICED_NS
            refused = entry.sequence < newest_completed and not may_be_overtaken
            holds_up_training = entry.thread == self._thread or entry.in_autograd_thread
            is_own = holds_up_training and entry.enqueued_ns > self._began_ns
            if is_own and not entry.completed and not refused:
                group.open.append(entry)

    def _publish(self, now_s: float) -> None:
        """Write each group's counts and pending collective to the page."""
        # The page has room for only some groups, so those with open collectives come first.
        groups = sorted(self._groups.values(), key=lambda group: not group.open)
        waiting = [group for group in groups if group.open]
        where = read_stack(self._thread, _waiting_place) if waiting or self._counted else Where.USER
        # If the thread waits for a send or a receive, it is not waiting for these collectives.
        if self._tables.awaits_recorded():
            where = Where.USER
        newest = max(waiting, key=lambda group: group.open[-1].enqueued_ns, default=None)
        reached = self._reached_by_gpu(waiting)
        gpu_stalled = self._page[Word.GPU_STALLED_NS] > 0
        # The recorder learns late what a GPU has completed, so its counters must have settled.
        is_current = now_s - self._counters_changed_s > GPU_LAG_S
        # While the backend connects, and in a barrier, the host waits instead of the GPU.
        gpu_waits = is_current and (gpu_stalled or where is not Where.USER)

        rows = []
        for group in groups:
            pending = None
            ahead = 0  # the enqueued collectives that the GPU has not reached
            if group.open and not group.on_gpu:
                # A blocking call is the newest collective, and backward waits for all of its own.
                awaited = where is Where.BACKWARD or (where is Where.COLLECTIVE and group is newest)
                pending = _pending(group, awaited)
            elif group.open and group is not reached:
                # The GPU has not reached this group's collectives, so none is pending.
                ahead = group.enqueued - group.open[0].sequence + 1
            elif group.open and gpu_waits:
                # The GPU is presumed to be in this collective, and the rank waits for it.
                pending = _pending(group, awaited=True)
            elif group.open and is_current and self._progress.stream is None:
                pending = _pending(group, awaited=False)  # no mark tells whether the GPU is stalled
            rows.append((_progress(group, ahead), pending))

        is_uncertain = False
        if self._counted is not None:
            counted_rows = self._counted.rows(self._counters, where, gpu_stalled)
            is_uncertain = counted_rows is None or not is_current
            rows = sorted(rows + (counted_rows or []), key=lambda row: row[1] is None)
        self._tables.set_read_groups([] if is_uncertain else rows)
        self._page[Word.COLLECTIVES_UNREAD] = is_uncertain

    def _reached_by_gpu(self, waiting: list[_Group]) -> _Group | None:
        """Return the group of the GPU's oldest incomplete collective, if the GPU may be in it.

        torch does not say whether a collective has started, so only the marks can rule that out.
        """
        on_gpu = [group for group in waiting if group.on_gpu]
        oldest = min(on_gpu, key=lambda group: group.open[0].enqueued_ns, default=None)
        # If entries were overwritten, the GPU may be in an older collective that is not listed.
        if oldest is None or self._lost_gpu_entries:
            return oldest
        return None if self._progress.is_before(oldest.open[0].enqueued_ns) else oldest


def _completed_on_gpu(counters: dict[str, Counters]) -> list[int]:
    """Return the counts of completed collectives of all groups on GPUs."""
    on_gpu = (groups for backend, groups in counters.items() if backend != CPU_BACKEND)
    return [completed for groups in on_gpu for _, completed in groups.values()]


def _group_number(name: str, backend: str, ranks: list[int]) -> int:
    """Return the identifier that ``recorder.py`` would give to the same group's collectives."""
    return identifier(name, backend, "cuda" if backend == GPU_BACKEND else "cpu", ranks, -1)


def _connection_kind(entry: Entry) -> object:
    """Return a key for the connections that a collective needs.  A new root needs new ones."""
    rooted = entry.operation in ("gather", "scatter")
    return entry.operation, entry.tensors if rooted else None


def _progress(group: _Group, ahead: int) -> GroupProgress:
    """Return the group's counts.  ``ahead`` of its collectives are beyond the GPU's position."""
    return GroupProgress(
        group=group.number,
        first=group.ranks[0],
        stride=stride_of(group.ranks),
        size=len(group.ranks),
        enqueued=group.enqueued,
        completed=group.open[0].sequence - 1 if group.open else group.enqueued,
        ahead=ahead,
        backlog_bytes=0 if ahead else sum(entry.nbytes for entry in group.open),
        bytes_per_s=group.bytes_per_s,
        from_torch=True,
        retry_s=group.retry_s,
    )


def _pending(group: _Group, awaited: bool) -> PendingCollective:
    """Describe the group's oldest open collective.  On a GPU, it is only presumed to be entered."""
    entry = group.open[0]
    return PendingCollective(
        group=group.number,
        sequence=entry.sequence,
        operation=entry.operation,
        nbytes=entry.nbytes,
        awaited=awaited,
        first_use=group.on_gpu and _connection_kind(entry) not in group.used,
        presumed=group.on_gpu,
    )


def _throughput(completed: list[Entry]) -> int:
    """Return the most bytes per second that a run of these collectives has moved."""
    best = 0
    nbytes = 0
    since_ns = completed[0].enqueued_ns if completed else 0
    for entry in completed:
        span_ns = entry.enqueued_ns - since_ns
        if span_ns >= THROUGHPUT_NS:
            best = max(best, nbytes * 10**9 // span_ns)
            nbytes = 0
            since_ns = entry.enqueued_ns
        nbytes += entry.nbytes
    return best


def _waiting_place(frame: FrameType | None) -> Where:
    """Return what the training thread waits in, given its innermost ``frame``.

    ``work.wait()`` has no Python frame, and neither has ``wait_tensor`` in compiled code.  So the
    script's current line is searched for their names.
    """
    while frame is not None and frame.f_code.co_filename in wrapper_files:
        frame = frame.f_back
    where = locate(frame)[0]
    if where is not Where.USER:
        return where
    while frame is not None and "/torch/" in frame.f_code.co_filename:
        frame = frame.f_back
    is_waiting = frame is not None and line_mentions(frame, ("wait", "wait_tensor", "wait_all"))
    return Where.COLLECTIVE if is_waiting else Where.USER

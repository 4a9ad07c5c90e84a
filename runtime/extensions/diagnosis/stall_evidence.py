"""Tells the agent which collectives a stalled rank waits in, from torch's flight recorder.

It runs in the heartbeat thread, and asks torch nothing while the rank's steps go on.  Until it has
answered, the agent draws no conclusion from the rank's tables.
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
from ftrain.runtime.step.monitor.frames import read_stack
from ftrain.runtime.step.monitor.main_thread import locate, wrapper_files

_WATCH_SHARE = 0.08  # of the hang timeout in one phase, before the counters are watched
_READ_SHARE = 0.08  # and with unchanged counters, before the entries are read
_WATCH_S_MAX = 5.0  # for both: the agent's other timeouts do not grow with the step
_WATCH_EVERY_S = 0.1
_NOTICED_NS = 1_000_000_000  # after which this thread has surely seen a new step
_READ_PAUSE = 20  # times the CPU time of the previous reading, which takes up to 70 ms


@dataclass(slots=True)
class _Group:
    """What the entries have shown of one process group."""

    number: int
    ranks: list[int]
    on_gpu: bool
    retry_s: int = 0
    enqueued: int = 0
    bytes_per_s: int = 0
    open: list[Entry] = field(default_factory=list)  # of the training thread, oldest first
    used: set[object] = field(default_factory=set)  # the kinds of its completed collectives


class StallEvidence:
    """Create it in the training thread.  ``backends`` are those whose recorder is read.

    ``counted`` stands in for those whose entries are not.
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
        self._page, self._tables = page, RankTables(page)
        self._config, self._backends, self._progress = config, backends, progress
        self._thread = threading.get_ident()
        self._lock = threading.Lock()
        self._began_ns = self._moved_ns = time.time_ns()  # by the clock of torch's entries
        self._position: tuple[int, ...] = ()
        self._counters: dict[str, Counters] = {}
        self._moved_s = self._changed_s = self._watched_s = self._may_read_s = 0.0
        self._groups: dict[tuple[str, str], _Group] = {}  # by backend and name
        self._is_read = False  # the groups are up to date
        self._lost_gpu_entries = False  # incomplete ones may have been overwritten
        page[Word.COLLECTIVES_UNREAD] = 1

    def poll(self) -> None:
        """Follow the rank, and publish its collectives once it stands still."""
        with self._lock:
            if self._backends:
                self._poll(time.monotonic())

    def close(self) -> None:
        """Leave nothing pending, and ask torch nothing more."""
        with self._lock:
            self._backends = ()
            if self._counted is not None:
                self._counted.close()
            self._tables.set_read_groups([])
            self._page[Word.COLLECTIVES_UNREAD] = 0

    def _poll(self, now_s: float) -> None:
        page, config = self._page, self._config
        position = page[Word.STEP], page[Word.COUNTED_STEP], page[Word.PHASE]
        if position != self._position:
            self._position, self._moved_s, self._moved_ns = position, now_s, time.time_ns()
            self._counters = {}
            self._withdraw()
            return
        step_s = page[Word.STEP_MEDIAN_NS] / 1e9
        timeout_s = hang_timeout_s(config, step_s, bool(page[Word.WITHOUT_SESSION]))
        if now_s - self._moved_s < min(_WATCH_SHARE * timeout_s, _WATCH_S_MAX):
            return
        if now_s - self._watched_s < _WATCH_EVERY_S:
            return
        self._watched_s = now_s
        self._watch_counters(now_s)
        if not self._is_read:
            still = now_s - self._changed_s >= min(_READ_SHARE * timeout_s, _WATCH_S_MAX)
            if not still or now_s < self._may_read_s:
                return
            began_s = time.thread_time()
            self._read()
            self._may_read_s = now_s + _READ_PAUSE * (time.thread_time() - began_s)
        self._publish(now_s)

    def _withdraw(self) -> None:
        self._page[Word.COLLECTIVES_UNREAD] = 1
        if self._is_read:
            self._is_read = False
            self._tables.set_read_groups([])

    def _watch_counters(self, now_s: float) -> None:
        before = self._counters
        self._counters = {name: flight_recorder.counters(name) for name in self._backends}
        if self._counters == before:
            return
        self._changed_s = now_s
        self._withdraw()
        if before:
            self._tables.note_activity()
            if _completed_on_gpu(before) != _completed_on_gpu(self._counters):
                self._progress.note_progress()

    def _read(self) -> None:
        for group in self._groups.values():
            group.open = []
        for backend in filter(flight_recorder.has_entries, self._backends):
            entries, overwritten = flight_recorder.entries(backend)
            if backend == GPU_BACKEND:
                self._lost_gpu_entries = overwritten and bool(entries) and not entries[0].completed
            by_group = defaultdict(list)
            for entry in entries:
                by_group[entry.group].append(entry)
            for name, own in by_group.items():
                if len(ranks := flight_recorder.ranks_of(name)) > 1:
                    new = _Group(_number(name, backend, ranks), ranks, backend == GPU_BACKEND)
                    if (group := self._groups.get((backend, name), new)).number != new.number:
                        group = new
                    group.retry_s = self._retries.of_group(backend, ranks)
                    self._groups[backend, name] = group
                    self._take(group, own)
        self._is_read = True

    def _take(self, group: _Group, entries: list[Entry]) -> None:
        group.enqueued = entries[-1].sequence
        completed = [entry for entry in entries if entry.completed]
        group.used.update(map(_kind, completed))
        group.bytes_per_s = max(group.bytes_per_s, _throughput(completed))
        newest_completed = completed[-1].sequence if completed else 0
        for entry in entries:
            # A collective that the backend has refused stays incomplete, while later ones go on.
            # Only gloo lets a collective overtake another one, which is allowed for within a step.
            may_be_overtaken = not group.on_gpu and entry.enqueued_ns > self._moved_ns - _NOTICED_NS
            refused = entry.sequence < newest_completed and not may_be_overtaken
            holds_up_training = entry.thread == self._thread or entry.in_autograd_thread
            is_own = holds_up_training and entry.enqueued_ns > self._began_ns
            if is_own and not entry.completed and not refused:
                group.open.append(entry)

    def _publish(self, now_s: float) -> None:
        groups = sorted(self._groups.values(), key=lambda group: not group.open)
        waiting = [group for group in groups if group.open]
        where = read_stack(self._thread, _where) if waiting or self._counted else Where.USER
        if self._tables.awaits_recorded():  # a transfer
            where = Where.USER
        newest = max(waiting, key=lambda group: group.open[-1].enqueued_ns, default=None)
        reached = self._reached_by_gpu(waiting)
        # The host waits inside a call while the backend connects, and in a barrier.
        gpu_stalled = self._page[Word.GPU_STALLED_NS] > 0
        is_current = now_s - self._changed_s > GPU_LAG_S
        gpu_waits = is_current and (gpu_stalled or where is not Where.USER)
        rows = []
        for group in groups:
            pending, ahead = None, 0
            if group.open and not group.on_gpu:
                # A blocking call is the newest collective, and backward waits for all of its own.
                awaited = where is Where.BACKWARD or (where is Where.COLLECTIVE and group is newest)
                pending = _pending(group, awaited)
            elif group.open and group is not reached:
                ahead = group.enqueued - group.open[0].sequence + 1
            elif group.open and gpu_waits:
                pending = _pending(group, awaited=True)
            elif group.open and is_current and self._progress.stream is None:
                pending = _pending(group, awaited=False)  # no mark tells whether the GPU is stalled
            rows.append((_progress(group, ahead), pending))
        unread = False
        if self._counted is not None:
            counted = self._counted.rows(self._counters, where, gpu_stalled)
            unread = counted is None or not is_current
            rows = sorted(rows + (counted or []), key=lambda row: row[1] is None)
        self._tables.set_read_groups([] if unread else rows)
        self._page[Word.COLLECTIVES_UNREAD] = unread

    def _reached_by_gpu(self, waiting: list[_Group]) -> _Group | None:
        """The group of the GPU's oldest incomplete collective, unless the GPU is surely before it.

        torch does not say whether a collective has started, so only the marks can tell.
        """
        on_gpu = [group for group in waiting if group.on_gpu]
        oldest = min(on_gpu, key=lambda group: group.open[0].enqueued_ns, default=None)
        if oldest is None or self._lost_gpu_entries:
            return oldest
        return None if self._progress.is_before(oldest.open[0].enqueued_ns) else oldest


def _completed_on_gpu(counters: dict[str, Counters]) -> list[int]:
    on_gpu = (groups for backend, groups in counters.items() if backend != CPU_BACKEND)
    return [completed for groups in on_gpu for _, completed in groups.values()]


def _number(name: str, backend: str, ranks: list[int]) -> int:
    """The number that the recorder gives to the same group's collectives."""
    return identifier(name, backend, "cuda" if backend == GPU_BACKEND else "cpu", ranks, -1)


def _kind(entry: Entry) -> object:
    """What the backend sets up connections for.  A new root needs new ones."""
    rooted = entry.operation in ("gather", "scatter")
    return entry.operation, entry.tensors if rooted else None


def _progress(group: _Group, ahead: int) -> GroupProgress:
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
    entry = group.open[0]
    return PendingCollective(
        group=group.number,
        sequence=entry.sequence,
        operation=entry.operation,
        nbytes=entry.nbytes,
        awaited=awaited,
        first_use=group.on_gpu and _kind(entry) not in group.used,
        presumed=group.on_gpu,
    )


def _throughput(completed: list[Entry]) -> int:
    """The most bytes per second that a run of these collectives has moved."""
    best = nbytes = 0
    since_ns = completed[0].enqueued_ns if completed else 0
    for entry in completed:
        if (span_ns := entry.enqueued_ns - since_ns) >= THROUGHPUT_NS:
            best = max(best, nbytes * 10**9 // span_ns)
            nbytes, since_ns = 0, entry.enqueued_ns
        nbytes += entry.nbytes
    return best


def _where(frame: FrameType | None) -> Where:
    """What the training thread waits in.  ``work.wait()`` has no frame, so its caller's line tells.

    The same goes for ``wait_tensor`` in compiled code.
    """
    while frame is not None and frame.f_code.co_filename in wrapper_files:
        frame = frame.f_back
    if (where := locate(frame)[0]) is not Where.USER:
        return where
    while frame is not None and "/torch/" in frame.f_code.co_filename:
        frame = frame.f_back
    is_waiting = frame is not None and line_mentions(frame, ("wait", "wait_tensor", "wait_all"))
    return Where.COLLECTIVE if is_waiting else Where.USER

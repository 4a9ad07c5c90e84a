"""Follows how far a rank's GPU has come, by CUDA events that are only ever queried.

The host may be far ahead of its GPU, so its own position says little about a hang.  The training
thread therefore records *marks*, which are CUDA events, and this module tracks which of them the
GPU has *passed*.  The GPU is *stalled* while it has marks ahead of it, and passes none.  It is
*opaque* while we can't tell whether it is stuck or waits for other ranks.

A thread of its own makes the queries.  It releases the GIL during each driver call, and is in
relaxed capture mode.  So neither a driver that blocks a query nor a graph capture affects the
training thread or the heartbeat.
"""

from __future__ import annotations

import atexit
import threading
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

import torch

from ftrain.checkpoint import device
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.extensions.diagnosis.graph_captures import CAPTURES
from ftrain.runtime.step.monitor.unlisted_thread import UnlistedThread

_POLL_S = 0.05  # between two rounds of queries
# The GPU counts as stalled after this long without progress.  It is also the time between probes.
_STALLED_AFTER_NS = 200_000_000
_STALE_NS = 1_000_000_000  # after this long without a query's answer, the GPU's state is unknown
_CLOSE_S = 1.0  # how long `close` waits for the thread
_QUERIES_AVERAGED = 20  # the window of the moving average `caught_up`


@dataclass(slots=True, eq=False)
class Mark:
    """A CUDA event in a stream.

    The query thread sets ``passed``, so reading that makes no CUDA call.
    """

    event: device.Event
    stream: device.Stream
    passed: bool = False
    opaque: bool = False  # a wait for an operation that is not recorded begins here
    recorded_ns: int = 0  # by the wall clock, which torch's flight recorder uses too
    counts: Mapping[str, int] | None = None  # the collectives enqueued before it, by group


class GpuProgress:
    """Records marks, and publishes in the telemetry ``page`` whether the GPU passes them.

    The training thread and autograd's threads call :meth:`mark`, the query thread updates the
    marks, and the heartbeat thread calls :meth:`publish`.  Any thread may ask where the GPU stands.
    No CUDA call is made under the lock, and none at all in a rank that uses no GPU.
    """

    def __init__(self, page: TelemetryPage) -> None:
        self._page = page
        # The stream in which the steps run, compared by identity; None until a step uses a GPU.
        self.stream: device.Stream | None = None
        # Returns a number that changes while a snapshot is being copied from the GPU.
        self.copy_progress: Callable[[], int] = lambda: 0
        self._copy_count = 0  # its newest result
        # If set, it gives each new mark its `counts`.
        self.count_collectives: Callable[[], Mapping[str, int]] | None = None
        # The share of recent queries at which the GPU had passed all marks of the steps' stream.
        self.caught_up = 1.0

        self._lock = threading.Lock()
        self._unpassed: dict[device.Stream, list[Mark]] = {}  # oldest first, and never empty
        self._newest_passed: Mark | None = None  # in the steps' stream
        # The phases that the host has left and the GPU may not have, each with its last mark.
        self._phases: deque[tuple[Mark, Phase]] = deque()
        # Each stream's newest passed mark.  A hook sets `opaque` only after it has recorded the
        # mark, by when the GPU may have passed it.  So that flag is read at each `publish`.
        self._newest_by_stream: dict[device.Stream, Mark] = {}
        self._since_ns = 0  # when the GPU last made progress, or got work after having none
        self._published_ns = time.monotonic_ns()

        # The probe is an event that the query thread adds.  See `_probe_if_quiet`.
        self._probe: device.Event | None = None
        self._probing = False  # a probe is being recorded, or the GPU has yet to pass it
        self._probe_follows_work = False  # the stream was busy when the probe was recorded

        self._query_began_ns = 0  # when the running round of queries began; 0: none is running
        self._stop = threading.Event()
        self._thread: UnlistedThread | None = None  # started by the first mark

    def begin_step(self) -> None:
        """Find the GPU and the stream in which the script trains."""
        gpu = device.training_gpu()
        if gpu is not None and not device.in_cuda_graph():
            self.stream = device.shared_current_stream(gpu)

    def mark(self, gpu: torch.device | None = None) -> Mark | None:
        """Record a mark in the current stream of ``gpu``, or else in the steps' stream.

        Returns None without a GPU, while a graph is captured, and once the GPU has failed.
        """
        stream = self.stream if gpu is None else device.shared_current_stream(gpu)
        try:
            if stream is None or device.in_cuda_graph():
                return None
            mark = Mark(device.timing_event_in(stream), stream, recorded_ns=time.time_ns())
        except RuntimeError:  # the script's next CUDA call raises it too
            return None
        if self.count_collectives is not None:
            mark.counts = self.count_collectives()

        with self._lock:
            if not self._has_work():
                self._since_ns = time.monotonic_ns()
            self._unpassed.setdefault(stream, []).append(mark)
            if self._thread is None:
                self._thread = UnlistedThread(partial(self._query_loop, stream.device))
                atexit.register(self.close)  # no CUDA call may race with the interpreter's exit
        return mark

    def end_phase(self, phase: Phase) -> Mark | None:
        """Note that the host leaves ``phase``, and return the mark at which the GPU will do so."""
        mark = self.mark()
        if mark is not None:
            with self._lock:
                self._phases.append((mark, phase))
        return mark

    def is_before(self, enqueued_ns: int) -> bool:
        """Whether the GPU has yet to pass a mark from before that wall-clock time.

        If so, it has not reached a collective that was enqueued then.  This makes no CUDA call.
        """
        with self._lock:
            return any(marks[0].recorded_ns < enqueued_ns for marks in self._unpassed.values())

    def counts_around(self, group: str, enqueued: int) -> tuple[int, int]:
        """Return two counts of a group's collectives, between which the GPU stands.

        The first counts those before the newest passed mark.  The second counts those before the
        oldest mark that is not passed, or is ``enqueued`` without one.  The GPU has entered no
        collective beyond the second.  This makes no CUDA call.
        """
        with self._lock:
            passed = self._newest_passed
            ahead = [marks[0].counts for marks in self._unpassed.values()]
        reachable = min(
            (counts.get(group, 0) for counts in ahead if counts is not None), default=enqueued
        )
        before_passed = passed.counts.get(group, 0) if passed and passed.counts else 0
        return before_passed, reachable

    def note_progress(self) -> None:
        """Count it as progress that the GPU has completed a collective between two marks."""
        with self._lock:
            self._since_ns = time.monotonic_ns()
            self._page[Word.GPU_EVENTS_PASSED] += 1

    def publish(self) -> None:
        """Write the GPU's phase and stall to the page.  This makes no CUDA call."""
        if self._thread is None and not CAPTURES.has_collectives:  # no GPU is in use
            return
        page = self._page
        now_ns = time.monotonic_ns()
        with self._lock:
            while self._phases and self._phases[0][0].passed:
                self._phases.popleft()

            # The steps' stream may be waiting for a snapshot's copy, so its progress counts too.
            copy_count = self.copy_progress()
            if copy_count != self._copy_count:
                self._copy_count = copy_count
                self._since_ns = now_ns
            # If this thread has not run for long, a held GIL has stopped the queries too.
            if now_ns - self._published_ns > _STALE_NS:
                self._since_ns = now_ns
            self._published_ns = now_ns

            stalled_ns = now_ns - self._since_ns if self._has_work() else 0
            is_stale = 0 < self._query_began_ns < now_ns - _STALE_NS
            # An opaque GPU may be waiting for other ranks unseen, so the rules don't call it stuck.
            in_opaque_wait = any(mark.opaque for mark in self._newest_by_stream.values())
            is_opaque = CAPTURES.has_collectives or is_stale or in_opaque_wait
            page[Word.GPU_OPAQUE] = is_opaque
            # The word holds the GPU's phase plus 1, or 0 if the GPU is in the host's phase.
            page[Word.GPU_PHASE] = self._phases[0][1] + 1 if self._phases else 0
            page[Word.GPU_STALLED_NS] = stalled_ns if stalled_ns > _STALLED_AFTER_NS else 0

    def close(self) -> None:
        """End the query thread, unless the driver blocks it, and withdraw any published stall."""
        atexit.unregister(self.close)
        self._stop.set()
        if self._thread is not None:
            self._thread.join(_CLOSE_S)
        with self._lock:
            self.stream = None
            self._probing = False
            self.count_collectives = None
            self._newest_passed = None
            self._newest_by_stream.clear()
            self._unpassed.clear()
            self._phases.clear()
        self.publish()

    def _has_work(self) -> bool:
        """Whether the GPU has a mark or a probe ahead of it.  The caller holds the lock."""
        return self._probing or bool(self._unpassed)

    def _query_loop(self, gpu: torch.device) -> None:
        """Run the query thread, until :meth:`close` or a CUDA error."""
        try:
            device.use_in_thread(gpu)
            while not self._stop.wait(_POLL_S):
                self._query_began_ns = time.monotonic_ns()
                self._query()
                self._query_began_ns = 0
                self._probe_if_quiet()
        except RuntimeError:
            # The GPU has failed, which the training thread reports.  From here on, `publish` sees
            # a query that never returns.
            self._query_began_ns = time.monotonic_ns()

    def _query(self) -> None:
        """Ask CUDA which marks the GPU has passed, and whether it has passed the probe."""
        with self._lock:
            ahead = [(stream, marks.copy()) for stream, marks in self._unpassed.items()]
        for stream, marks in ahead:
            # A stream passes its marks in order, so a binary search finds how many it has passed.
            count = bisect_left(marks, True, key=lambda mark: not device.has_passed(mark.event))
            if count:
                self._note_passed(stream, marks[:count])
            if stream is self.stream:
                self.caught_up += ((count == len(marks)) - self.caught_up) / _QUERIES_AVERAGED

        if self._probe is not None and device.has_passed(self._probe):
            self._probe = None
            self._page[Word.GPU_WORK_DONE] += self._probe_follows_work
            with self._lock:
                self._probing = False
                self._since_ns = time.monotonic_ns()

    def _note_passed(self, stream: device.Stream, marks: list[Mark]) -> None:
        """Note that the GPU has passed ``marks``, which are the oldest ones of ``stream``."""
        with self._lock:
            for mark in marks:
                mark.passed = True
            if stream is self.stream:
                self._newest_passed = marks[-1]
            remaining = self._unpassed.pop(stream, [])[len(marks) :]
            if remaining:
                self._unpassed[stream] = remaining
            self._newest_by_stream[stream] = marks[-1]
            self._since_ns = time.monotonic_ns()
            self._page[Word.GPU_EVENTS_PASSED] += len(marks)

    def _probe_if_quiet(self) -> None:
        """Add an event to the steps' stream, if the GPU has had no mark ahead of it for a while.

        A host that a stuck GPU blocks records no more marks, so without this probe the GPU would
        not look stalled.  A GPU that is stuck, or spins in a collective, does not pass the probe.
        An idle GPU does, so passing it shows work only if kernels were ahead of it.
        """
        stream = self.stream
        now_ns = time.monotonic_ns()
        if stream is None or not device.is_default_stream(stream):
            return
        with self._lock:
            if self._has_work() or now_ns - self._since_ns < _STALLED_AFTER_NS:
                return
            # Set this before the event is recorded, since that blocks if the launch queue is full.
            self._probing = True
            self._since_ns = now_ns
        self._probe_follows_work = not device.is_idle(stream)
        self._probe = device.timing_event_in(stream)

"""Follows how far a rank's GPU has come, by events that are only ever queried.

A thread of its own makes the queries, without the GIL and in relaxed capture mode, so neither a
driver that blocks them nor a graph capture affects the training thread or the heartbeat.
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

_POLL_S = 0.05
_STALLED_AFTER_NS = 200_000_000  # without progress; also the time between two probes
_STALE_NS = 1_000_000_000  # of a query that has not returned
_CLOSE_S = 1.0
_QUERIES_AVERAGED = 20


@dataclass(slots=True, eq=False)
class Mark:
    """An event in a stream.  Reading ``passed`` makes no CUDA call."""

    event: device.Event
    stream: device.Stream
    passed: bool = False
    opaque: bool = False  # a wait for an operation that is not recorded begins here
    recorded_ns: int = 0  # by the wall clock, which torch's flight recorder uses too
    counts: Mapping[str, int] | None = None  # the collectives enqueued before it, by group


class GpuProgress:
    """Records marks, and publishes in ``page`` whether the GPU passes them.

    It makes no CUDA call in a rank that uses no GPU.
    """

    def __init__(self, page: TelemetryPage) -> None:
        self._page = page
        self.stream: device.Stream | None = None  # in which the steps run; compared by identity
        self.copy_progress: Callable[[], int] = lambda: 0  # changes while a snapshot is copied
        self.count_collectives: Callable[[], Mapping[str, int]] | None = None  # for each mark
        self._passed: Mark | None = None  # the newest one of the steps' stream
        self.caught_up = 1.0  # the share of recent queries at which the host was not ahead
        self._copied = 0
        self._lock = threading.Lock()
        self._ahead: dict[device.Stream, list[Mark]] = {}  # of the GPU, oldest first
        self._phases: deque[tuple[Mark, Phase]] = deque()  # the mark ends the phase
        self._opaque_streams: set[device.Stream] = set()
        self._probe: device.Event | None = None
        self._probing = self._probe_follows_work = False
        self._since_ns = self._query_began_ns = 0
        self._published_ns = time.monotonic_ns()
        self._stop = threading.Event()
        self._thread: UnlistedThread | None = None

    def begin_step(self) -> None:
        """Find the GPU and the stream in which the script trains."""
        if (gpu := device.training_gpu()) is not None and not device.in_cuda_graph():
            self.stream = device.shared_current_stream(gpu)

    def mark(self, gpu: torch.device | None = None) -> Mark | None:
        """A mark in the current stream of ``gpu``, or else in the steps' stream.

        None without a GPU, while a graph is captured, and once the GPU has failed.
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
            self._ahead.setdefault(stream, []).append(mark)
            if self._thread is None:
                self._thread = UnlistedThread(partial(self._run, stream.device))
                atexit.register(self.close)  # no CUDA call may race with the interpreter's exit
        return mark

    def end_phase(self, phase: Phase) -> Mark | None:
        """The host leaves ``phase``; the GPU does so at the returned mark."""
        if (mark := self.mark()) is not None:
            with self._lock:
                self._phases.append((mark, phase))
        return mark

    def is_before(self, enqueued_ns: int) -> bool:
        """Whether the GPU has yet to pass a mark from before that time.  Makes no CUDA call."""
        with self._lock:
            return any(marks[0].recorded_ns < enqueued_ns for marks in self._ahead.values())

    def counts_around(self, group: str, enqueued: int) -> tuple[int, int]:
        """A group's collectives before the newest passed mark, and before the oldest other one.

        The GPU has entered none beyond the second number.  Makes no CUDA call.
        """
        with self._lock:
            passed = self._passed
            ahead = [marks[0].counts for marks in self._ahead.values()]
        reach = min((one.get(group, 0) for one in ahead if one is not None), default=enqueued)
        return passed.counts.get(group, 0) if passed and passed.counts else 0, reach

    def note_progress(self) -> None:
        """The GPU has completed a collective between two marks."""
        with self._lock:
            self._since_ns = time.monotonic_ns()
            self._page[Word.GPU_EVENTS_PASSED] += 1

    def publish(self) -> None:
        """Write what is known to the page.  Makes no CUDA call."""
        if self._thread is None and not CAPTURES.has_collectives:  # no GPU is in use
            return
        page, now_ns = self._page, time.monotonic_ns()
        with self._lock:
            while self._phases and self._phases[0][0].passed:
                self._phases.popleft()
            if (
                copied := self.copy_progress()
            ) != self._copied:  # the steps' stream may wait for it
                self._copied, self._since_ns = copied, now_ns
            if now_ns - self._published_ns > _STALE_NS:  # a held GIL has stopped the queries too
                self._since_ns = now_ns
            self._published_ns = now_ns
            stalled_ns = now_ns - self._since_ns if self._has_work() else 0
            stale = 0 < self._query_began_ns < now_ns - _STALE_NS
            page[Word.GPU_OPAQUE] = CAPTURES.has_collectives or stale or bool(self._opaque_streams)
            page[Word.GPU_PHASE] = self._phases[0][1] + 1 if self._phases else 0
            page[Word.GPU_STALLED_NS] = stalled_ns if stalled_ns > _STALLED_AFTER_NS else 0

    def close(self) -> None:
        """End the thread, unless the driver blocks it."""
        atexit.unregister(self.close)
        self._stop.set()
        if self._thread is not None:
            self._thread.join(_CLOSE_S)
        with self._lock:
            self.stream, self._probing = None, False
            self.count_collectives = None
            self._passed = None
            self._ahead.clear()
            self._phases.clear()
        self.publish()

    def _has_work(self) -> bool:
        return self._probing or bool(self._ahead)

    def _run(self, gpu: torch.device) -> None:
        try:
            device.use_in_thread(gpu)
            while not self._stop.wait(_POLL_S):
                self._query_began_ns = time.monotonic_ns()
                self._query()
                self._query_began_ns = 0
                self._probe_if_quiet()
        except RuntimeError:  # the GPU has failed, which the training thread reports
            self._query_began_ns = time.monotonic_ns()

    def _query(self) -> None:
        with self._lock:
            ahead = [(stream, marks.copy()) for stream, marks in self._ahead.items()]
        for stream, marks in ahead:
            count = bisect_left(marks, True, key=lambda mark: not device.has_passed(mark.event))
            if count:
                self._pass(stream, marks[:count])
            if stream is self.stream:
                self.caught_up += ((count == len(marks)) - self.caught_up) / _QUERIES_AVERAGED
        if self._probe is not None and device.has_passed(self._probe):
            self._probe = None
            self._page[Word.GPU_WORK_DONE] += self._probe_follows_work
            with self._lock:
                self._probing, self._since_ns = False, time.monotonic_ns()

    def _pass(self, stream: device.Stream, marks: list[Mark]) -> None:
        with self._lock:
            for mark in marks:
                mark.passed = True
            if stream is self.stream:
                self._passed = marks[-1]
            if remaining := self._ahead.pop(stream, [])[len(marks) :]:
                self._ahead[stream] = remaining
            (self._opaque_streams.add if marks[-1].opaque else self._opaque_streams.discard)(stream)
            self._since_ns = time.monotonic_ns()
            self._page[Word.GPU_EVENTS_PASSED] += len(marks)

    def _probe_if_quiet(self) -> None:
        """A host that a stuck GPU blocks records no more marks, so this thread adds an event.

        An idle GPU passes it too, so it shows work only if kernels were ahead of it.  A GPU
        that is stuck, or spins in a collective, does not pass it.
        """
        stream, now_ns = self.stream, time.monotonic_ns()
        if stream is None or not device.is_default_stream(stream):
            return
        with self._lock:
            if self._has_work() or now_ns - self._since_ns < _STALLED_AFTER_NS:
                return
            self._probing, self._since_ns = True, now_ns  # first: a full launch queue blocks it
        self._probe_follows_work = not device.is_idle(stream)
        self._probe = device.timing_event_in(stream)

"""Tells from outside a rank whether it has ended a step lately, or has shown other progress.

Progress is what a stalled rank can't show: it enters another phase, calls a collective, completes a
GPU kernel, restores or fast-forwards, or moves data.  CPU time is not progress, since an endless
loop uses that too.  ``protocol/membership/rules/stalls.py`` decides what follows.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ftrain.comms.monitoring.rank_tables import RankTables
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.messages import NodeStall
from ftrain.comms.protocol.phases import Where
from ftrain.recovery.process_usage import Usage
from ftrain.recovery.protocol.watchdog import RankSample

# Loggers and metrics clients keep writing beside a stalled main thread, but less than this.
_NOISE_BYTES_PER_S = 8 * 1024
# They may write in one burst what that rate allows for this share of the timeout.
_BURST_SHARE = 0.25
# Measuring begins after this share of the timeout.  It is frequent, since a connection's bytes can
# be read only while it is open.
_MEASURED_FROM_SHARE = 1 / 16
_INTERVAL_NS_MAX = 2e9
_STACK_BYTES_MAX = 64 * 1024  # that a rank writes when it is asked for its stack


class ProgressTracker:
    """Follows one rank in every phase.  ``usage`` is called only while its counters stand still."""

    def __init__(self, page: TelemetryPage, usage: Callable[[], Usage], timeout_s: float) -> None:
        self._page = page
        self._tables = RankTables(page)
        self._read_usage = usage
        self._timeout_ns = timeout_s * 1e9
        self._burst_bytes = _NOISE_BYTES_PER_S * timeout_s * _BURST_SHARE
        self._steps: tuple[int, ...] = ()
        self._counters: tuple[int, ...] = ()
        self._now_ns = 0
        self._stepped_ns = 0
        self._progressed_ns = 0
        self._measured_ns = 0
        self._usage: Usage | None = None
        self._excess_bytes = 0.0  # above the noise, so far
        self._stacks_excused = 0

    @property
    def steps(self) -> bool:
        """Whether the rank has ended a step within the timeout."""
        return self._now_ns - self._stepped_ns < self._timeout_ns

    @property
    def progresses(self) -> bool:
        """Whether it has shown any progress within the timeout."""
        return self._now_ns - self._progressed_ns < self._timeout_ns

    @property
    def waits(self) -> bool:
        """Whether its main thread was last seen in a collective."""
        return self._page[Word.MAIN_WHERE] == Where.COLLECTIVE

    def expect_stack(self) -> None:
        """The rank is asked to write its stack, which is not progress."""
        self._stacks_excused = 2

    def update(self, now_ns: int, sample: RankSample) -> None:
        """Take a sample; ``now_ns`` is watched time."""
        self._now_ns = now_ns
        steps = (sample.step, sample.steps_done, self._page[Word.COUNTED_STEP])
        if steps != self._steps:
            self._steps = steps
            self._stepped_ns = now_ns
        counters = (*steps, *self._counters_of(sample))
        if counters != self._counters:
            self._counters = counters
            self._progressed_ns = now_ns
            self._measured_ns = now_ns
            self._usage = None
        elif sample.alive and now_ns - self._measured_ns >= self._interval_ns:
            self._measure(now_ns)

    @property
    def _interval_ns(self) -> float:
        first_ns = _MEASURED_FROM_SHARE * self._timeout_ns
        return first_ns if self._usage is None else min(first_ns, _INTERVAL_NS_MAX)

    def _counters_of(self, sample: RankSample) -> tuple[int, ...]:
        collectives = (self._tables.activity, self._page[Word.MAIN_COLLECTIVES])
        resumed = (sample.restore_progress, sample.fast_forwarded)
        place = (sample.phase, sample.idle_allowed, sample.alive)
        return (*place, *collectives, *resumed, sample.gpu_events, sample.gpu_work)

    def _measure(self, now_ns: int) -> None:
        before = self._usage
        self._usage = self._read_usage()
        noise_bytes = _NOISE_BYTES_PER_S * (now_ns - self._measured_ns) / 1e9
        self._measured_ns = now_ns
        if self._stacks_excused:
            self._stacks_excused -= 1
            noise_bytes += _STACK_BYTES_MAX
        moved_bytes = self._usage.bytes_since(before or self._usage)
        self._excess_bytes = max(0.0, self._excess_bytes + moved_bytes - noise_bytes)
        if self._excess_bytes > self._burst_bytes:
            self._excess_bytes = 0.0
            self._progressed_ns = now_ns


def stall_of(
    trackers: Sequence[ProgressTracker], samples: Sequence[RankSample]
) -> NodeStall | None:
    """What a node reports about its ranks; None while any of them ends steps."""
    living = [(one, sample) for one, sample in zip(trackers, samples, strict=True) if sample.alive]
    if not living or any(tracker.steps for tracker in trackers):
        return None
    return NodeStall(
        phases=tuple((sample.rank, sample.phase) for _, sample in living),
        waiting=tuple(sample.rank for tracker, sample in living if tracker.waits),
        progress=any(tracker.progresses for tracker in trackers),
        idle_allowed=any(sample.idle_allowed for _, sample in living),
    )

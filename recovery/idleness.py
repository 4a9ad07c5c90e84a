"""Tells from outside a rank for how long it has been idle, or has waited for other ranks."""

from __future__ import annotations

from collections.abc import Callable

from ftrain.comms.monitoring.rank_tables import RankTables
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.diagnosis_messages import QuietRank
from ftrain.comms.protocol.phases import Where
from ftrain.recovery.process_usage import Usage
from ftrain.recovery.protocol.watchdog import RankSample, Stillness

_NOISE_BYTES = 512  # between two measurements: a log line, or a backend's keep-alive messages
_STACK_BYTES_MAX = 64 * 1024  # that a rank writes when it is asked for its stack
_SAMPLE_FRESH_NS = 5_000_000_000  # an older sample of the main thread says nothing
_REPORTED_AFTER = 2  # intervals


class IdleTracker:
    """Follows one rank in every phase, with one measurement every ``interval_s`` of watched time.

    ``usage`` is called only for a rank that seems idle by its own counters.
    """

    def __init__(self, page: TelemetryPage, usage: Callable[[], Usage], interval_s: float) -> None:
        self._page, self._tables, self._read_usage = page, RankTables(page), usage
        self._interval_ns = interval_s * 1e9
        self._due_ns = 0.0
        self._position: tuple[int, ...] = ()
        self._stack = self._moved_ns = self._stack_since_ns = self._idle_since_ns = 0
        self._not_waiting_ns = self._stacks_excused = 0
        self._gpu_had_work = False
        self._own, self._all = Stillness(), Stillness()
        self._usage: Usage | None = None
        self._state: QuietRank | None = None

    def expect_stack(self) -> None:
        """The rank is asked to write its stack, which is not work."""
        self._stacks_excused = 2

    def update(self, now_ns: int, clock_ns: int, sample: RankSample) -> QuietRank | None:
        """The rank's state, or None if it works.  ``clock_ns`` is the clock of its page."""
        if now_ns >= self._due_ns or self._position != self._position_of(sample):
            # Between two measurements, progress only withdraws the state.
            self._state = (
                self._measure(now_ns, clock_ns, sample) if now_ns >= self._due_ns else None
            )
        return self._state

    def _position_of(self, sample: RankSample) -> tuple[int, ...]:
        words = Word.COUNTED_STEP, Word.MAIN_COLLECTIVES, Word.MANAGER_PROGRESS, Word.GPU_WORK_DONE
        has_group = self._page[Word.WITHOUT_SESSION]  # the wait for its creation is over
        progress = has_group, sample.phase, sample.step, sample.gpu_events, self._tables.activity
        return *progress, sample.alive, sample.idle_allowed, *(self._page[word] for word in words)

    def _measure(self, now_ns: int, clock_ns: int, sample: RankSample) -> QuietRank | None:
        page, position = self._page, self._position_of(sample)
        self._due_ns = now_ns + self._interval_ns
        if position != self._position or sample.state in "Tt":  # the watchdog reports that
            self._position, self._moved_ns = position, now_ns
        sampled = clock_ns - page[Word.MAIN_SAMPLED_NS] < _SAMPLE_FRESH_NS
        if page[Word.MAIN_STACK] != self._stack or not sampled:
            self._stack, self._stack_since_ns = page[Word.MAIN_STACK], now_ns
        where = page[Word.MAIN_WHERE]
        pending = any(one.awaited for one in self._tables.pending())
        # Without a Session, a recorded wait gets the other rank named, but never restarted.
        pending = pending and not page[Word.WITHOUT_SESSION]
        if not pending:
            self._not_waiting_ns = now_ns
        if self._works(now_ns, sample, pending or (sampled and where == Where.COLLECTIVE)):
            self._idle_since_ns = now_ns
        idle_ns, waiting_ns, stack_ns = (
            now_ns - max(since_ns, self._moved_ns)
            for since_ns in (self._idle_since_ns, self._not_waiting_ns, self._stack_since_ns)
        )
        if where == Where.COLLECTIVE:
            waiting_ns = max(waiting_ns, stack_ns)
        elif where == Where.BACKWARD:
            waiting_ns = max(waiting_ns, min(stack_ns, idle_ns))
        blocked_ns = stack_ns if page[Word.MAIN_USES_GPU] else 0
        longest_ns = max(idle_ns, waiting_ns, blocked_ns)
        if (
            sample.alive
            and not sample.idle_allowed
            and longest_ns < _REPORTED_AFTER * self._interval_ns
        ):
            return None
        return QuietRank(
            rank=sample.rank,
            phase=sample.phase,
            step=max(sample.step, page[Word.COUNTED_STEP]),
            exited=not sample.alive,
            idle_s=idle_ns / 1e9,
            waiting_s=waiting_ns / 1e9,
            blocked_s=blocked_ns / 1e9,
            collectives=page[Word.MAIN_COLLECTIVES],
            waits_for_disk=self._usage is not None and self._usage.waits_for_disk,
            idle_allowed=sample.idle_allowed,
        )

    def _works(self, now_ns: int, sample: RankSample, waits: bool) -> bool:
        """Whether it was anything but idle since the last measurement; waiting is not idle."""
        gpu_has_work = bool(self._page[Word.GPU_STALLED_NS])
        gpu_works, self._gpu_had_work = gpu_has_work and self._gpu_had_work, gpu_has_work
        noise_bytes = _STACK_BYTES_MAX if self._stacks_excused else _NOISE_BYTES
        self._stacks_excused = max(0, self._stacks_excused - 1)
        self._own.update(now_ns, sample.process_cpu_ns, 0, "S")
        before, self._usage = self._usage, None
        if waits or gpu_works or not sample.alive or now_ns in (self._own.since_ns, self._moved_ns):
            return True
        usage = self._usage = self._read_usage()
        busy = before is None or usage.wants_cpu(before) or usage.bytes_since(before) > noise_bytes
        self._all.update(now_ns, usage.cpu_ns, 0, "R" if busy else "S")
        return self._all.since_ns == now_ns

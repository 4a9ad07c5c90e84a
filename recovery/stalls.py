"""Tells from outside a rank how long it has been stalled, and in which operations."""

from __future__ import annotations

from collections.abc import Callable

from ftrain.comms.monitoring.rank_tables import RankTables
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.diagnosis_messages import StalledRank
from ftrain.comms.protocol.phases import Phase
from ftrain.recovery.protocol.watchdog import RankSample, Stillness

_FROZEN_NS = 1_000_000_000  # without a heartbeat
_LOG_BYTES_MAX = 32 * 1024  # between two polls: a progress bar or a stack dump is not work


class StallTracker:
    """Follows one rank.  Times are the watchdog's, which leave out gaps in its observation."""

    def __init__(self, page: TelemetryPage) -> None:
        self.tables = RankTables(page)
        self._page = page
        self._position: tuple[object, ...] = ()
        self._since_ns = self._beat_since_ns = self._io_bytes = 0
        self._beat = -1
        self._stillness = Stillness()

    def update(
        self,
        now_ns: int,
        sample: RankSample,
        after_ns: float,
        children: Callable[[], tuple[int, int]],
        works: bool = False,
    ) -> StalledRank | None:
        """The rank's state if it has been stalled for ``after_ns``.

        ``children`` returns the CPU time and the I/O of the rank's child processes.
        ``works`` is :meth:`Watchdog.works`.
        """
        loading_since = self._page[Word.LOADING_SINCE_NS]
        progress = self.tables.activity, sample.steps_done, sample.gpu_events, sample.fast_forwarded
        position = sample.step, sample.phase, loading_since, progress, sample.idle_allowed
        if position != self._position:
            self._position, self._since_ns = position, now_ns
        if sample.gil_beat != self._beat:
            self._beat, self._beat_since_ns = sample.gil_beat, now_ns
        moved = now_ns == self._since_ns
        cpu_ns, io_bytes = (0, 0) if moved or not sample.alive else children()
        before, self._io_bytes = self._io_bytes, sample.io_bytes + io_bytes
        # A rank that waits for a disk counts as idle: that is how a hung file system looks.
        busy = moved or works or sample.state == "R" or self._io_bytes - before > _LOG_BYTES_MAX
        self._stillness.update(now_ns, sample.process_cpu_ns + cpu_ns, 0, "R" if busy else "S")
        if now_ns - self._since_ns < after_ns or not sample.gil_beat or sample.idle_allowed:
            return None
        if self._page[Word.DIAGNOSIS_FAILED]:
            return None  # its tables are out of date, so it would seem to have skipped collectives
        pending = self.tables.pending()
        if works and not self._page[Word.GPU_STALLED_NS] and not any(p.awaited for p in pending):
            return None  # it may yet release the ranks that wait for it
        frozen = sample.state in "Tt" or now_ns - self._beat_since_ns > _FROZEN_NS
        if self._page[Word.COLLECTIVES_UNREAD] and sample.alive and not frozen:
            return None  # it has yet to say what it waits in
        gpu_phase = self._page[Word.GPU_PHASE]
        return StalledRank(
            rank=sample.rank,
            stalled_s=(now_ns - self._since_ns) / 1e9,
            step=max(sample.step, self._page[Word.COUNTED_STEP]),
            phase=Phase(gpu_phase - 1) if gpu_phase else sample.phase,
            first_step=not sample.steps_done,
            exited=not sample.alive,
            frozen=frozen and sample.alive,
            loading=bool(loading_since),
            idle_s=(now_ns - self._stillness.since_ns) / 1e9,
            pending=pending,
            groups=self.tables.groups(),
            gpu_stalled_s=min(self._page[Word.GPU_STALLED_NS], now_ns - self._since_ns) / 1e9,
            gpu_opaque=bool(self._page[Word.GPU_OPAQUE]),
            works=works,
            steps_done=sample.steps_done,
        )

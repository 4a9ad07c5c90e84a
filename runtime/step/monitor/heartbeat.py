"""The rank's thread for telemetry: proves that the GIL moves, samples where the script stands."""

from __future__ import annotations

import faulthandler
import math
import threading
import time
from collections.abc import Callable

from ftrain.comms.environment import RankEnvironment
from ftrain.comms.monitoring.telemetry import STACK_FILE_SIGNAL, TelemetryPage, Word
from ftrain.runtime.step.monitor.collective_count import collectives_enqueued
from ftrain.runtime.step.monitor.frames import place_of, read_stack
from ftrain.runtime.step.monitor.unlisted_thread import UnlistedThread

_BEAT_S = 0.05
_SAMPLE_AFTER_NS = 500_000_000  # a step younger than this is nobody's concern


def telemetry_page(environment: RankEnvironment, total_steps: float) -> TelemetryPage:
    """Open the page through which the agent watches this rank; a dummy without a launcher."""
    context = environment.monitor
    page = TelemetryPage(context.telemetry_fd if context is not None else -1)
    if context is not None and context.telemetry_fd >= 0:
        faulthandler.register(STACK_FILE_SIGNAL, file=context.telemetry_fd, all_threads=False)
    page[Word.SESSION_NS] = page[Word.FORMED_NS] = time.monotonic_ns()
    page[Word.TOTAL_STEPS] = int(total_steps) if math.isfinite(total_steps) else 0
    return page


class Heartbeat:
    """Counts up a word of the telemetry page every 50 ms, as long as the GIL can be had.

    Each beat also calls ``poll`` and the ``others``.
    """

    def __init__(
        self,
        page: TelemetryPage,
        poll: Callable[[], None] | None = None,
        *others: Callable[[], None] | None,
    ) -> None:
        self._page = page
        self.polls = [one for one in (poll, *others) if one is not None]
        self._main = threading.main_thread().ident or 0
        self._stop = threading.Event()
        self._thread = UnlistedThread(self._run)

    def close(self) -> None:
        """End the thread."""
        self._stop.set()
        self._thread.join()

    def _poll(self) -> None:
        for poll in self.polls:  # a variable of the thread's loop would keep the last one alive
            poll()

    def _run(self) -> None:
        page = self._page
        page[Word.HEARTBEAT_THREAD] = threading.get_native_id()
        while not self._stop.wait(_BEAT_S):
            self._poll()
            now = time.monotonic_ns()
            page[Word.COLLECTIVES] = collectives_enqueued()
            if now - page[Word.STEP_BEGAN_NS] > _SAMPLE_AFTER_NS and not page[Word.WITHOUT_SESSION]:
                page[Word.WHERE] = read_stack(self._main, place_of)
            page[Word.GIL_BEAT_NS] = now
            page[Word.GIL_BEAT] += 1

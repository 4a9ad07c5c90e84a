"""Shows the agent and the other ranks how far a rank's restore has come."""

from __future__ import annotations

import threading

from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.runtime.state.loading.barrier import RestoreBarrier


class RestoreProgress:
    """Counts the bytes that one restore puts into live tensors, from zero, and reports progress to
    the agent's ``page`` and the other ranks' ``barrier``, if given."""

    def __init__(
        self, page: TelemetryPage | None = None, barrier: RestoreBarrier | None = None
    ) -> None:
        self.barrier = barrier or RestoreBarrier()
        self._words: TelemetryPage | dict[Word, int] = {} if page is None else page
        self._words[Word.RESTORE_BYTES] = self._words[Word.RESTORE_TOTAL_BYTES] = 0
        self._lock = threading.Lock()

    def expect(self, nbytes: int) -> None:
        """Set the bytes that remain to be read, whatever an earlier attempt has left unread."""
        self._words[Word.RESTORE_TOTAL_BYTES] = self._words[Word.RESTORE_BYTES] + nbytes

    def advance(self, nbytes: int) -> None:
        """Count ``nbytes`` more as read; any thread may call it."""
        with self._lock:
            self._words[Word.RESTORE_BYTES] += nbytes
            self.barrier.report_progress()

"""Has one particular snapshot written as a checkpoint, where a later one would not do.

A checkpoint is normally written from whichever snapshot is the newest once the writers are free.
For an *awaited* one, the ranks train on, but take no later snapshot until the coordinator has
answered.  So a recovery in the meantime returns to that snapshot, and asks for it again.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.messages import Park, VersionId

_POLL_S = 0.01


class AwaitedCheckpoint:
    """One rank's request.  After ``timeout_s`` without an answer, its snapshots go on.

    Attributes:
        step: of the snapshot that is awaited; -1 if none is.
    """

    def __init__(self, page: TelemetryPage, timeout_s: float) -> None:
        self.step = -1
        self._page = page
        self._timeout_s = timeout_s
        self._deadline_s = 0.0
        self._on_failed: Callable[[], None] = lambda: None

    def ask(self, snapshot: VersionId, on_failed: Callable[[], None]) -> None:
        """Replace any earlier request.  ``on_failed`` is called if no checkpoint comes of it."""
        self.step = snapshot.step
        self._deadline_s = time.monotonic() + self._timeout_s
        self._on_failed = on_failed
        self._page[Word.AWAITED_EPOCH] = snapshot.epoch
        self._page[Word.AWAITED_STEP] = snapshot.step

    def drop(self) -> None:
        """Let later snapshots go on.  The checkpoint may still be written."""
        self.step = -1

    def is_open(self) -> bool:
        """Whether later snapshots still have to be left out."""
        if self.step < 0:
            return False
        if self._page[Word.AWAITED_FAILED] == self.step:
            self.drop()
            self._on_failed()
        elif self._page[Word.AWAITED_SAVED] == self.step or time.monotonic() > self._deadline_s:
            self.drop()
        return self.step >= 0

    def wait(self) -> bool:
        """Wait for the answer.  Returns False if the ranks are to roll back first."""
        while self.is_open():
            if self._page[Word.PARK] in (Park.ROLLBACK, Park.ABORT):
                return False
            time.sleep(_POLL_S)  # a field in shared memory has no event to wait for
        return True

"""What the capture engine wants of whoever owns the memory that images are written to."""

from __future__ import annotations

import atexit
import threading
from collections.abc import Callable
from typing import Protocol

from ftrain.comms.host.process import let_others_run_on
from ftrain.comms.protocol.messages import Held, VersionId

SLOTS_IN_USE = "all slots that the memory plan allows are in use"  # a denial that is no news
_EXIT_TIMEOUT_S = 5.0  # for one piece; the driver may hang


class FinishRequest(Protocol):
    """A dead rank's image that a survivor shall finish."""

    @property
    def version(self) -> VersionId: ...
    @property
    def rank(self) -> int: ...
    @property
    def buffer(self) -> memoryview: ...


class Slots(Protocol):
    """Where images are written to: the snapshot manager's memory, or this process's own."""

    denied: str

    def reserve(self, image_bytes: int) -> None: ...
    def begin(self, version: VersionId, wait_s: float | None = None) -> memoryview | None: ...
    def enter(self) -> None: ...
    def enter_more(self) -> bool: ...
    def begun(self, version: VersionId) -> None: ...
    def sealed(self, version: VersionId, held: Held) -> None: ...
    def fileno(self) -> int: ...
    def poll(self) -> FinishRequest | None: ...
    def finished(self, version: VersionId, rank: int, held: Held | None) -> None: ...


class SlotPreparer:
    """Populates and pins slots piece by piece, in a thread that no snapshot waits for."""

    def __init__(self, slots: Slots, note: Callable[[str], None]) -> None:
        self.busy = False
        self._slots = slots
        self._note = note
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._again = self._closed = False
        atexit.register(self._stop, _EXIT_TIMEOUT_S)  # an exit during a CUDA call may abort

    def start(self) -> None:
        """There are new slots."""
        with self._lock:
            self._again = True
            if not (self.busy or self._closed):
                thread = threading.Thread(target=self._run, name="ftrain-slots", daemon=True)
                thread.start()
                self._thread, self.busy = thread, True

    def close(self) -> None:
        """End after the current piece."""
        atexit.unregister(self._stop)
        self._stop(None)

    def _stop(self, timeout_s: float | None) -> None:
        self._closed = True
        if self._thread is not None:
            self._thread.join(timeout_s)

    def _run(self) -> None:
        let_others_run_on()
        while True:
            with self._lock:
                self.busy, self._again = self._again, False
                if not self.busy:
                    return
            try:
                while not self._closed and self._slots.enter_more():
                    pass
            except Exception as error:  # whatever it was: copies are only slower
                self._note(f"snapshot slots were not prepared: {type(error).__name__}: {error}")

"""The interface between the capture engine and the owner of the snapshot memory.

A *slot* is the memory for one *image*, which is one rank's part of one snapshot (*version*).  To
*populate* a slot is to enter its pages into this process's page table, so that copies cause no page
faults.  To *pin* it is to register it with CUDA, so that copies from a GPU are asynchronous.  Both
are done in *pieces* of limited size.
"""

from __future__ import annotations

import atexit
import threading
from collections.abc import Callable
from typing import Protocol

from ftrain.comms.host.process import let_others_run_on
from ftrain.comms.protocol.messages import Held, VersionId

# This reason to deny a slot is normal under a tight memory plan, so the user is not warned of it.
SLOTS_IN_USE = "all slots that the memory plan allows are in use"
# How long an exiting process waits for the current piece.  The CUDA driver may hang.
_EXIT_TIMEOUT_S = 5.0


class FinishRequest(Protocol):
    """A request that this rank complete the image that a dead rank of its node had begun."""

    @property
    def version(self) -> VersionId:
        """The snapshot that the image belongs to."""

    @property
    def rank(self) -> int:
        """The dead rank."""

    @property
    def buffer(self) -> memoryview:
        """The dead rank's slot, mapped for writing."""


class Slots(Protocol):
    """The memory that images are written to: the snapshot manager's, or this process's own.

    ``snapshot/client.py`` implements the former, and ``runtime/step/backends/rank_file.py`` the
    latter.  After :meth:`reserve`, the engine calls :meth:`begin`, :meth:`enter`, :meth:`begun` and
    :meth:`sealed` for each snapshot, from the training thread and then from the capture thread.  It
    omits the remaining calls if it abandons the snapshot.  The :class:`SlotPreparer`'s thread calls
    :meth:`enter_more` concurrently with all of these.
    """

    denied: str  # why ``begin`` last returned None

    def reserve(self, image_bytes: int) -> None:
        """Provide slots of at least ``image_bytes``.  Earlier slots may be unmapped."""

    def begin(self, version: VersionId, wait_s: float | None = None) -> memoryview | None:
        """Return a writable slot for ``version``, or None with the reason in :attr:`denied`.

        The training thread calls this at the boundary.  ``wait_s`` says how long to wait for a
        snapshot that must not be skipped; None means that it may be.
        """

    def enter(self) -> None:
        """Populate the slot that :meth:`begin` returned, before much is written to it."""

    def enter_more(self) -> bool:
        """Populate or pin one more piece of some slot.  Returns False if nothing was left to do."""

    def begun(self, version: VersionId) -> None:
        """Report that the image has its header, so that a surviving rank could finish it."""

    def sealed(self, version: VersionId, held: Held) -> None:
        """Report that the image is sealed.  ``held`` describes it."""

    def fileno(self) -> int:
        """Return a descriptor that is readable when :meth:`poll` may have a request, or -1."""

    def poll(self) -> FinishRequest | None:
        """Return a request to finish a dead rank's image, if there is one.  Never waits."""

    def finished(self, version: VersionId, rank: int, held: Held | None) -> None:
        """Answer a :class:`FinishRequest`.  ``held`` is None if the image could not be finished."""


class SlotPreparer:
    """Populates and pins slots piece by piece, in a thread that no snapshot waits for.

    The capture engine owns one.  The thread ends whenever all slots are prepared.
    """

    def __init__(self, slots: Slots, note: Callable[[str], None]) -> None:
        self.busy = False  # whether the thread is running; read without the lock
        self._slots = slots
        self._note = note
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._has_new_slots = False
        self._closed = False
        # The process may abort if it exits while the thread is in a CUDA call.
        atexit.register(self._stop, _EXIT_TIMEOUT_S)

    def start(self) -> None:
        """Have new slots prepared, and start the thread unless it is running."""
        with self._lock:
            self._has_new_slots = True
            if not (self.busy or self._closed):
                thread = threading.Thread(target=self._run, name="ftrain-slots", daemon=True)
                thread.start()
                self._thread = thread
                self.busy = True

    def close(self) -> None:
        """End the thread after its current piece, and wait for that."""
        atexit.unregister(self._stop)
        self._stop(None)

    def _stop(self, timeout_s: float | None) -> None:
        self._closed = True
        if self._thread is not None:
            self._thread.join(timeout_s)

    def _run(self) -> None:
        """Prepare all slots, and repeat that if :meth:`start` was called meanwhile."""
        let_others_run_on()
        while True:
            with self._lock:
                self.busy = self._has_new_slots
                self._has_new_slots = False
                if not self.busy:
                    return
            try:
                while not self._closed and self._slots.enter_more():
                    pass
            except Exception as error:
                # No error is fatal here: copies into an unprepared slot are only slower.
                self._note(f"snapshot slots were not prepared: {type(error).__name__}: {error}")

"""Allocates snapshot slots in advance on a *spare*, an idle node that may replace a lost one.

Taking pages from the kernel and clearing them would otherwise delay the spare's first step.

1. The manager on rank 0's node writes the sizes of its slots to the *handoff folder*, which all
   nodes of the launch share.
2. A spare's manager polls that file, and allocates memfds of those sizes.
3. When the spare gets ranks, their slots start from these memfds, and any others are freed.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Sequence
from contextlib import suppress

import msgspec

from ftrain.comms.errors import MemoryShortError
from ftrain.comms.files.background import FileQueue, off_loop
from ftrain.comms.files.handoff import SPARE_POLL_S, Handoff
from ftrain.comms.host.syscalls import memfd_create
from ftrain.comms.timers import sleep_aligned
from ftrain.snapshot.memory import Budget, allocate, map_fd, populate

_SIZES_FILE = "slot-sizes"  # a JSON list, in bytes
_BYTES_MIN = 16 * 1024 * 1024  # smaller slots are allocated in milliseconds anyway


class SpareSlots:
    """The memfds that a spare has allocated, and that no rank has yet.

    Every manager's ``SlotStore`` has one. :meth:`prepare` and :meth:`take` run in threads, and the
    other methods in the event loop. ``folder`` is the handoff folder, and "" turns all of this off.
    """

    def __init__(self, folder: str, budget: Budget) -> None:
        self._handoff = Handoff(folder) if folder else None
        self._budget = budget
        self._lock = threading.Lock()  # guards `_fds` and the budget's `spare_bytes`
        self._fds: list[int] = []
        self._sizes: list[int] = []  # the announced sizes that `_fds` were allocated for
        self._idle = True  # the node has had no ranks yet
        self._files = FileQueue("ftrain-slot-sizes")

    def announce(self, sizes: Sequence[int]) -> None:
        """Write the size of each slot for the spares, in the background. Rank 0's node calls it."""
        large = [nbytes for nbytes in sizes if nbytes >= _BYTES_MIN]
        handoff = self._handoff
        if large and handoff is not None:
            self._files.submit(lambda: handoff.write(_SIZES_FILE, msgspec.json.encode(large)))

    async def prepare_while_idle(self) -> None:
        """Call :meth:`prepare` periodically in a thread, until :meth:`stop`."""
        while self._handoff is not None and self._idle:
            await sleep_aligned(SPARE_POLL_S)
            await off_loop(self.prepare)

    def prepare(self) -> None:
        """Allocate the announced slots, as far as the node's budget allows. This can take long.

        Errors are ignored, as is a missing file, because the slots can still be allocated later.
        """
        with suppress(msgspec.DecodeError, MemoryShortError, OSError):
            content = self._handoff.read(_SIZES_FILE) if self._handoff and self._idle else None
            sizes = msgspec.json.decode(content or b"", type=list[int])

            # Start over if the sizes have changed, or if the host has run short of memory.
            is_short = self._budget.spare_bytes > self._budget.room_bytes()
            if self._idle and (is_short or sizes != self._sizes):
                self._sizes = sizes
                self.release()

            # `_idle` is checked each time, because the event loop may call stop() meanwhile.
            for nbytes in sizes[len(self._fds) :]:
                if self._idle and self._budget.spare_bytes + nbytes <= self._budget.room_bytes():
                    self._add(nbytes)
                else:
                    return

    def _add(self, nbytes: int) -> None:
        """Allocate one memfd, and keep it unless the node has got ranks meanwhile."""
        fd = memfd_create("ftrain-spare-slot")
        try:
            allocate(fd, nbytes)
            populate(map_fd(fd, nbytes))  # the kernel clears a page at its first use
            with self._lock:
                if self._idle:
                    self._fds.append(os.dup(fd))
                    self._budget.spare_bytes += nbytes
        finally:
            os.close(fd)

    def stop(self) -> None:
        """Allocate nothing more, because the node is getting ranks. :meth:`take` still works."""
        self._idle = False

    def take(self, nbytes: int) -> int | None:
        """Hand over a memfd of at most ``nbytes``, or return None if none is left.

        A larger one is truncated. The caller owns the descriptor, and extends a smaller one.
        """
        with self._lock:
            if not self._fds:
                return None
            fd = self._fds.pop(0)
            size = os.fstat(fd).st_size
            self._budget.spare_bytes -= size
        os.ftruncate(fd, min(size, nbytes))
        return fd

    def release(self) -> None:
        """Free the memfds that no rank has taken."""
        with self._lock:
            while self._fds:
                fd = self._fds.pop()
                self._budget.spare_bytes -= os.fstat(fd).st_size
                os.close(fd)

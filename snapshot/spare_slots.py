"""Slots that an idle spare allocates beforehand, with the sizes of those on rank 0's node.

Taking pages from the kernel and clearing them would otherwise delay the spare's first step.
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

_SIZES = "slot-sizes"
_BYTES_MIN = 16 * 1024 * 1024  # smaller slots take milliseconds


class SpareSlots:
    """Memory that no rank has yet; ``folder`` is the launch's handoff folder, or "" for none."""

    def __init__(self, folder: str, budget: Budget) -> None:
        self._handoff = Handoff(folder) if folder else None
        self._budget = budget
        self._lock = threading.Lock()  # slots are allocated in threads
        self._fds: list[int] = []
        self._sizes: list[int] = []  # as announced
        self._idle = True
        self._files = FileQueue("ftrain-slot-sizes")

    def announce(self, sizes: Sequence[int]) -> None:
        """On rank 0's node: tell the spares the size of each slot."""
        large = [nbytes for nbytes in sizes if nbytes >= _BYTES_MIN]
        if large and (handoff := self._handoff) is not None:
            self._files.submit(lambda: handoff.write(_SIZES, msgspec.json.encode(large)))

    async def prepare_while_idle(self) -> None:
        """Follow the announced sizes until :meth:`stop`."""
        while self._handoff is not None and self._idle:
            await sleep_aligned(SPARE_POLL_S)
            await off_loop(self.prepare)

    def prepare(self) -> None:
        """Allocate what was announced, as far as the node's budget allows.  Takes long."""
        with suppress(msgspec.DecodeError, MemoryShortError, OSError):
            content = self._handoff.read(_SIZES) if self._handoff and self._idle else None
            sizes = msgspec.json.decode(content or b"", type=list[int])
            is_short = self._budget.spare_bytes > self._budget.room_bytes()
            if self._idle and (is_short or sizes != self._sizes):
                self._sizes = sizes
                self.release()
            for nbytes in sizes[len(self._fds) :]:
                if self._idle and self._budget.spare_bytes + nbytes <= self._budget.room_bytes():
                    self._add(nbytes)
                else:
                    return

    def _add(self, nbytes: int) -> None:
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
        """The node has ranks now."""
        self._idle = False

    def take(self, nbytes: int) -> int | None:
        """A memfd of at most this size, if one is left."""
        with self._lock:
            if not self._fds:
                return None
            fd = self._fds.pop(0)
            size = os.fstat(fd).st_size
            self._budget.spare_bytes -= size
        os.ftruncate(fd, min(size, nbytes))
        return fd

    def release(self) -> None:
        """Free what no rank has taken."""
        with self._lock:
            while self._fds:
                fd = self._fds.pop()
                self._budget.spare_bytes -= os.fstat(fd).st_size
                os.close(fd)

"""Pins a snapshot buffer in pieces, and says where a GPU's copies to it have to be split.

One call for a whole buffer holds the driver's locks for seconds, and some kernels refuse more than
2 GB.  CUDA refuses a copy that leaves the pinned range in which it starts.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import Protocol

PIECE_BYTES = 64 * 1024 * 1024


class Lock(Protocol):
    """What keeps pages pinned; see :class:`~ftrain.checkpoint.device.PageLock`."""

    def release(self) -> None: ...


def piece_ranges(start: int, stop: int) -> Iterator[tuple[int, int]]:
    """Split a range of a buffer's bytes into ranges that each lie in one piece."""
    while start < stop:
        end = min(stop, (start // PIECE_BYTES + 1) * PIECE_BYTES)
        yield start, end
        start = end


class PinnedPieces:
    """Gives each piece of ``view`` to ``lock_pages`` once.  Usable from several threads."""

    def __init__(self, view: memoryview, lock_pages: Callable[[memoryview], Lock]) -> None:
        self._view = view
        self._lock_pages = lock_pages
        self._ranges = list(piece_ranges(0, view.nbytes))
        self._locks: list[Lock] = []
        self._released = False
        self._pinning = threading.Lock()

    @property
    def remaining(self) -> int:
        """How many pieces are still to be pinned."""
        return 0 if self._released else len(self._ranges) - len(self._locks)

    def pin_next(self) -> None:
        """Pin one more piece, if there is one."""
        with self._pinning:
            if self.remaining:
                start, stop = self._ranges[len(self._locks)]
                self._locks.append(self._lock_pages(self._view[start:stop]))

    def pin_all(self) -> None:
        """Pin the remaining pieces."""
        while self.remaining:
            self.pin_next()

    def release(self) -> None:
        """Unpin all pieces, and pin no more; no copy may be in progress."""
        self._released = True
        with self._pinning:
            while self._locks:
                self._locks.pop().release()

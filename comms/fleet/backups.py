"""Memory for inputs that results overwrite, used again and again."""

from __future__ import annotations

import threading
from collections import deque

import numpy as np

_SPARE_MAX = 8
_IDLE_TAKES = 64  # a buffer that so many operations had no use for goes back to the system


class Backups:
    """Buffers that are not in use; may be used from any thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._takes = 0
        self._spare: deque[tuple[int, memoryview]] = deque(maxlen=_SPARE_MAX)  # since; newest first

    def take(self, nbytes: int) -> memoryview:
        """A buffer of so many bytes, whatever is in it."""
        with self._lock:
            self._takes += 1
            while self._spare and self._takes - self._spare[-1][0] > _IDLE_TAKES:
                self._spare.pop()
            for index, (_, spare) in enumerate(self._spare):
                if nbytes <= spare.nbytes <= 2 * nbytes:
                    del self._spare[index]
                    return spare[:nbytes]
        return np.empty(nbytes, np.uint8).data  # not filled, as a bytearray would be

    def give(self, buffer: memoryview) -> None:
        """It is needed no more."""
        whole = memoryview(buffer.obj)
        with self._lock:
            self._spare.appendleft((self._takes, whole))

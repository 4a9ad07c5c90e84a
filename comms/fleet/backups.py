"""Memory for inputs that results overwrite, used again and again."""

from __future__ import annotations

import threading

import numpy as np

_SPARE_MAX = 64
_IDLE_TIMES = 256  # its own size, taken meanwhile: to make it anew costs little beside that


class Backups:
    """Buffers that are not in use, until they have not been for long; for any thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._taken_bytes = 0  # so far: the clock by which buffers age
        self._spare: list[tuple[int, memoryview]] = []  # kept until, and which; newest first

    def take(self, nbytes: int) -> memoryview:
        """A buffer of so many bytes, whatever is in it."""
        with self._lock:
            self._taken_bytes += nbytes
            for index, (_, spare) in enumerate(self._spare):
                if nbytes <= spare.nbytes <= 2 * nbytes:
                    del self._spare[index]
                    return spare[:nbytes]
        return np.empty(nbytes, np.uint8).data  # not filled, as a bytearray would be

    def give(self, buffer: memoryview) -> None:
        """It is needed no more."""
        whole = memoryview(buffer.obj)
        with self._lock:
            kept = [one for one in self._spare[: _SPARE_MAX - 1] if one[0] > self._taken_bytes]
            self._spare = [(self._taken_bytes + _IDLE_TIMES * whole.nbytes, whole), *kept]

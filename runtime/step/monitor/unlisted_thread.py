"""A thread that ``threading`` does not list, because some scripts join all listed threads."""

from __future__ import annotations

import _thread
import os
from collections.abc import Callable


class UnlistedThread:
    """Runs ``target`` at once, as a daemon thread."""

    def __init__(self, target: Callable[[], object]) -> None:
        self._pid = os.getpid()
        self._running = _thread.allocate_lock()
        self._running.acquire()
        _thread.start_new_thread(self._run, (target,))

    def join(self, timeout_s: float = -1) -> None:
        """Wait for its end.  A forked child has no such thread."""
        if os.getpid() == self._pid and self._running.acquire(timeout=timeout_s):
            self._running.release()

    def _run(self, target: Callable[[], object]) -> None:
        try:
            target()
        finally:
            self._running.release()

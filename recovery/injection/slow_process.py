"""Slows a process from outside, by stopping it for most of the time."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable

from ftrain.recovery.injection.targets import TargetProcess

RUN_S = 0.02  # between two pauses


class Throttle:
    """Lets the process that ``find`` currently opens, if any, run ``1 / factor`` of the time."""

    def __init__(self, find: Callable[[], TargetProcess | None], factor: float) -> None:
        self.pids: list[int] = []
        self._find = find
        self._pause_s = (factor - 1) * RUN_S
        self._process: TargetProcess | None = None
        self._stopped = False
        self._switch_s = 0.0

    def tick(self) -> None:
        """Stop or continue the process if that is due; to be called every few milliseconds."""
        if self._process is None or self._process.ended:
            self.close()
            if (process := self._find()) is None:
                return
            self._process, self._stopped, self._switch_s = process, False, 0.0
            self.pids.append(process.pid)
        if time.monotonic() >= self._switch_s:
            self._stopped = not self._stopped
            self._process.send(signal.SIGSTOP if self._stopped else signal.SIGCONT)
            self._switch_s = time.monotonic() + (self._pause_s if self._stopped else RUN_S)

    def close(self) -> None:
        """Let the process run freely."""
        if self._process is not None:
            self._process.send(signal.SIGCONT)
            self._process.close()
            self._process = None

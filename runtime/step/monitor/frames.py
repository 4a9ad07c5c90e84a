"""Reads the Python stack of another thread that keeps running."""

from __future__ import annotations

import gc
import os
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import TypeVar

_T = TypeVar("_T")
_reading = threading.Lock()  # one reader must not enable the collector under another
_paused = False  # a reader has disabled the collector


def read_stack(thread: int, read: Callable[[FrameType | None], _T]) -> _T:
    """What ``read`` makes of the thread's innermost frame.  It must not keep a frame.

    Python 3.11 creates frame objects on demand, and that can start a garbage collection.  Its
    finalizers may let the thread return from the frame meanwhile, and the process then crashes
    or deadlocks.
    """
    global _paused
    with _reading:
        _paused = gc.isenabled()
        gc.disable()
        try:
            return read(sys._current_frames().get(thread))
        finally:
            _resume_collector()


def _resume_collector() -> None:
    global _paused
    if _paused:
        gc.enable()
    _paused = False


def _after_fork() -> None:
    """Reset the lock and collector in a forked child, where no thread would finish a read."""
    global _reading
    _reading = threading.Lock()
    _resume_collector()


os.register_at_fork(after_in_child=_after_fork)

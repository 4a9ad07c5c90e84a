"""Reads the Python stack of another thread that keeps running."""

from __future__ import annotations

import gc
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import TypeVar

_T = TypeVar("_T")
_reading = threading.Lock()  # one reader must not enable the collector under another


def read_stack(thread: int, read: Callable[[FrameType | None], _T]) -> _T:
    """What ``read`` makes of the thread's innermost frame.  It must not keep a frame.

    Python 3.11 creates frame objects on demand, and that can start a garbage collection.  Its
    finalizers may let the thread return from the frame meanwhile, and the process then crashes
    or deadlocks.
    """
    with _reading:
        enabled = gc.isenabled()
        gc.disable()
        try:
            return read(sys._current_frames().get(thread))
        finally:
            if enabled:
                gc.enable()

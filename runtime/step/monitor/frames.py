"""Reads the Python stack of another running thread, and tells what that thread waits for."""

from __future__ import annotations

import gc
import os
import sys
import threading
from collections.abc import Callable
from types import FrameType

from ftrain.comms.protocol.phases import Where
from ftrain.runtime.base.agreement import Agreement
from ftrain.runtime.state.loading.barrier import RestoreBarrier

FRAMES_MAX = 60  # a sample looks at this many of the innermost frames
# The files in which ftrain itself waits for other ranks.
_OWN_WAITS = {wait.__code__.co_filename for wait in (RestoreBarrier.wait, Agreement.most)}
# The files of ftrain's wrappers around torch's waits, whose frames hide no wait.
wrapper_files: set[str] = set()

_reading = threading.Lock()  # one reader must not enable the collector under another
_paused = False  # a reader has disabled the collector


def read_stack[T](thread: int, read: Callable[[FrameType | None], T]) -> T:
    """What ``read`` makes of the thread's innermost frame.  It must not keep a frame.

    The garbage collector is off meanwhile.  Its finalizers would run in the reading thread, and
    could let the other thread return from the frame in the middle of the read.
    """
    global _paused
    with _reading:
        _paused = gc.isenabled()
        gc.disable()
        try:
            return read(sys._current_frames().get(thread))
        finally:
            _resume_collector()


def place_of(frame: FrameType | None) -> Where:
    """Tell from a thread's innermost ``frame`` whether it may be waiting for other ranks.

    The search goes outwards through torch's frames.  Any other code counts as the script's, also
    if torch has called it, as it does a hook inside the backward pass.
    """
    is_innermost = True
    for _ in range(FRAMES_MAX):
        if frame is None:
            break
        path = frame.f_code.co_filename
        function = frame.f_code.co_name
        frame = frame.f_back
        if path in wrapper_files:
            continue
        if path in _OWN_WAITS:
            return Where.COLLECTIVE
        # DCP's own code writes files.  Its collectives have frames further in.
        if "/torch/" not in path or "/torch/distributed/checkpoint/" in path:
            break
        if function == "_engine_run_backward":
            return Where.BACKWARD
        if "/torch/distributed/pipelining/" in path:
            return Where.PIPELINE
        if "/torch/distributed/" in path:
            return Where.COLLECTIVE
        # DDP calls its reducer's collectives directly.  With a frame further in, it runs the model.
        if is_innermost and path.endswith("/torch/nn/parallel/distributed.py"):
            return Where.COLLECTIVE
        is_innermost = False
    return Where.USER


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

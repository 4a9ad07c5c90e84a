"""Times how long ftrain holds up training: on the GPU, if any, as the host may run ahead."""

from __future__ import annotations

import os
import time
from contextlib import AbstractContextManager, nullcontext, suppress

import torch

from ftrain.checkpoint.device import Event, has_passed, seconds_between, timing_event, training_gpu

_UNTIMED = nullcontext()


class Stall:
    """Times a piece of ftrain's work in the training thread, and then adds itself to ``stalls``."""

    __slots__ = ("_began_s", "_begin", "_end", "_gpu", "_stalls", "host_s")

    def __init__(self, stalls: list[Stall]) -> None:
        self._stalls = stalls

    def __enter__(self) -> None:
        self._gpu, self._began_s = training_gpu(), time.monotonic()
        self._begin = _event(self._gpu) if self._gpu else None  # in the training's stream

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        if kind is None:
            self.host_s = time.monotonic() - self._began_s
            self._end = _event(self._gpu) if self._gpu else None
            self._stalls.append(self)
        del self._stalls  # they would form a cycle

    def seconds(self) -> float:
        """The stall's duration.  Call it after the GPU has run the step; it never waits."""
        if self._begin is not None and self._end is not None:
            with suppress(RuntimeError):  # a CUDA error, which the script gets too
                if has_passed(self._end):
                    return seconds_between(self._begin, self._end)
        return self.host_s


def timed(stalls: list[Stall] | None) -> AbstractContextManager[None]:
    """Append the block's duration to ``stalls``, unless that is None."""
    return _UNTIMED if stalls is None else Stall(stalls)


def _event(gpu: torch.device) -> Event | None:
    try:
        return timing_event(gpu)
    except RuntimeError:  # the script's next CUDA call raises it too
        return None


class RunQueue:
    """Reads how long the thread that creates it has waited for a core; 0 if Linux doesn't say."""

    def __init__(self) -> None:
        self._fd = -1
        with suppress(OSError):
            self._fd = os.open("/proc/thread-self/schedstat", os.O_RDONLY | os.O_CLOEXEC)

    def waited_s(self) -> float:
        """The seconds that the thread has waited for a core since it started."""
        try:
            return int(os.pread(self._fd, 96, 0).split()[1]) / 1e9
        except OSError, IndexError, ValueError:
            return 0.0

    def close(self) -> None:
        """Close the file."""
        if self._fd >= 0:
            os.close(self._fd)
        self._fd = -1

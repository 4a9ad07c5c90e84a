"""Times how long ftrain holds up training: on the GPU, if any, as the host may run ahead."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

import torch

from ftrain.checkpoint.device import Event, has_passed, seconds_between, timing_event, training_gpu


@dataclass(frozen=True, slots=True)
class Stall:
    """A piece of ftrain's work in the training thread."""

    host_s: float
    begin: Event | None  # in the training's stream
    end: Event | None

    def seconds(self) -> float:
        """Call it after the GPU has run the step.  It never waits."""
        with suppress(RuntimeError):  # a CUDA error, which the script gets too
            if self.begin is not None and self.end is not None and has_passed(self.end):
                return seconds_between(self.begin, self.end)
        return self.host_s


@contextmanager
def timed(stalls: list[Stall] | None) -> Iterator[None]:
    """Append the block's duration to ``stalls``, unless that is None."""
    if stalls is None:
        yield
        return
    gpu, began_s = training_gpu(), time.monotonic()
    begin = _event(gpu)
    yield
    stalls.append(Stall(time.monotonic() - began_s, begin, _event(gpu)))


def _event(gpu: torch.device | None) -> Event | None:
    try:
        return timing_event(gpu) if gpu else None
    except RuntimeError:  # the script's next CUDA call raises it too
        return None


class RunQueue:
    """Reads how long the thread that creates it has waited for a core; 0 if Linux doesn't say."""

    def __init__(self) -> None:
        self._fd = -1
        with suppress(OSError):
            self._fd = os.open("/proc/thread-self/schedstat", os.O_RDONLY | os.O_CLOEXEC)

    def waited_s(self) -> float:
        """Since the thread started."""
        try:
            return int(os.pread(self._fd, 96, 0).split()[1]) / 1e9
        except (OSError, IndexError, ValueError):
            return 0.0

    def close(self) -> None:
        """Close the file."""
        if self._fd >= 0:
            os.close(self._fd)
        self._fd = -1

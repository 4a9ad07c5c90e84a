"""Measures how long each step takes: on the GPU if there is one, as the host may run ahead."""

from __future__ import annotations

import time
from dataclasses import dataclass

import torch

from ftrain.checkpoint.device import Event, seconds_between, timing_event, training_gpu


@dataclass(frozen=True, slots=True)
class GpuDuration:
    """A step's duration, which is known once ``gpu`` has run the step."""

    gpu: torch.device
    previous_end: Event | None
    begin: Event
    end: Event
    excluded_s: float  # of the time between the two steps

    def seconds(self) -> float:
        """The duration in seconds.  Call it only after the GPU has run the step."""
        between_s = seconds_between(self.previous_end, self.begin) if self.previous_end else 0.0
        return seconds_between(self.begin, self.end) + max(0.0, between_s - self.excluded_s)


class StepClock:
    """A step lasts from the end of the previous one, so it includes the wait for that one's
    snapshot and the loading of its batch.  The script's own code between two steps is excluded."""

    def __init__(self) -> None:
        self._charged_ns = 0  # between the two steps
        self._began_ns = self._ended_ns = 0
        self._gpu: torch.device | None = None
        self._begin: Event | None = None
        self._end: Event | None = None

    def charge(self, since_ns: int) -> None:
        """Count the time from ``since_ns`` until now as a part of the next step."""
        self._charged_ns += time.monotonic_ns() - since_ns

    def begin(self, now_ns: int) -> None:
        """Start timing a step, once it has its batch."""
        self._began_ns, self._gpu = now_ns, training_gpu()
        self._begin = timing_event(self._gpu) if self._gpu else None

    def end(self, now_ns: int) -> tuple[float, GpuDuration | None]:
        """The step's duration on the host in seconds, and on the GPU."""
        charged_ns, self._charged_ns = self._charged_ns, 0
        excluded_s = (self._began_ns - self._ended_ns - charged_ns) / 1e9
        host_s, self._ended_ns = (now_ns - self._began_ns + charged_ns) / 1e9, now_ns
        previous, self._end = self._end, timing_event(self._gpu) if self._gpu else None
        if self._gpu is None or self._begin is None or self._end is None:
            return host_s, None
        return host_s, GpuDuration(self._gpu, previous, self._begin, self._end, excluded_s)

"""Splits each step of a rank into data loading, compute, waiting for collectives and the rest."""

from __future__ import annotations

import contextlib
import os
import time
from collections import deque
from collections.abc import Callable
from typing import Any

from ftrain.checkpoint.device import timing_event
from ftrain.comms.protocol.pacing import telemetry_interval_s
from ftrain.comms.protocol.phases import Phase

_LOADING, _COMPUTE, _WAITING, _OTHER = range(4)  # in the order of StepTimes
_FIRST_SECTION = 2  # in an emitted row, after the step and the role
_IN_STEP = (Phase.STEP, Phase.OPTIMIZER)
_WARMUP_STEPS = 2  # they compile, allocate and connect
_RECORD_EVERY_NS = 8_000_000  # of faster steps only every 2nd, 4th, ... is recorded
_LATE_STEPS_MAX = 8


class StepTimer:
    """Charges the training thread's time to one section at a time, and passes steps to ``emit``.

    A GPU's collectives do not block the host, so they are timed with CUDA events, and the step is
    emitted once the GPU has reached them.
    """

    def __init__(self, role: int, emit: Callable[[list[float]], None], world_size: int = 1) -> None:
        self._role, self._emit = role, emit
        self._record_every_ns = max(_RECORD_EVERY_NS, telemetry_interval_s(world_size) * 1e9)
        self._spent_ns = [0, 0, 0, 0]
        self._base = self._section = _OTHER
        self._since_ns = time.monotonic_ns()
        self._between_steps = False
        self._waits = 0  # nested
        self._steps = 0
        self._typical_ns = float(self._record_every_ns)
        self._gpu_start: Any = None
        self._gpu_waits: list[tuple[Any, Any]] = []
        self._late: deque[tuple[list[float], list[tuple[Any, Any]]]] = deque(maxlen=_LATE_STEPS_MAX)
        self._schedstat = -1
        with contextlib.suppress(OSError):  # a kernel without scheduler statistics
            self._schedstat = os.open("/proc/thread-self/schedstat", os.O_RDONLY | os.O_CLOEXEC)
        self._cpu_wait_ns = 0

    def close(self) -> None:
        """Close the statistics file."""
        if self._schedstat >= 0:
            os.close(self._schedstat)
            self._schedstat = -1

    def set_phase(self, phase: Phase) -> None:
        """The lifecycle has entered ``phase``."""
        if phase in _IN_STEP:
            base, self._between_steps = _COMPUTE, False
        else:
            base = _LOADING if self._between_steps and phase is Phase.BOUNDARY else _OTHER
        if base != self._base:
            self._base = base
            self._switch()

    def begin_wait(self, on_gpu: bool = False) -> None:
        """The training thread, or the current CUDA stream, begins to wait for other ranks."""
        self._waits += 1
        if self._waits == 1:
            self._switch()
            if on_gpu and self._base != _OTHER:
                self._gpu_start = timing_event()

    def end_wait(self) -> None:
        """The end of the wait that began last."""
        self._waits = max(0, self._waits - 1)
        if self._waits == 0:
            self._switch()
            start, self._gpu_start = self._gpu_start, None
            if start is not None and (end := timing_event()) is not None:
                self._gpu_waits.append((start, end))

    def end_step(self, step: int, batch_size: int, snapshot_wait_ns: int) -> None:
        """Emit ``step``, of whose compute time ``snapshot_wait_ns`` was spent on a snapshot."""
        self._base, self._between_steps, self._waits = _LOADING, True, 0
        self._switch()
        spent, self._spent_ns = self._spent_ns, [0, 0, 0, 0]
        gpu_waits, self._gpu_waits = self._gpu_waits, []
        cpu_wait_ns = self._cpu_wait()
        self._steps += 1
        if self._steps <= _WARMUP_STEPS:
            return
        self._typical_ns += (sum(spent) - self._typical_ns) / 8
        if step % (1 << int(self._record_every_ns / max(self._typical_ns, 1.0)).bit_length()):
            return
        moved = min(snapshot_wait_ns, spent[_COMPUTE])
        spent[_COMPUTE], spent[_OTHER] = spent[_COMPUTE] - moved, spent[_OTHER] + moved
        times = [step, self._role, *[ns / 1e9 for ns in spent], cpu_wait_ns / 1e9, batch_size]
        if gpu_waits or self._late:
            self._late.append((times, gpu_waits))
            self._emit_late()
        else:
            self._emit(times)

    def _emit_late(self) -> None:
        while self._late and all(end.query() for _, end in self._late[0][1]):
            times, waits = self._late.popleft()
            gpu_s = sum(start.elapsed_time(end) for start, end in waits) / 1e3
            compute, waiting = _FIRST_SECTION + _COMPUTE, _FIRST_SECTION + _WAITING
            moved_s = min(times[compute], max(0.0, gpu_s - times[waiting]))
            times[compute], times[waiting] = times[compute] - moved_s, times[waiting] + moved_s
            self._emit(times)

    def _switch(self) -> None:
        now_ns = time.monotonic_ns()
        self._spent_ns[self._section] += now_ns - self._since_ns
        self._since_ns = now_ns
        self._section = _WAITING if self._waits and self._base != _OTHER else self._base

    def _cpu_wait(self) -> int:
        before = self._cpu_wait_ns
        if self._schedstat >= 0:
            try:
                self._cpu_wait_ns = int(os.pread(self._schedstat, 128, 0).split()[1])
            except OSError:  # the thread that opened it has ended
                self.close()
        return self._cpu_wait_ns - before

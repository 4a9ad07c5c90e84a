"""Splits each step of a rank into data loading, compute, waiting for collectives and the rest."""

from __future__ import annotations

import contextlib
import os
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from time import monotonic_ns

from ftrain.comms.protocol.pacing import telemetry_interval_s
from ftrain.comms.protocol.phases import Phase
from ftrain.comms.telemetry import TelemetryPage
from ftrain.runtime.extensions.diagnosis.gpu_progress import GpuProgress, Mark

_LOADING, _COMPUTE, _WAITING, _OTHER = range(4)  # in the order of StepTimes
_IN_STEP = (Phase.STEP, Phase.OPTIMIZER)
_WARMUP_STEPS = 2  # they compile, allocate and connect
_RECORD_EVERY_NS = 8_000_000  # of faster steps only every 2nd, 4th, ... is recorded
_LATE_STEPS_MAX = 1024  # more than fit in a launch queue


@dataclass(slots=True)
class _Step:
    """A step that the host has ended."""

    step: int
    spent_ns: list[int]  # by the host, in each section
    marks: list[tuple[Mark, int]]  # where the GPU begins each section; empty without one
    cpu_wait_ns: int
    batch_size: int


class StepTimer:
    """Charges the training thread's time to one section at a time, and passes steps to ``emit``.

    The host may run ahead of a GPU and wait for it anywhere.  So on a GPU the sections are timed
    by marks in the steps' stream, and a step is emitted once the GPU has passed them.
    """

    def __init__(
        self,
        role: int,
        emit: Callable[[list[float]], None],
        world_size: int = 1,
        progress: GpuProgress | None = None,
    ) -> None:
        self._role, self._emit = role, emit
        self.progress = progress or GpuProgress(TelemetryPage(-1))
        self._record_every_ns = max(_RECORD_EVERY_NS, telemetry_interval_s(world_size) * 1e9)
        self._spent_ns = [0, 0, 0, 0]
        self._base = self._section = _OTHER
        self._since_ns = monotonic_ns()
        self._between_steps = False
        self._waits = 0  # nested
        self._steps = 0
        self._typical_ns = float(self._record_every_ns)
        self._phase = Phase.UNTRACKED
        self._marks: list[tuple[Mark, int]] = []
        self._late: deque[_Step] = deque(maxlen=_LATE_STEPS_MAX)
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
            if self._base == _COMPUTE:  # the optimizer's begin and end change nothing
                return
            phase, base, self._between_steps = Phase.STEP, _COMPUTE, False
        else:
            base = _LOADING if self._between_steps and phase is Phase.BOUNDARY else _OTHER
        mark = None
        if phase is not self._phase:
            if phase is Phase.STEP:
                self.progress.begin_step()
            mark, self._phase = self.progress.end_phase(self._phase), phase
        if base != self._base:
            self._base = base
            self._switch(mark)
        if phase is Phase.FINISHED:
            with contextlib.suppress(RuntimeError):  # the loop may have ended with a CUDA error
                self._emit_late()

    @contextlib.contextmanager
    def snapshot_wait(self) -> Iterator[None]:
        """The block waits for a snapshot, or makes the GPU do so."""
        base, self._base = self._base, _OTHER
        self._switch()
        try:
            yield
        finally:
            self._base = base
            self._switch()

    def begin_wait(self, mark: Mark | None = None) -> None:
        """The step begins to wait for other ranks; ``mark`` saves recording another one."""
        self._waits += 1
        if self._waits == 1 and self._base != _OTHER:
            self._spent_ns[self._section] += (now_ns := monotonic_ns()) - self._since_ns
            self._since_ns, self._section = now_ns, _WAITING
            if self.progress.stream is not None:
                self._mark_section(mark)

    def end_wait(self, mark: Mark | None = None) -> None:
        """The end of the wait that began last."""
        if self._waits:
            self._waits -= 1
        if not self._waits and self._section == _WAITING:
            self._spent_ns[_WAITING] += (now_ns := monotonic_ns()) - self._since_ns
            self._since_ns, self._section = now_ns, self._base
            if self.progress.stream is not None:
                self._mark_section(mark)

    def end_step(self, step: int, batch_size: int) -> None:
        """Emit ``step``, or keep it until the GPU has run it."""
        self._base, self._between_steps, self._waits = _LOADING, True, 0
        self._switch()
        ended = _Step(step, self._spent_ns, self._marks, self._cpu_wait(), batch_size)
        self._spent_ns, self._marks = [0, 0, 0, 0], self._marks[-1:]
        self._steps += 1
        if self._steps > _WARMUP_STEPS:
            self._late.append(ended)
            self._emit_late()

    def _emit_late(self) -> None:
        while self._late and all(map(_has_passed, self._late[0].marks)):
            ended = self._late.popleft()
            marks, spent_ns = ended.marks, ended.spent_ns
            total_ns = _gpu_ns(marks[0][0], marks[-1][0]) if marks else sum(spent_ns)
            self._typical_ns += (total_ns - self._typical_ns) / 8
            every = 1 << int(self._record_every_ns / max(self._typical_ns, 1.0)).bit_length()
            if ended.step % every:
                continue
            if marks:
                spent_ns = [0, 0, 0, 0]
                for (begin, section), (end, _) in pairwise(marks):
                    spent_ns[section] += _gpu_ns(begin, end)
            seconds = [ns / 1e9 for ns in (*spent_ns, ended.cpu_wait_ns)]
            self._emit([ended.step, self._role, *seconds, ended.batch_size])

    def _switch(self, mark: Mark | None = None) -> None:
        now_ns, before = monotonic_ns(), self._section
        self._spent_ns[before] += now_ns - self._since_ns
        self._since_ns = now_ns
        self._section = _WAITING if self._waits and self._base != _OTHER else self._base
        if self._section != before and self.progress.stream is not None:
            self._mark_section(mark)

    def _mark_section(self, mark: Mark | None) -> None:
        if (mark := mark or self.progress.mark()) is not None:
            self._marks.append((mark, self._section))

    def _cpu_wait(self) -> int:
        before = self._cpu_wait_ns
        if self._schedstat >= 0:
            try:
                self._cpu_wait_ns = int(os.pread(self._schedstat, 128, 0).split()[1])
            except OSError:  # the thread that opened it has ended
                self.close()
        return self._cpu_wait_ns - before


def _has_passed(marked: tuple[Mark, int]) -> bool:
    return marked[0].passed


def _gpu_ns(begin: Mark, end: Mark) -> int:
    milliseconds: float = begin.event.elapsed_time(end.event)
    return max(0, round(milliseconds * 1e6))

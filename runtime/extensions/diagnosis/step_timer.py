"""Splits each step of a rank into data loading, compute, waiting for collectives and the rest."""

from __future__ import annotations

import contextlib
import os
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import pairwise, takewhile
from time import monotonic_ns

from ftrain.comms.monitoring.telemetry import TelemetryPage
from ftrain.comms.protocol.pacing import telemetry_interval_s
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.extensions.diagnosis.all_to_all import AllToAllLoad
from ftrain.runtime.extensions.diagnosis.gpu_progress import GpuProgress, Mark

_LOADING, _COMPUTE, _WAITING, _OTHER = range(4)  # in the order of StepTimes
_IN_STEP = (Phase.STEP, Phase.OPTIMIZER)
LOOP_PHASES = frozenset((*_IN_STEP, Phase.BOUNDARY))
_WARMUP_STEPS = 2  # they compile, allocate and connect
_RECORD_EVERY_NS = 8_000_000  # of faster steps only every 2nd, 4th, ... is recorded
_LATE_STEPS_MAX = 1024  # more than fit in a launch queue
_MARKS_KEPT = 4096  # of one step, before those that the GPU has passed are added up


@dataclass(slots=True)
class _Step:
    """A step that the host has ended."""

    step: int
    spent_ns: list[int]  # by the host, in each section
    marks: list[tuple[Mark, int]]  # where the GPU begins each section; empty without one
    cpu_wait_ns: int
    batch_size: int
    routine: bool  # all ranks emit it, however short it is
    received_bytes: int
    gpu_spent_ns: list[int]  # in each section, before the first of `marks`


class StepTimer:
    """Charges the training thread's time to one section at a time, and passes steps to ``emit``.

    The host may run ahead of a GPU and wait for it anywhere.  So on a GPU the sections are timed
    by marks in the steps' stream, and a step is emitted once the GPU has passed them.

    Of a step that is not ``timed``, only the duration is taken.  ``on_duration`` gets that of every
    step, and the ``overhead_s`` that :meth:`end_step` was given.
    """

    def __init__(
        self,
        role: int,
        emit: Callable[[list[float]], None],
        world_size: int = 1,
        progress: GpuProgress | None = None,
    ) -> None:
        self.role, self._emit = role, emit
        self.load = AllToAllLoad()
        self.timed = True
        self.on_duration: Callable[[float, float], None] = lambda step_s, overhead_s: None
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
        self._gpu_spent_ns = [0, 0, 0, 0]  # before those marks
        self._late: deque[_Step] = deque(maxlen=_LATE_STEPS_MAX)
        self._ended_ns = 0
        self._end: Mark | None = None  # of the newest step
        self._durations: deque[tuple[Mark, Mark, float]] = deque(maxlen=_LATE_STEPS_MAX)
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
        if self.timed:
            self._enter(phase)
        elif phase not in LOOP_PHASES or self._phase not in LOOP_PHASES:
            if phase is not self._phase:
                self.progress.end_phase(self._phase)
            self._phase = phase
        if phase is Phase.FINISHED:
            with contextlib.suppress(RuntimeError):  # the loop may have ended with a CUDA error
                self._emit_late()

    def _enter(self, phase: Phase) -> None:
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
        if not self.timed:
            return
        self._waits += 1
        if self._waits == 1 and self._base != _OTHER:
            self._spent_ns[self._section] += (now_ns := monotonic_ns()) - self._since_ns
            self._since_ns, self._section = now_ns, _WAITING
            if self.progress.stream is not None:
                self._mark_section(mark)

    def end_wait(self, mark: Mark | None = None) -> None:
        """The end of the wait that began last."""
        if not self.timed:
            return
        if self._waits:
            self._waits -= 1
        if not self._waits and self._section == _WAITING:
            self._spent_ns[_WAITING] += (now_ns := monotonic_ns()) - self._since_ns
            self._since_ns, self._section = now_ns, self._base
            if self.progress.stream is not None:
                self._mark_section(mark)

    def end_step(
        self, step: int, batch_size: int, routine: bool = False, overhead_s: float = 0.0
    ) -> None:
        """Emit a timed ``step``, or keep it until the GPU has run it."""
        self._base, self._between_steps, self._waits = _LOADING, True, 0
        self._switch()
        ended = _Step(
            step=step,
            spent_ns=self._spent_ns,
            marks=self._marks,
            cpu_wait_ns=self._cpu_wait(),
            batch_size=batch_size,
            routine=routine,
            received_bytes=self.load.take(),
            gpu_spent_ns=self._gpu_spent_ns,
        )
        self._spent_ns, self._marks = [0, 0, 0, 0], self._marks[-1:]
        self._gpu_spent_ns = [0, 0, 0, 0]
        self._steps += 1
        self._take_duration(self._marks[0][0] if self._marks else None, overhead_s)
        if self._steps > _WARMUP_STEPS:
            self._late.append(ended)
            self._emit_late()

    def end_untimed_step(self) -> None:
        """Take the step's duration."""
        on_gpu = self.progress.stream is not None
        self._take_duration(self.progress.end_phase(self._phase) if on_gpu else None, 0.0)
        if self._late:
            self._emit_late()

    def resume(self) -> None:
        """Right after the end of an untimed step: time the next one."""
        self.timed = True
        self._base = self._section = _LOADING
        self._between_steps, self._waits, self._since_ns = True, 0, monotonic_ns()
        self._marks = [(self._end, _LOADING)] if self._end is not None else []
        if self._phase in LOOP_PHASES:
            self._phase = Phase.BOUNDARY
        self._cpu_wait()

    def _take_duration(self, end: Mark | None, overhead_s: float) -> None:
        """From the end of the previous step.  The host's clock says little if it runs ahead."""
        begin, self._end = self._end, end
        began_ns, self._ended_ns = self._ended_ns, monotonic_ns()
        if self._steps <= _WARMUP_STEPS:
            return
        if end is None:
            self.on_duration((self._ended_ns - began_ns) / 1e9, overhead_s)
            return
        durations = self._durations
        if begin is not None:
            durations.append((begin, end, overhead_s))
        while durations and durations[0][0].passed and durations[0][1].passed:
            begin, end, overhead_s = durations.popleft()
            self.on_duration(_gpu_ns(begin, end) / 1e9, overhead_s)

    def _emit_late(self) -> None:
        while self._late and all(map(_has_passed, self._late[0].marks)):
            ended = self._late.popleft()
            marks, spent_ns = ended.marks, ended.spent_ns
            total_ns = sum(spent_ns)
            if marks:
                spent_ns = ended.gpu_spent_ns
                total_ns = sum(spent_ns) + _gpu_ns(marks[0][0], marks[-1][0])
            self._typical_ns += (total_ns - self._typical_ns) / 8
            every = 1 << int(self._record_every_ns / max(self._typical_ns, 1.0)).bit_length()
            if ended.routine:
                every = 1
            if ended.step % every:
                continue
            _add_sections(spent_ns, marks)
            seconds = [ns / 1e9 for ns in (*spent_ns, ended.cpu_wait_ns)]
            work = ended.batch_size, every, ended.received_bytes
            self._emit([ended.step, self.role, *seconds, *work])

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
            if not len(self._marks) % _MARKS_KEPT:
                self._release_marks()

    def _release_marks(self) -> None:
        """A step may last for hours, as when a script generates after its last update."""
        passed = list(takewhile(_has_passed, self._marks))
        _add_sections(self._gpu_spent_ns, passed)
        del self._marks[: max(0, len(passed) - 1)]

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


def _add_sections(spent_ns: list[int], marks: list[tuple[Mark, int]]) -> None:
    for (begin, section), (end, _) in pairwise(marks):
        spent_ns[section] += _gpu_ns(begin, end)


def _gpu_ns(begin: Mark, end: Mark) -> int:
    milliseconds: float = begin.event.elapsed_time(end.event)
    return max(0, round(milliseconds * 1e6))

"""Splits a rank's timed steps into data loading, compute, waiting for collectives and the rest.

These four are the *sections*.  The rest is snapshots, declared phases and the like, for which the
rules blame no rank.  The result is a ``StepTimes``, from which the coordinator finds stragglers and
slow links.  A *mark* is a CUDA event in the stream in which the steps run (``gpu_progress.py``).
"""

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

_LOADING, _COMPUTE, _WAITING, _OTHER = range(4)  # the sections, in the order of StepTimes' fields
_IN_STEP = (Phase.STEP, Phase.OPTIMIZER)
LOOP_PHASES = frozenset((*_IN_STEP, Phase.BOUNDARY))
_WARMUP_STEPS = 2  # the first timed steps are dropped, because they compile, allocate and connect
_RECORD_EVERY_NS = 8_000_000  # of steps that are shorter, only every 2nd, 4th, ... is emitted
_UNEMITTED_STEPS_MAX = 1024  # more steps than the host can be ahead of its GPU
_MARKS_KEPT = 4096  # with this many marks in a step, those that the GPU has passed are added up


@dataclass(slots=True)
class _EndedStep:
    """A timed step that the host has ended, and that the GPU may still be running."""

    step: int
    spent_ns: list[int]  # the host's time in each section
    marks: list[tuple[Mark, int]]  # each with the section that begins there; empty without a GPU
    cpu_wait_ns: int  # for which the training thread was runnable, but had no core
    batch_size: int
    routine: bool  # all ranks emit it, however short it is
    received_bytes: int  # in all-to-alls
    gpu_spent_ns: list[int]  # the GPU's time in each section, before the first of `marks`


class StepTimer:
    """Charges the training thread's time to one section at a time, and passes steps to ``emit``.

    ``RankTelemetry`` owns it, and has to create it in the training thread.  It reports the phases
    and the steps' ends, and the hooks report the waits.

    The host may run ahead of a GPU and wait for it anywhere.  So on a GPU the sections are timed
    by marks in the steps' stream, and a step is emitted once the GPU has passed them.

    Of a step that is not ``timed``, only the duration is taken.  ``on_duration`` gets the duration
    of every step, and the ``overhead_s`` that :meth:`end_step` was given.

    Args:
        role: is equal on the ranks whose step times can be compared.
        emit: gets the fields of ``StepTimes`` from ``step`` to ``received_bytes``.
    """

    def __init__(
        self,
        role: int,
        emit: Callable[[list[float]], None],
        world_size: int = 1,
        progress: GpuProgress | None = None,
    ) -> None:
        self.role = role
        self._emit = emit
        self.load = AllToAllLoad()
        self.timed = True
        self.on_duration: Callable[[float, float], None] = lambda step_s, overhead_s: None
        self.progress = progress or GpuProgress(TelemetryPage(-1))
        self._record_every_ns = max(_RECORD_EVERY_NS, telemetry_interval_s(world_size) * 1e9)
        self._typical_ns = float(self._record_every_ns)  # a moving average of the timed steps
        self._steps = 0  # the timed steps so far

        # The current step.
        self._phase = Phase.UNTRACKED
        self._base_section = _OTHER  # the section that applies outside waits
        self._section = _OTHER  # the section that is being charged
        self._since_ns = monotonic_ns()  # when that began
        self._between_steps = False  # a step has ended, and the next one does not have its batch
        self._wait_depth = 0  # waits can be nested
        self._spent_ns = [0, 0, 0, 0]  # this and the next two are as in `_EndedStep`
        self._marks: list[tuple[Mark, int]] = []
        self._gpu_spent_ns = [0, 0, 0, 0]

        # The earlier steps.
        self._unemitted: deque[_EndedStep] = deque(maxlen=_UNEMITTED_STEPS_MAX)
        self._ended_ns = 0  # when the host ended the newest step
        self._end_mark: Mark | None = None  # where the GPU ends it
        # For each step that the GPU may not have ended: its first and last mark, and `overhead_s`.
        self._durations: deque[tuple[Mark, Mark, float]] = deque(maxlen=_UNEMITTED_STEPS_MAX)

        # This file's second number is the time for which the thread has waited for a CPU core.
        self._schedstat = -1
        with contextlib.suppress(OSError):  # a kernel without scheduler statistics
            self._schedstat = os.open("/proc/thread-self/schedstat", os.O_RDONLY | os.O_CLOEXEC)
        self._cpu_wait_ns = 0  # that number, when it was last read

    def close(self) -> None:
        """Close the statistics file."""
        if self._schedstat >= 0:
            os.close(self._schedstat)
            self._schedstat = -1

    def set_phase(self, phase: Phase) -> None:
        """Note that the rank has entered ``phase``.

        An untimed step does not tell the phases of the training loop apart.
        """
        if self.timed:
            self._enter_phase(phase)
        elif phase not in LOOP_PHASES or self._phase not in LOOP_PHASES:
            if phase is not self._phase:
                self.progress.end_phase(self._phase)
            self._phase = phase
        if phase is Phase.FINISHED:
            with contextlib.suppress(RuntimeError):  # the loop may have ended with a CUDA error
                self._emit_passed()

    def _enter_phase(self, phase: Phase) -> None:
        """Switch to the section of ``phase``.  Time between two steps counts as data loading."""
        if phase in _IN_STEP:
            if self._base_section == _COMPUTE:  # the optimizer's begin and end change nothing
                return
            phase = Phase.STEP
            base = _COMPUTE
            self._between_steps = False
        else:
            base = _LOADING if self._between_steps and phase is Phase.BOUNDARY else _OTHER

        mark = None
        if phase is not self._phase:
            if phase is Phase.STEP:
                self.progress.begin_step()
            mark = self.progress.end_phase(self._phase)
            self._phase = phase
        if base != self._base_section:
            self._base_section = base
            self._switch_section(mark)

    @contextlib.contextmanager
    def snapshot_wait(self) -> Iterator[None]:
        """Charge the block to the rest, because it waits for a snapshot or makes the GPU do so."""
        base = self._base_section
        self._base_section = _OTHER
        self._switch_section()
        try:
            yield
        finally:
            self._base_section = base
            self._switch_section()

    def begin_wait(self, mark: Mark | None = None) -> None:
        """Begin a wait for other ranks.  A caller that has just recorded a ``mark`` passes it."""
        if not self.timed:
            return
        self._wait_depth += 1
        # This and `end_wait` run for every collective, so they save the call of `_switch_section`.
        if self._wait_depth == 1 and self._base_section != _OTHER:
            now_ns = monotonic_ns()
            self._spent_ns[self._section] += now_ns - self._since_ns
            self._since_ns = now_ns
            self._section = _WAITING
            if self.progress.stream is not None:
                self._mark_section(mark)

    def end_wait(self, mark: Mark | None = None) -> None:
        """End the wait that began last."""
        if not self.timed:
            return
        if self._wait_depth:
            self._wait_depth -= 1
        if not self._wait_depth and self._section == _WAITING:
            now_ns = monotonic_ns()
            self._spent_ns[_WAITING] += now_ns - self._since_ns
            self._since_ns = now_ns
            self._section = self._base_section
            if self.progress.stream is not None:
                self._mark_section(mark)

    def end_step(
        self, step: int, batch_size: int, routine: bool = False, overhead_s: float = 0.0
    ) -> None:
        """End a timed ``step``, and emit it as soon as the GPU has run it.

        Args:
            routine: the step is in every rank's sample, so it is emitted however short it is.
            overhead_s: what the hooks have cost in this step.
        """
        self._base_section = _LOADING
        self._between_steps = True
        self._wait_depth = 0
        self._switch_section()
        ended = _EndedStep(
            step=step,
            spent_ns=self._spent_ns,
            marks=self._marks,
            cpu_wait_ns=self._take_cpu_wait_ns(),
            batch_size=batch_size,
            routine=routine,
            received_bytes=self.load.take(),
            gpu_spent_ns=self._gpu_spent_ns,
        )

        # The step's last mark is also the next step's first.
        self._spent_ns = [0, 0, 0, 0]
        self._marks = self._marks[-1:]
        self._gpu_spent_ns = [0, 0, 0, 0]
        self._steps += 1
        self._take_duration(self._marks[0][0] if self._marks else None, overhead_s)
        if self._steps > _WARMUP_STEPS:
            self._unemitted.append(ended)
            self._emit_passed()

    def end_untimed_step(self) -> None:
        """End a step that is not timed: take only its duration."""
        on_gpu = self.progress.stream is not None
        self._take_duration(self.progress.end_phase(self._phase) if on_gpu else None, 0.0)
        if self._unemitted:
            self._emit_passed()

    def resume(self) -> None:
        """Time the next step.  Call it right after the end of an untimed step."""
        self.timed = True
        self._base_section = _LOADING
        self._section = _LOADING
        self._between_steps = True
        self._wait_depth = 0
        self._since_ns = monotonic_ns()
        self._marks = [(self._end_mark, _LOADING)] if self._end_mark is not None else []
        if self._phase in LOOP_PHASES:
            self._phase = Phase.BOUNDARY
        self._take_cpu_wait_ns()  # drops the untimed steps' share

    def _take_duration(self, end: Mark | None, overhead_s: float) -> None:
        """Pass the time since the previous step's end to ``on_duration``.

        On a GPU, the host's clock says little, because the host may run ahead.  The duration is
        then taken up to the mark ``end``, in a later call if the GPU has not passed that yet.
        """
        begin = self._end_mark
        self._end_mark = end
        began_ns = self._ended_ns
        self._ended_ns = monotonic_ns()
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

    def _emit_passed(self) -> None:
        """Emit the ended steps whose marks the GPU has passed, oldest first."""
        while self._unemitted and all(map(_has_passed, self._unemitted[0].marks)):
            ended = self._unemitted.popleft()
            marks = ended.marks
            spent_ns = ended.spent_ns
            total_ns = sum(spent_ns)
            if marks:
                spent_ns = ended.gpu_spent_ns
                total_ns = sum(spent_ns) + _gpu_ns(marks[0][0], marks[-1][0])

            # Thin short steps out by a power of two.  Ranks that choose different powers then still
            # have steps in common.
            self._typical_ns += (total_ns - self._typical_ns) / 8
            stands_for = 1 << int(self._record_every_ns / max(self._typical_ns, 1.0)).bit_length()
            if ended.routine:
                stands_for = 1
            if ended.step % stands_for:
                continue

            _add_sections(spent_ns, marks)
            seconds = [ns / 1e9 for ns in (*spent_ns, ended.cpu_wait_ns)]
            self._emit(
                [
                    ended.step,
                    self.role,
                    *seconds,
                    ended.batch_size,
                    stands_for,
                    ended.received_bytes,
                ]
            )

    def _switch_section(self, mark: Mark | None = None) -> None:
        """Charge the time so far to the current section, and begin the one that applies now."""
        now_ns = monotonic_ns()
        before = self._section
        self._spent_ns[before] += now_ns - self._since_ns
        self._since_ns = now_ns
        is_waiting = self._wait_depth and self._base_section != _OTHER
        self._section = _WAITING if is_waiting else self._base_section
        if self._section != before and self.progress.stream is not None:
            self._mark_section(mark)

    def _mark_section(self, mark: Mark | None) -> None:
        """Note that the GPU begins the current section at ``mark``, or else at a new mark."""
        mark = mark or self.progress.mark()
        if mark is not None:
            self._marks.append((mark, self._section))
            if not len(self._marks) % _MARKS_KEPT:
                self._release_marks()

    def _release_marks(self) -> None:
        """Add up and drop the marks that the GPU has passed, to bound their number.

        A step may last for hours, as when a script generates after its last update.
        """
        passed = list(takewhile(_has_passed, self._marks))
        _add_sections(self._gpu_spent_ns, passed)
        del self._marks[: max(0, len(passed) - 1)]

    def _take_cpu_wait_ns(self) -> int:
        """Return how long the training thread has waited for a CPU core since the last call."""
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
    """Add the GPU's time between each two ``marks`` to the section that the first one begins."""
    for (begin, section), (end, _) in pairwise(marks):
        spent_ns[section] += _gpu_ns(begin, end)


def _gpu_ns(begin: Mark, end: Mark) -> int:
    milliseconds: float = begin.event.elapsed_time(end.event)
    return max(0, round(milliseconds * 1e6))

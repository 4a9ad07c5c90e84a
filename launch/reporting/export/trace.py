"""``ftrain report --trace``: Chrome's JSON trace event format, which Perfetto opens.

A job is a process, and each rank a thread.  Slices on one thread must nest, so recoveries, which
overlap the first step, have a thread of their own.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from ftrain.launch.common.run_files.events import TextEvent
from ftrain.launch.reporting.export.output import replacing
from ftrain.launch.reporting.history import JobHistory, RunHistory
from ftrain.launch.reporting.steps import generation_of, read_chunks, step_of
from ftrain.launch.reporting.timeline import job_spans, marks

STEP_SLICES_MAX = 200_000
_EDGE_STEPS = 50  # beyond that limit: the steps kept at each end of a generation

TraceEvent = dict[str, Any]


class _Thread:
    """Makes the events of one thread."""

    def __init__(self, pid: int, tid: int, origin_s: float) -> None:
        self._ids, self._origin_s = {"pid": pid, "tid": tid}, origin_s
        self._free_us = 0

    def name(self, of: str, name: str) -> TraceEvent:
        return {"ph": "M", "name": f"{of}_name", "args": {"name": name}, **self._ids}

    def slice(self, name: str, begin_s: float, end_s: float, **args: Any) -> TraceEvent:
        begin = max(self._us(begin_s), self._free_us)  # the wall clock jitters and can step back
        self._free_us = max(begin, self._us(end_s))
        times = {"ts": begin, "dur": self._free_us - begin}
        return {"ph": "X", "name": name, **times, "args": args, **self._ids}

    def instant(self, name: str, at_s: float, **args: Any) -> TraceEvent:
        return {"ph": "i", "s": "t", "name": name, "ts": self._us(at_s), "args": args, **self._ids}

    def _us(self, wall_s: float) -> int:
        return max(0, round((wall_s - self._origin_s) * 1e6))


def write(run: RunHistory, path: Path) -> None:
    """Write the trace.  Time 0 is the start of the run."""
    with replacing(path) as file:
        file.write(b'{"traceEvents":[')
        for index, event in enumerate(_events(run)):
            file.write((b",\n" if index else b"\n") + msgspec.json.encode(event))
        file.write(b"\n]}\n")


def _events(run: RunHistory) -> Iterator[TraceEvent]:
    origin_s, pid = run.began_s, 1
    if run.fleet_events:
        fleet = _Thread(pid, pid, origin_s)
        yield fleet.name("process", "fleet")
        for event in run.fleet_events:
            if isinstance(event, TextEvent):
                yield fleet.instant(event.text, event.wall_s)
        pid += 1
    complete = sum(len(job.steps.keys) * len(job.steps.logs) for job in run.jobs) <= STEP_SLICES_MAX
    for job in run.jobs:
        # Thread ids are unique across processes, as a kernel's are.
        main, phases, *others = (_Thread(pid, pid + i, origin_s) for i in range(len(job.ranks) + 2))
        pid += len(others) + 2
        ranks = dict(zip(job.ranks, others, strict=True))
        yield main.name("process", job.name or job.record.run_id)
        yield main.name("thread", "job")
        yield phases.name("thread", "recovery phases")
        for span in job_spans(job):
            yield main.slice(span.kind, span.begin_s, span.end_s, text=span.text)
        for incident in job.incidents:
            at_s = incident.detected_s
            for phase, seconds in incident.phase_durations_s.items():
                yield phases.slice(phase, at_s, at_s + seconds, reason=incident.reason)
                at_s += seconds
        for mark in marks(job):
            thread = main if mark.rank is None else ranks[mark.rank]
            yield thread.instant(mark.kind, mark.begin_s, text=mark.text)
        for rank, thread in ranks.items():
            yield thread.name("thread", f"rank {rank}")
            if rank in job.steps.logs:
                yield from _steps(job, rank, thread, complete)


def _steps(job: JobHistory, rank: int, thread: _Thread, complete: bool) -> Iterator[TraceEvent]:
    """A slice per step; unless ``complete``, the middle of each generation is one slice."""
    middles = {
        stint.generation: range(stint.first_step + _EDGE_STEPS, stint.last_step + 1 - _EDGE_STEPS)
        for stint in job.steps.stints
        if stint.rank == rank and not complete
    }
    middle_s = 0.0
    for chunk in read_chunks(job.steps.logs[rank]):
        keys = chunk.keys
        columns: list[np.ndarray[Any, Any]] = [generation_of(keys), step_of(keys)]
        columns += [job.steps.is_superseded(keys), chunk.end_s - chunk.step_s, chunk.end_s]
        rows = zip(*(column.tolist() for column in columns), strict=True)
        for generation, step, superseded, begin_s, end_s in rows:
            middle = middles.get(generation, range(0))
            if step not in middle:
                name = "step (rolled back)" if superseded else "step"
                yield thread.slice(name, begin_s, end_s, step=step, generation=generation)
                continue
            if step == middle[0]:
                middle_s = begin_s
            if step == middle[-1]:
                yield thread.slice("steps", middle_s, end_s, first=middle[0], last=step)

"""What a job and each of its ranks did over time, for the page and the trace."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from ftrain.launch.common.output.host_names import node_text
from ftrain.launch.common.run_files.events import CopiedEvent, LaunchEvent, PublishedEvent
from ftrain.launch.reporting.history import JobHistory, Verdict
from ftrain.launch.reporting.injected import fault_text


@dataclass(frozen=True, slots=True)
class Span:
    """An interval in Unix time; a point in time if both ends are equal."""

    kind: str
    rank: int | None  # None: the job as a whole
    begin_s: float
    end_s: float
    text: str


def job_spans(job: JobHistory) -> Iterator[Span]:
    """Startup, training and recovery in each launch.  The spans do not overlap."""
    for number, launch in enumerate(job.launches, start=1):
        name, at_s = f"launch {number}", launch.began_s
        running_s = launch.running_s or launch.ended_s
        for incident in [*(one for one in job.incidents if one.launch == number), None]:
            until_s = max(at_s, incident.detected_s if incident else launch.ended_s)
            if at_s < running_s:
                yield Span("start", None, at_s, min(running_s, until_s), name)
            at_s = max(at_s, running_s)
            failed_s = max(at_s, until_s - (incident.detection_s or 0 if incident else 0))
            if at_s < failed_s:
                yield Span("training", None, at_s, failed_s, name)
            if incident and failed_s < until_s:
                yield Span("detection", None, failed_s, until_s, incident.cause)
            if incident:
                at_s = max(until_s, incident.detected_s + incident.restart_s)
                yield Span("restart", None, until_s, at_s, incident.cause)


def rank_spans(job: JobHistory) -> Iterator[Span]:
    """The steps that each rank kept and lost, and its wait until a failure was detected."""
    rolled_back = job.steps.rolled_back()
    ended_by = {incident.generation: incident for incident in job.incidents}
    for stint in job.steps.stints:
        rank, first, last = stint.rank, stint.first_step, stint.last_step
        lost, lost_s = rolled_back.get(stint.generation, (last + 1, stint.end_s))
        lost = min(max(lost, first), last + 1)
        lost_s = min(max(lost_s, stint.begin_s), stint.end_s) if lost <= last else stint.end_s
        if lost > first:
            yield Span("training", rank, stint.begin_s, lost_s, f"steps {first} to {lost - 1}")
        if lost <= last:
            yield Span("rolled back", rank, lost_s, stint.end_s, f"steps {lost} to {last}")
        incident = ended_by.get(stint.generation)
        if incident and incident.detected_s > stint.end_s:
            yield Span("detection", rank, stint.end_s, incident.detected_s, f"step {last + 1}")


def slow_spans(job: JobHistory) -> Iterator[Span]:
    """The time for which each slow verdict held; a slow link's is on the job as a whole."""
    for verdict in job.verdicts:
        if verdict.is_slow:
            ended_s = verdict.ended_s or job.launches[verdict.launch - 1].ended_s
            for rank in _rows(verdict):
                yield Span("straggler", rank, verdict.detected_s, ended_s, verdict.text)


def _rows(verdict: Verdict) -> Sequence[int | None]:
    return (None,) if verdict.links or not verdict.ranks else verdict.ranks


def marks(job: JobHistory) -> Iterator[Span]:
    """Failures, injected faults, verdicts, quarantines, saves, uploads, coordinator restarts."""
    for fault in (one for one in job.injected.faults if one.wall_s):
        yield Span("injected fault", None, fault.wall_s, fault.wall_s, fault_text(fault))
    for incident in job.incidents:
        for rank in incident.ranks or (None,):
            yield Span("failure", rank, incident.detected_s, incident.detected_s, incident.cause)
    for verdict in job.verdicts:
        for rank in _rows(verdict):
            yield Span("verdict", rank, verdict.detected_s, verdict.detected_s, verdict.text)
    for stay in job.quarantines:
        text = f"{node_text(stay.node, stay.host)}: {stay.cause}"
        yield Span("quarantine", None, stay.began_s, stay.began_s, text)
    launches = set()
    for event in job.events:
        at_s = event.wall_s
        match event:
            case PublishedEvent():
                yield Span("checkpoint", None, at_s, at_s, f"step {event.version.step}")
            case CopiedEvent():
                yield Span("upload", None, at_s, at_s, f"step {event.step}")
            case LaunchEvent() if event.launch in launches:
                yield Span("coordinator restart", None, at_s, at_s, f"pid {event.pid}")
            case LaunchEvent():
                launches.add(event.launch)

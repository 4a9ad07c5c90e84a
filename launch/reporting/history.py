"""Everything that the logs of a run say, in the form that all report formats share.

docs/reference/reports.md documents the fields of the dataclasses here, which are exported.
"""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from ftrain.launch.common.output.formatting import end_text
from ftrain.launch.common.run_files.events import (
    EVENTS_FILE,
    CopiedEvent,
    Event,
    FormationEvent,
    IncidentEvent,
    PhaseEvent,
    ProbeEvent,
    PublishedEvent,
    event_fields,
    read_log,
)
from ftrain.launch.common.run_files.run_directory import group_directories, read_run_record
from ftrain.launch.reporting.diagnosis import SLOW_SYNDROMES, Finding, Link
from ftrain.launch.reporting.hosts import JobHosts
from ftrain.launch.reporting.incidents import RECOVERY_PHASES, SOURCE_NAMES
from ftrain.launch.reporting.injected import InjectedFaults
from ftrain.launch.reporting.pauses import detected_at, pause_parts
from ftrain.launch.reporting.protection import read_samples
from ftrain.launch.reporting.steps import Floats, Ints, JobSteps, find_superseded
from ftrain.launch.reporting.summary import LaunchSummary, RunSummary
from ftrain.launch.reporting.trainers import trainers_of
from ftrain.launch.reporting.watched.findings import watch_findings
from ftrain.recovery.protocol.membership.roster import is_consequence


@dataclass(frozen=True, slots=True)
class Launch:
    """One ``ftrain launch``.  Points in time are Unix times."""

    began_s: float
    running_s: float | None  # every rank had completed a step
    ended_s: float  # if it was killed, its last record; if it is running, now
    exit_code: int | None
    coordinator_restarts: int
    time_s: dict[str, float]  # by use; adds up to ended_s - began_s
    command: str | None = None  # the script and its arguments
    end_reason: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Incident:
    """A failure and the recovery from it.  None means unknown."""

    number: int = 0  # from 1 within the job
    launch: int  # from 1
    generation: int | None = None  # that the failure ended
    step: int | None = None
    detected_s: float
    cause: str
    text: str
    ranks: tuple[int, ...] = ()
    recovered: bool = False
    detection_s: float | None = None
    restart_s: float
    phase_durations_s: dict[str, float] = field(default_factory=dict)
    source: str | None = None
    reason: str | None = None
    steps_recomputed: int | None = None
    samples_lost: int | None = None
    check: str | None = None
    check_reason: str | None = None
    tracebacks: tuple[str, ...] = ()
    pause_durations_s: dict[str, float] = field(default_factory=dict)  # detection, and the restart
    injected: tuple[str, ...] = ()  # the faults behind it

    @property
    def pause_s(self) -> float:
        """Seconds from the last step before the failure to the end of the first one after it."""
        return (self.detection_s or 0.0) + self.restart_s


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """What diagnosis concluded about a rank or link."""

    number: int  # from 1 within the job
    launch: int
    generation: int
    step: int
    detected_s: float
    ended_s: float | None  # of a slow verdict; None while it holds
    syndrome: str
    location: str
    culprit: str
    ranks: tuple[int, ...]
    nodes: tuple[int, ...]
    links: tuple[Link, ...]
    action: str
    text: str
    lost_s: float | None  # of a slow verdict, or the pause that another one ended in
    evidence: dict[str, Any]
    stacks: dict[str, str]  # by rank
    injected: tuple[str, ...] = ()  # the faults behind it

    @property
    def is_slow(self) -> bool:
        """Whether it is of a slow rank or link, and so holds for a time."""
        return self.syndrome in SLOW_SYNDROMES


@dataclass(frozen=True, slots=True)
class LinkDelay:
    """One link in one probe."""

    wall_s: float
    sender: int
    receiver: int
    nbytes: int
    delay_s: float | None  # None: the link was cut


def link_delays(probe: ProbeEvent) -> list[LinkDelay]:
    """The measurements of a probe."""
    return [
        LinkDelay(probe.wall_s, sender, receiver, probe.nbytes, delay_s if delay_s >= 0 else None)
        for sender, receiver, delay_s in probe.delays
    ]


class JobHistory:
    """A job, or one replica group of a fleet."""

    def __init__(self, path: Path, group: int | None = None) -> None:
        self.path, self.group = path, group
        self.name = "" if group is None else f"group {group}"
        self.record = read_run_record(path)
        self.events = [event for event in read_log(path / EVENTS_FILE) if event.wall_s]
        self.summary = RunSummary.of(self.events)
        hosts = JobHosts(path, self.summary)
        hosts.add_ends()
        alive, now_s = hosts.alive, time.time()
        self.steps, self.trainers = JobSteps(path), trainers_of(path)
        fields = map(msgspec.structs.astuple, read_samples(path))
        self._samples: Floats = np.fromiter(fields, "4f8")  # a row per sample
        self._formations = {
            event.formation.epoch: event.formation
            for event in self.events
            if isinstance(event, FormationEvent)
        }
        self.watched = watch_findings(path, self.summary, self.events, live=alive)
        self.injected = InjectedFaults(path)
        self._phases = [event for event in self.events if isinstance(event, PhaseEvent)]
        launches = list(self.summary.launches.values())
        code = launches[-1].exit_code if launches else None
        self.state = "running" if alive else "no end recorded"
        if code is not None:
            self.state = end_text(code, signalled=launches[-1].signalled)
        self.launches = [
            self._launch(launch, following.account.began_s, live=False)
            if following
            else self._launch(launch, now_s if alive else np.inf, live=alive)
            for launch, following in zip(launches, [*launches[1:], None], strict=False)
        ]
        incidents = enumerate(self._incidents(launches), start=1)
        self.incidents = [replace(incident, number=number) for number, incident in incidents]
        found = [launch.account.diagnosis for launch in launches]
        findings = [(n, one) for n, each in enumerate(found, start=1) for one in each.findings]
        self.verdicts = [self._verdict(n, *pair) for n, pair in enumerate(findings, start=1)]
        self.quarantines = [stay for each in found for stay in each.quarantines]
        self.probes = [event for event in self.events if isinstance(event, ProbeEvent)]
        self.suspects = {rank for incident in self.incidents for rank in incident.ranks}
        self.suspects |= {rank for verdict in self.verdicts for rank in verdict.ranks}
        self.ranks = sorted({*self.steps.logs, *self.suspects})

    def protection_lag(self) -> dict[str, tuple[Floats, Ints]]:
        """Map each recovery level to times, and the steps that a restore at each would repeat."""
        wall_s, step, memory, parity = self._samples.T
        lag = {
            level: (wall_s[known], np.maximum(0, step - newest)[known].astype(np.int64))
            for level, newest in (("memory", memory), ("parity", parity))
            if (known := newest >= 0).any()
        }
        saved: dict[str, list[tuple[float, int]]] = {"disk": [], "object store": []}
        for event in self.events:
            match event:
                case PublishedEvent():
                    saved["disk"].append((event.wall_s, event.version.step))
                case FormationEvent() if not event.formation.restore.in_memory:
                    version = event.formation.restore.version
                    saved["disk"].append((event.wall_s, version.step if version else 0))
                case CopiedEvent():
                    saved["object store"].append((event.wall_s, event.step))
        watched = np.zeros(len(self.steps.end_s), bool)  # the log lacks those steps' checkpoints
        for launch in self.summary.launches.values():
            watched[self.steps.end_s >= launch.account.began_s] = launch.account.watched
        for level, copies in saved.items():
            times, steps = np.array(sorted(copies)).reshape(-1, 2).T
            newest_copy = np.searchsorted(times, self.steps.end_s, side="right") - 1
            if (known := (newest_copy >= 0) & ~watched).any():
                behind = self.steps.step[known] + 1 - steps[newest_copy[known]].astype(np.int64)
                lag[level] = self.steps.end_s[known], np.maximum(0, behind)
        return lag

    def _launch(self, launch: LaunchSummary, until_s: float, *, live: bool) -> Launch:
        account, ended_s = launch.account, launch.ended_s or launch.last_event_s
        began_s = account.began_s
        own = (self.steps.end_s >= began_s) & (self.steps.end_s < until_s)
        if launch.exit_code is None:
            signs = np.concatenate([self.steps.end_s[own], self._samples[:, 0]])
            ended_s = until_s if live else float(signs[signs < until_s].max(initial=ended_s))
        ended_s = max(began_s, ended_s)
        if own.any():
            account.step_s = float(np.median(self.steps.step_s[own]))
        split = launch.time_split(ended_s)
        # A launch cannot know which of its steps a later launch will repeat.
        unsaved = self.steps.superseded[own] & ~find_superseded(self.steps.step[own])
        unsaved_s = float(self.steps.step_s[own][unsaved].sum())
        if protection_s := split.lost_s["protection"]:  # step times include it
            unsaved_s *= split.goodput_s / (split.goodput_s + protection_s)
        unsaved_s = min(split.goodput_s, unsaved_s)
        time_s = {"training": split.goodput_s - unsaved_s, **split.lost_s, "unsaved": unsaved_s}
        if self.watched and account.watched:
            running_s = account.running_s or ended_s
            hangs_s = (min(b, ended_s) - max(a, running_s) for a, b in self.watched.hangs)
            # A hang that a failure has ended is also the time until that was detected.
            left_s = time_s["training"] + time_s.pop("detection")
            time_s["hangs"] = min(left_s, sum((one for one in hangs_s if one > 0), 0.0))
            time_s["training"] = left_s - time_s["hangs"]
        return Launch(
            began_s,
            account.running_s or None,
            ended_s,
            launch.exit_code,
            max(0, launch.coordinators - 1),
            time_s,
            launch.command or None,
            launch.end_reason,
        )

    def _verdict(self, number: int, launch: int, finding: Finding) -> Verdict:
        event, ended_s = finding.event, finding.ended_s
        live = self.state == "running" and launch == len(self.launches)
        if finding.is_slow and not live:  # the launch may have been killed
            ended_s = ended_s or self.launches[launch - 1].ended_s
        ended = (one for one in self.incidents if one.generation == event.epoch)
        pause_s = next((one.pause_s for one in ended if event.action != "report"), None)
        return Verdict(
            number=number,
            launch=launch,
            generation=event.epoch,
            step=event.step,
            detected_s=event.wall_s,
            ended_s=ended_s,
            syndrome=event.syndrome,
            location=event.location,
            culprit=finding.culprit,
            ranks=event.ranks,
            nodes=event.nodes,
            links=event.links,
            action=event.action,
            text=event.text,
            lost_s=finding.lost_s if finding.is_slow else pause_s,
            evidence=event.evidence,
            stacks=event.stacks,
            injected=self.injected.of_verdict(event),
        )

    def _incidents(self, launches: list[LaunchSummary]) -> Iterator[Incident]:
        for number, launch in enumerate(launches, start=1):
            for event in launch.incidents:
                yield self._recovered(number, event)
            if last := launch.unrecovered:
                since_s, took_s, text = last.wall_s - last.restart_s, last.restart_s, last.text
            elif since_s := launch.restarting_since_s:  # running, or killed during the recovery
                took_s = self.launches[number - 1].ended_s - since_s
                text = next(one.text for one in self._phases if one.wall_s == since_s)
            else:
                continue
            yield Incident(
                launch=number,
                detected_s=since_s,
                restart_s=took_s,
                cause=text,
                text=text,
                pause_durations_s={"restart": took_s},
            )

    def _recovered(self, launch: int, event: IncidentEvent) -> Incident:
        ranks = {failure.rank for failure in event.failures if not is_consequence(failure)}
        formation = self._formations.get(event.epoch)
        for place in formation.places if formation else ():
            if place.node in dict(event.nodes):
                ranks.update(range(place.first_rank, place.first_rank + place.local_world))
        durations, done_s = {}, 0.0
        for phase in RECOVERY_PHASES:
            if phase in event.phases_s:
                durations[phase] = max(0.0, event.phases_s[phase] - done_s)
                done_s += durations[phase]
        plan, known = event.restore, event.progress_known
        level = SOURCE_NAMES.get(plan.level, plan.level) if plan else None
        level = "script" if event.own_checkpoint_step else level
        counted = event.samples_lost or event.same_data or not event.check
        return Incident(
            launch=launch,
            generation=event.epoch,
            step=event.step,
            detected_s=detected_at(event),
            cause=event.cause,
            text=event.text,
            ranks=tuple(sorted(ranks)),
            recovered=True,
            detection_s=event.detection_s or None,
            restart_s=event.restart_s,
            phase_durations_s=durations,
            source=("fleet" if event.healed_step else level) if known else "script",
            reason=plan.reason if plan and known else None,
            steps_recomputed=event.steps_recomputed if event.steps_known else None,
            samples_lost=event.samples_lost if known and counted else None,
            check=event.check or None,
            check_reason=event.check_reason or None,
            tracebacks=tuple({one.traceback: None for one in event.failures if one.traceback}),
            pause_durations_s=pause_parts(event, self._phases),
            injected=self.injected.of_incident(event, formation),
        )


class RunHistory:
    """A job or a fleet.  Raises :class:`RunDirectoryError` when the directory holds neither."""

    def __init__(self, path: Path) -> None:
        numbers = {group: group.name.removeprefix("group-") for group in group_directories(path)}
        groups = [JobHistory(group, int(n)) for group, n in numbers.items() if n.isdecimal()]
        self.jobs = groups or [JobHistory(path)]
        self.name = path.resolve().name if groups else self.jobs[0].record.run_id
        generated = re.fullmatch(r".*-[0-9a-f]{8}", self.name)
        self.title = path.resolve().name if generated else self.name
        first = self.jobs[0]
        newest = first.launches[-1].command if first.launches else None
        self.command = newest or Path(first.record.script).name
        logs = path.glob(f"fleet*/{EVENTS_FILE}")
        events = (event for log in logs for event in read_log(log) if event.wall_s)
        self.fleet_events: list[Event] = sorted(events, key=lambda event: event.wall_s)
        times = [event.wall_s for event in self.fleet_events]
        for job in self.jobs:
            times += [at_s for one in job.launches for at_s in (one.began_s, one.ended_s)]
            times += [at_s for one in job.steps.stints for at_s in (one.begin_s, one.end_s)]
        self.began_s = min(times, default=time.time())
        self.ended_s = max(times, default=self.began_s)

    def as_json(self) -> dict[str, Any]:
        """What ``ftrain report --json`` prints."""
        return {
            "schema": 1,
            "name": self.name,
            "goodput": goodput(self.jobs),
            "jobs": [
                {
                    "group": job.group,
                    "run_id": job.record.run_id,
                    "script": job.record.script,
                    "world_size": job.summary.world_size or job.record.world_size,
                    "state": job.state,
                    "steps": job.steps.completed,
                    "goodput": goodput([job]),
                    "truncated": bool(job.summary.dropped_events) or job.steps.truncated,
                    "launches": msgspec.to_builtins(job.launches),
                    "incidents": msgspec.to_builtins(job.incidents),
                    "verdicts": msgspec.to_builtins(job.verdicts),
                    "quarantines": msgspec.to_builtins(job.quarantines),
                    "trainers": msgspec.to_builtins(job.trainers),
                    "links": msgspec.to_builtins(link_delays(job.probes[-1]) if job.probes else []),
                    **({"watched": msgspec.to_builtins(job.watched)} if job.watched else {}),
                }
                for job in self.jobs
            ],
            "fleet_events": list(map(event_fields, self.fleet_events)),
        }


def time_spent(jobs: Iterable[JobHistory]) -> dict[str, float]:
    """Seconds by use, summed over all launches."""
    total: Counter[str] = Counter()
    for job in jobs:
        for launch in job.launches:
            total.update(launch.time_s)
    return dict(total)


def goodput(jobs: list[JobHistory]) -> float | None:
    """The share of time spent on steps that were kept; None without step records."""
    spent = time_spent(jobs)
    if not sum(spent.values()) or not any(job.steps.completed for job in jobs):
        return None
    return spent["training"] / sum(spent.values())

"""The summary of a run, folded from its events one at a time.

``ftrain report``, ``ftrain status`` and the coordinator's messages all use it.  The log drops old
events, so a summary may be incomplete: no decision may depend on it.  What the coordinator needs of
the events to decide is stored with its state (``launch/coordinator/observations.py``).
"""

from __future__ import annotations

import os
import shlex
import threading
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

import msgspec

from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.comms.files.background import FileQueue
from ftrain.comms.monitoring.events import EventLog
from ftrain.comms.protocol.messages import Formation, VersionId
from ftrain.launch.common.output.formatting import age_text, checks_text, count_text, size_text
from ftrain.launch.common.output.step_numbers import StepNumbers
from ftrain.launch.common.run_files.events import (
    CannotRestartEvent,
    ChoiceEvent,
    CopiedEvent,
    CopyFailedEvent,
    DatasetEvent,
    DroppedEvent,
    EndEvent,
    Event,
    FailedStartEvent,
    FormationEvent,
    IncidentEvent,
    IntervalEvent,
    LapseEvent,
    LaunchEvent,
    MemoryData,
    MemoryEvent,
    NodesEvent,
    OverheadEvent,
    ParityCoverageEvent,
    ParityEvent,
    PhaseEvent,
    ProblemEvent,
    PublishedEvent,
    ResizeEvent,
    ResumeEvent,
    RunningEvent,
    ScheduleEvent,
    SparesEvent,
    SummaryEvent,
    UnrecoveredEvent,
    WithdrawnEvent,
    WrittenEvent,
    parse_event,
    read_log,
)
from ftrain.launch.reporting.diagnosis import DiagnosisSummary
from ftrain.recovery.protocol.lapses import Lapse

_RESTART_PHASES = ("stopping", "gathering", "forming", "starting")
# The goodput of a shorter launch mostly shows how long its start took.
_GOODPUT_SHOWN_S = 600.0


@dataclass(frozen=True, slots=True)
class TimeSplit:
    """The elapsed time of a launch as goodput and losses; see docs/reference/metrics.md."""

    elapsed_s: float
    goodput_s: float
    lost_s: dict[str, float]  # by cause


@dataclass(slots=True)
class Account:
    """Where the time of one launch went.  ``step`` and ``step_s`` come from live node reports."""

    began_s: float  # wall clock
    running_s: float = 0.0  # when every rank first had done a step; 0: not yet
    first_step: int = 0  # boundary that the launch began with
    step: int = 0  # boundary reached
    first_epoch: int = 0  # of its first generation
    inherits_incident: bool = False  # it has replaced node 0, so that generation was a restart
    found_step: int = 0  # the lowest boundary that a generation was to restore
    step_offset: int | None = None  # `step` minus the newest trainer's; None before a restore
    complete: bool = False  # that trainer or Session has restored a state that has no step left
    step_s: float = 0.0  # median step time
    incidents: int = 0
    failed_starts: int = 0
    restart_s: float = 0.0  # sum over the incidents
    restart_before_s: float = 0.0  # ... that began before every rank first had done a step
    steps_recomputed: int = 0
    counted_step: int = -1  # optimizer steps of a script that runs no Session loop; else -1
    detection_s: float = 0.0
    recompute_s: float = 0.0  # of the incidents that recorded their step time
    steps_timed: int = 0  # recomputed in those incidents; the others take `step_s` each
    protection_s: dict[int, float] = field(default_factory=dict)  # by generation
    protection_share: float = 0.0  # of a median step; repeated steps are counted without it
    # (node, generation): bytes sent to and received from other replica groups
    fleet_bytes: dict[tuple[int, int], tuple[int, int]] = field(default_factory=dict)
    checks: Counter[str] = field(default_factory=Counter)  # incidents and resumes, by outcome
    diagnosis: DiagnosisSummary = field(default_factory=DiagnosisSummary)
    steps_known: bool = True  # False: a script has resumed by itself at an unknown step
    watched: bool = False  # ftrain only watches, so hangs are no incidents and goodput is unknown

    @classmethod
    def read(cls, path: str | os.PathLike[str], launch: str, now_s: float) -> Account:
        """The account so far of ``launch``, or a new one that begins now."""
        found = RunSummary.read(path).launches.get(launch)
        return cls(now_s) if found is None else found.account

    def ran(self, now_s: float, first_step: int) -> None:
        """Every rank has done its first step."""
        self.running_s, self.first_step = now_s, first_step
        self.restart_before_s = self.restart_s

    def formed(self, formation: Formation) -> None:
        """A generation is about to start."""
        version = formation.restore.version
        step = version.step if version is not None else 0
        self.first_epoch = self.first_epoch or formation.epoch
        self.found_step = min(step, self.found_step) if formation.restarts else step

    @property
    def only_restored(self) -> bool:
        """Whether the ranks have restored an earlier launch's state, and trained no step."""
        has_restored = self.step_offset is not None and self.counted_step <= 0
        return has_restored and 0 < self.found_step == self.step

    def count(
        self, restart_s: float, steps_recomputed: int, detection_s: float = 0.0, step_s: float = 0.0
    ) -> None:
        """One incident is over; ``step_s`` is the step time before it, 0 if unknown."""
        self.incidents += 1
        self.restart_s += restart_s
        self.steps_recomputed += steps_recomputed
        self.detection_s += detection_s
        if step_s:
            self.steps_timed += steps_recomputed
            further = max(0, steps_recomputed - 1)  # restart_s has the first
            self.recompute_s += further * step_s * (1 - self.protection_share)

    def protected(self, event: OverheadEvent) -> None:
        """Take a generation's total so far, which a new coordinator may repeat."""
        self.protection_s[event.epoch] = max(event.lost_s, self.protection_s.get(event.epoch, 0.0))
        self.protection_share = min(max(0.0, event.step_share), 1.0)

    def time_split(self, now_s: float, restarting_s: float = 0.0) -> TimeSplit:
        """The split at Unix time ``now_s``; ``restarting_s`` is the age of an open incident."""
        elapsed_s = left_s = max(now_s - self.began_s, 1e-9)
        restart_before_s = self.restart_before_s if self.running_s else self.restart_s
        step_s = self.step_s * (1 - self.protection_share)
        lost_s = {
            "start": (self.running_s or now_s) - self.began_s - restart_before_s,
            "restart": self.restart_s + restarting_s,
            "recompute": self.recompute_s
            + self.diagnosis.audit_s
            + (self.steps_recomputed - self.steps_timed) * step_s,
            "detection": self.detection_s,
            "stragglers": self.diagnosis.lost_s,
            "protection": sum(self.protection_s.values()),
        }
        for cause, seconds in lost_s.items():  # an estimate or a clock jump may overshoot
            lost_s[cause] = min(max(0.0, seconds), left_s)
            left_s -= lost_s[cause]
        return TimeSplit(elapsed_s, left_s, lost_s)

    def rows(
        self, now_s: float, restarts: int, numbers: StepNumbers | None = None
    ) -> dict[str, Any]:
        """The summary, one figure a row; ``restarts``: formations after the first."""
        split = self.time_split(now_s)
        elapsed_s, lost_s = split.elapsed_s, split.lost_s
        starts = max(restarts + 1, self.failed_starts)
        failed = f" ({self.failed_starts} of {starts} starts failed)" if self.failed_starts else ""
        restarts += self.inherits_incident
        if self.watched:
            return {
                **self._steps_rows(),
                "incidents": self.incidents,
                "restarts": f"{restarts}{failed}",
                "time": f"{elapsed_s:.1f} s",
                **self.diagnosis.rows(numbers),
            }
        if self.counted_step == 0 or not self.steps_known:
            return {
                **self._steps_rows(),
                "incidents": self.incidents,
                "restarts": f"{restarts}{failed}",
                "steps recomputed": "unknown" if restarts else 0,
                "time": f"{elapsed_s:.1f} s",
                **self.diagnosis.rows(numbers),
            }
        others = "".join(
            f", {cause} {lost_s[cause]:.2f}"
            for cause in ("detection", "stragglers", "protection")
            if lost_s[cause] >= 0.005
        )
        return {
            **self._steps_rows(),
            "incidents": self.incidents,
            "restarts": f"{restarts}{failed}",
            "steps recomputed": self.steps_recomputed,
            **self._checks_row(),
            "time": f"{elapsed_s:.1f} s",
            "goodput": f"{100 * split.goodput_s / elapsed_s:.1f} %",
            "time lost": (
                f"{sum(lost_s.values()):.2f} s: start {lost_s['start']:.2f}, restarts "
                f"{lost_s['restart']:.2f}, recomputing {lost_s['recompute']:.2f}{others}"
            ),
            **self.diagnosis.rows(numbers),
            **self._traffic_row(),
        }

    def brief(
        self, now_s: float, restarts: int, run_dir: str, numbers: StepNumbers | None = None
    ) -> str:
        """The summary for the terminal: one line, and one more for each kind of finding."""
        split = self.time_split(now_s)
        elapsed_s = split.elapsed_s
        took = f"{elapsed_s:.1f} s" if elapsed_s < 60 else age_text(elapsed_s)
        parts = [self._steps_text(took), self._incidents_text(restarts)]
        parts += [f"{name}: {text}" for name, text in self._checks_row().items()]
        has_goodput = self.counted_step != 0 and self.steps_known and not self.watched
        if elapsed_s >= _GOODPUT_SHOWN_S and has_goodput:
            parts.append(f"goodput {100 * split.goodput_s / elapsed_s:.1f} %")
        parts += [f"{name}: {text}" for name, text in self._traffic_row().items()]
        findings = [f"  {name}: {text}" for name, text in self.diagnosis.rows(numbers).items()]
        if self.incidents or findings or self.watched:
            findings.append(f"  details: ftrain report {shlex.quote(run_dir)}")
        return "\n".join([f"summary: {'; '.join(parts)}", *findings])

    def _steps_text(self, took: str) -> str:
        if self.counted_step == 0:
            return f"ran for {took}"
        if self.counted_step > 0:
            return f"{count_text(self.counted_step, 'optimizer step')} in {took}"
        done = max(0, self.step - self.first_step) if self.running_s else 0
        text = f"{count_text(done, 'step')} in {took}"
        own, whose = self._own_step(done)
        return text if done == own else f"{text}, up to step {own}{whose}"

    def _own_step(self, done: int) -> tuple[int, str]:
        """The newest run's or trainer's step, and whose it is if others have some of ``done``."""
        own = max(0, self.step - (self.step_offset or 0))
        return own, " of the last trainer" if done > own else ""

    def _incidents_text(self, restarts: int) -> str:
        restarts += self.inherits_incident
        parts = [count_text(self.incidents, "incident") if self.incidents else "no incidents"]
        if restarts:
            parts.append(count_text(restarts, "restart"))
        if self.failed_starts:
            parts.append(count_text(self.failed_starts, "failed start"))
        is_counted = self.counted_step != 0 and self.steps_known and not self.watched
        if self.incidents and self.running_s and is_counted:
            parts.append(f"{count_text(self.steps_recomputed, 'step')} recomputed")
        return ", ".join(parts)

    def _steps_rows(self) -> dict[str, str]:
        if (counted := self.counted_step) >= 0:
            return {"steps": f"{counted} (optimizer steps)" if counted else "unknown"}
        done = max(0, self.step - self.first_step) if self.running_s else 0
        own, whose = self._own_step(done)
        rows = {"steps": f"{own}{whose} ({done} in this launch)"}
        if self.step_offset:
            rows["stored step"] = f"{self.step}, as checkpoints are numbered"
        return rows

    def _checks_row(self) -> dict[str, str]:
        return (
            {"restart checks": checks_text(self.checks)}
            if self.checks and self.counted_step < 0
            else {}
        )

    def _traffic_row(self) -> dict[str, str]:
        sent, received = (sum(pair[n] for pair in self.fleet_bytes.values()) for n in (0, 1))
        text = f"{size_text(sent)} sent, {size_text(received)} received"
        return {"fleet traffic": text} if sent or received else {}


@dataclass(slots=True)
class LaunchSummary:
    """One ``ftrain launch``, across restarts of its coordinator."""

    account: Account
    last_event_s: float  # Unix time
    elapsed_s: float = 0.0  # up to the last event; a clock that steps back adds nothing
    command: str = ""  # the script and its arguments
    coordinators: int = 0  # processes, so restarts plus one
    incidents: list[IncidentEvent] = field(default_factory=list)
    resumes: list[ResumeEvent] = field(default_factory=list)
    choices: list[ChoiceEvent] = field(default_factory=list)  # one for each Session or trainer
    unrecovered: UnrecoveredEvent | None = None  # the incident that the launch ended in
    problems: list[ProblemEvent | SparesEvent] = field(default_factory=list)
    published_steps: list[int] = field(default_factory=list)
    sizes: list[ResizeEvent] = field(default_factory=list)  # of an elastic job
    parity_reported: bool = False
    parity_coverage: str = ""  # which node losses the newest layout survives
    schedule: ScheduleEvent | None = None  # the newest
    interval: IntervalEvent | None = None  # the newest; None: the configured one applies
    memory: dict[int, MemoryData] = field(default_factory=dict)  # the newest, by node
    rows: dict[str, Any] = field(default_factory=dict)  # the table of the report
    exit_code: int | None = None  # None: it is running, or was killed
    phase: str = ""  # of the coordinator
    restarting_since_s: float = 0.0  # Unix time at which the open incident began; 0: none is open
    ended_s: float = 0.0  # Unix time; 0: no end is recorded
    parity_s: float = 0.0  # that the newest round took
    lapses: dict[str, Lapse] = field(default_factory=dict)  # the open ones, by tier
    lapse_counts: Counter[str] = field(default_factory=Counter)  # by tier
    lost_nodes: tuple[int, ...] = ()  # now
    spares: SparesEvent | None = None  # the newest
    end_reason: str = ""
    signalled: bool = False  # a watched job was stopped
    resumes_script: bool = False  # it has --resume-from

    @property
    def hosts(self) -> dict[int, str]:
        """The newest host of each node."""
        return self.account.diagnosis.hosts

    @property
    def restart_obstacles(self) -> tuple[str, ...]:
        """Why a restore would be refused."""
        return tuple(one.text for one in self.problems if isinstance(one, CannotRestartEvent))

    def time_split(self, now_s: float | None = None) -> TimeSplit:
        """The split up to the end; without an end, up to ``now_s`` or else the last event."""
        until_s = self.ended_s or now_s or self.last_event_s
        return self.account.time_split(until_s, until_s - (self.restarting_since_s or until_s))

    def _count_incident(self, event: IncidentEvent) -> None:
        account, detection_s = self.account, event.detection_s
        if 0 < event.epoch < account.first_epoch:  # it began before this launch
            account.inherits_incident = True
            account.restart_before_s += event.restart_s
            detection_s = 0.0
        account.count(event.restart_s, event.steps_recomputed, detection_s, event.step_s)

    def add(self, event: Event) -> None:
        """Fold in the next event of this launch."""
        if event.wall_s:
            self.elapsed_s += max(0.0, event.wall_s - self.last_event_s)
            self.last_event_s = event.wall_s
        if isinstance(event, DatasetEvent) and any(p.text == event.text for p in self.problems):
            return  # every rank reports it
        if isinstance(event, ProblemEvent) or (isinstance(event, SparesEvent) and event.text):
            self.problems.append(event)
        self.account.diagnosis.add(event)
        match event:
            case LaunchEvent():
                self.coordinators += 1
                self.command = event.command
                self.account.watched = event.watch
            case RunningEvent() if not self.account.running_s:
                self.account.ran(event.wall_s, event.first_step)
            case PhaseEvent():
                self.phase = event.data.phase
                if self.phase in _RESTART_PHASES and self.account.running_s:
                    self.restarting_since_s = self.restarting_since_s or event.wall_s
                elif self.phase in ("running", "finished"):
                    self.restarting_since_s = 0.0
            case FailedStartEvent():
                self.account.failed_starts += 1
            case IncidentEvent():
                self.incidents.append(event)
                self._count_incident(event)
                self.account.steps_known &= event.steps_known
                if event.check:
                    self.account.checks[event.check] += 1
                if self.phase != "stopping":  # else it waited for its check until the next one
                    self.restarting_since_s = 0.0
            case ResumeEvent():
                self.resumes.append(event)
                if event.step:  # at step 0 there is no training to check
                    self.account.checks[event.check] += 1
            case UnrecoveredEvent() if self.unrecovered is None:  # a new coordinator may repeat it
                self.unrecovered = event
                self.account.count(event.restart_s, steps_recomputed=0)
                self.restarting_since_s = 0.0
            case ChoiceEvent():
                self.choices.append(event)
            case NodesEvent():
                self.lost_nodes = event.data.lost
            case SparesEvent():
                self.spares = event
            case SummaryEvent():
                self.rows, self.account.counted_step = event.data.rows, event.data.counted_step
            case EndEvent():
                self.exit_code = event.data.exit_code
                self.ended_s = self.ended_s or event.wall_s
                self.end_reason = event.text
                self.signalled = event.data.signalled
            case ResizeEvent():
                self.sizes.append(event)
            case _:
                self._add_protection(event)

    def _add_protection(self, event: Event) -> None:
        match event:
            case PublishedEvent():
                self.published_steps.append(event.version.step)
            case FormationEvent():
                self.resumes_script = event.formation.matched_ns > 0
                self.account.formed(event.formation)
            case ParityCoverageEvent():
                self.parity_reported = True
                self.parity_coverage = event.text
            case ParityEvent():
                self.parity_s = event.data.seconds
            case LapseEvent(data=lapse) if lapse.ended:
                self.lapses.pop(lapse.tier, None)
            case LapseEvent(data=lapse):
                self.lapse_counts[lapse.tier] += lapse.tier not in self.lapses
                self.lapses[lapse.tier] = lapse
            case ScheduleEvent():
                self.schedule = event
            case IntervalEvent():
                self.interval = event
            case OverheadEvent():
                self.account.protected(event)
            case MemoryEvent():
                self.memory[event.data.node] = event.data


@dataclass(slots=True)
class RunSummary:
    """All launches of a run, and its newest checkpoints."""

    launches: dict[str, LaunchSummary] = field(default_factory=dict)  # by id, oldest first
    latest: LaunchSummary | None = None
    dropped_events: int = 0
    written: WrittenEvent | None = None  # the newest event of each of these kinds
    published: PublishedEvent | None = None
    copied: CopiedEvent | None = None
    copies_failed: int = 0  # since the last successful upload
    withdrawn: set[VersionId] = field(default_factory=set)
    disk_step: int = -1  # that a restore without snapshots would go back to; -1: unknown
    saved_s: dict[int, float] = field(default_factory=dict)  # Unix time, by checkpointed step

    @classmethod
    def of(cls, events: Iterable[Event]) -> RunSummary:
        """The summary of ``events``, oldest first."""
        summary = cls()
        for event in events:
            summary.add(event)
        return summary

    @classmethod
    def read(cls, path: str | os.PathLike[str]) -> RunSummary:
        """The summary of an event log; empty if the file is missing."""
        return cls.of(read_log(path))

    @property
    def published_key(self) -> VersionKey | None:
        """(fence, step) of the checkpoint that was published last."""
        event = self.published
        return None if event is None else (event.fence, event.version.step)

    @property
    def world_size(self) -> int:
        """The ranks that an elastic job has, or had last; 0 for a job of a fixed size."""
        return self.latest.sizes[-1].data.world_size if self.latest and self.latest.sizes else 0

    def enter_launch(self, launch: str, wall_s: float) -> LaunchSummary:
        """Make ``launch`` the latest; if it is new, it begins at ``wall_s``."""
        if launch not in self.launches:
            self.launches[launch] = LaunchSummary(Account(wall_s), wall_s)
        self.latest = self.launches[launch]
        return self.latest

    def add(self, event: Event) -> None:
        """Fold in the next event."""
        if event.launch is not None:
            self.enter_launch(event.launch, event.wall_s)
        if self.latest is not None:
            self.latest.add(event)
        match event:
            case DroppedEvent():
                self.dropped_events = event.events  # includes earlier drops
            case WrittenEvent():
                self.written = event
            case PublishedEvent():
                self.published, self.disk_step = event, event.version.step
                self.saved_s[self.disk_step] = event.wall_s
            case FormationEvent() if not event.formation.restore.in_memory:
                version = event.formation.restore.version
                self.disk_step = version.step if version else 0
                if version is not None:  # the log may lack its event
                    self.saved_s.setdefault(version.step, event.wall_s)
            case CopiedEvent():
                self.copied, self.copies_failed = event, 0
            case CopyFailedEvent():
                self.copies_failed += 1
            case WithdrawnEvent():
                self.withdrawn.add(event.data)


class SummarizingLog(EventLog):
    """An event log whose :attr:`summary` includes every event written, even on a full disk."""

    def __init__(
        self, path: str | os.PathLike[str], bytes_max: int, queue: FileQueue | None = None
    ) -> None:
        super().__init__(path, bytes_max, queue=queue)
        self.summary = RunSummary.read(path)
        self.summary_lock = threading.Lock()  # hold it to iterate while other threads write

    def write(self, kind: str, **fields: object) -> None:
        """Append an event and fold it into the summary."""
        super().write(kind, **fields)
        stamp = {"kind": kind, "wall_s": time.time(), "monotonic_ns": time.monotonic_ns()}
        event = parse_event(msgspec.to_builtins(fields | stamp, enc_hook=str))
        with self.summary_lock:
            self.summary.add(event)

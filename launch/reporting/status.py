"""``ftrain status``: the state of a run, read without contacting its processes.

``hosts.py`` finds out what is alive.  A finished run is described by its summary and checkpoints.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Collection, Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

import msgspec

from ftrain.checkpoint.interval import Reason
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import FtrainError, UsageError
from ftrain.comms.files import strict_path
from ftrain.comms.protocol.messages import Mtbf, Repair
from ftrain.launch.common.checkpoints.checkpoint_location import versions_folder
from ftrain.launch.common.checkpoints.direct_uploads import read_in_bucket
from ftrain.launch.common.checkpoints.kept_runs import read_kept_runs
from ftrain.launch.common.output.formatting import (
    age_text,
    count_text,
    end_text,
    own_steps_text,
    table_text,
)
from ftrain.launch.common.output.host_names import node_text
from ftrain.launch.common.run_files.bad_hosts import BadHost, read_bad_hosts
from ftrain.launch.common.run_files.events import (
    EVENTS_FILE,
    FleetEvent,
    StepRecord,
    TextEvent,
    WaitData,
    read_log,
    read_records,
)
from ftrain.launch.common.run_files.run_directory import group_directories, read_run_record
from ftrain.launch.common.run_files.waits import read_waits, wait_text
from ftrain.launch.reporting.diagnosis import (
    DiagnosisSummary,
    Finding,
    Link,
    one_line,
    verdict_text,
)
from ftrain.launch.reporting.hosts import LOST, JobHosts, RunState, with_spares
from ftrain.launch.reporting.lapses import lapse_text
from ftrain.launch.reporting.local_nodes import NodeStatus, RankStatus
from ftrain.launch.reporting.risk import ProtectionStatus, Risk
from ftrain.launch.reporting.rounds import DilocoStatus, diloco_text, read_diloco
from ftrain.launch.reporting.schedule import schedule_of
from ftrain.launch.reporting.summary import LaunchSummary, RunSummary
from ftrain.launch.reporting.trainers import (
    TrainerStatus,
    records_of,
    step_numbers,
    step_text,
    trainer_at,
    trainer_lines,
    trainers_in,
)
from ftrain.recovery.protocol.lapses import FINAL, Lapse
from ftrain.runtime.extensions.experiment.new_runs import is_stopped_by_hand

_COLUMNS = ("node", "rank", "pid", "doing", "for", "step", "loss", "step time", "snapshot")
_VERDICTS_SHOWN = 3
_INCIDENTS_SHOWN = 3
_ONLY_WATCHED = "only watched (preset=watch): ftrain report says what ftrain would have done"


@dataclass(frozen=True, slots=True)
class PastStatus:
    """The final state of a run that is not running."""

    exit_code: int | None  # of the newest launch; None: none is recorded
    step: int  # steps completed
    durable_step: int  # -1 none
    damage: str  # why there is none, if there were some
    marked: tuple[str, ...] = ()  # newer checkpoints that are not resumed, and why
    recorded: bool = True  # False: another host's run directory has the steps and checkpoints
    own_checkpoints: bool = False  # the script has no Session, and only what it saves itself
    resumes_script: bool = False  # the launch had --resume-from
    new_run_stopped: bool = False  # it was begun with --new, and stopped by hand
    signalled: bool = False  # it was only watched, and a signal has stopped it


@dataclass(frozen=True, slots=True)
class SavedStatus:
    """The newest checkpoint on disk and in the object store."""

    durable_step: int = -1  # -1: none was published in what the log reaches back to
    durable_age_s: float = 0.0
    copied_step: int = -1  # in the object store
    copied_age_s: float = 0.0  # of that version: what its copy lags behind
    copies_failed: int = 0  # since the last one that went well

    @classmethod
    def of(cls, summary: RunSummary, now_s: float) -> SavedStatus:
        """The steps and ages at Unix time ``now_s``."""
        step, copied = summary.disk_step, summary.copied
        saved_s = summary.saved_s.get(step) if summary.published else None
        if copied and saved_s is not None and copied.step > step:  # the run was rolled back
            copied = None
        return cls(
            durable_step=-1 if saved_s is None else step,
            durable_age_s=0.0 if saved_s is None else max(0.0, now_s - saved_s),
            copied_step=copied.step if copied else -1,
            copied_age_s=max(0.0, now_s - copied.wall_s + copied.behind_s) if copied else 0.0,
            copies_failed=summary.copies_failed,
        )


@dataclass(frozen=True, slots=True)
class VerdictStatus:
    """A verdict without its evidence."""

    syndrome: str
    ranks: tuple[int, ...]
    links: tuple[Link, ...]
    age_s: float
    lost_s: float
    text: str

    @classmethod
    def of(cls, finding: Finding, now_s: float) -> VerdictStatus:
        """Summarize ``finding``, with its age at Unix time ``now_s``."""
        event = finding.event
        age_s = max(0.0, now_s - event.wall_s) if event.wall_s else 0.0
        text = verdict_text(finding)
        return cls(event.syndrome, event.ranks, event.links, age_s, finding.lost_s, text)


@dataclass(frozen=True, slots=True)
class DiagnosisStatus:
    """What diagnosis has found in the newest launch."""

    verdict_count: int = 0
    stragglers: tuple[VerdictStatus, ...] = ()  # the slow verdicts that still hold
    recent: tuple[VerdictStatus, ...] = ()  # the newest of the others
    quarantined: dict[int, str] = field(default_factory=dict)  # the cause, by node
    numerics: tuple[str, ...] = ()  # the newest decisions about failed steps
    samples_lost: int = 0
    hosts: dict[int, str] = field(default_factory=dict)  # of the quarantined nodes

    @classmethod
    def of(cls, found: DiagnosisSummary, now_s: float, *, running: bool) -> DiagnosisStatus:
        """The state at Unix time ``now_s``; a run that is over has no stragglers."""
        slow = found.stragglers if running else []
        others = [one for one in found.findings if not any(one is each for each in slow)]
        numerics: list[TextEvent] = [*found.decisions, *found.audit_findings]
        numerics.sort(key=lambda event: event.wall_s)
        return cls(
            len(found.findings),
            tuple(VerdictStatus.of(one, now_s) for one in slow),
            tuple(VerdictStatus.of(one, now_s) for one in others[-_VERDICTS_SHOWN:]),
            {stay.node: stay.cause for stay in found.quarantined},
            tuple(one_line(event.text) for event in numerics[-_VERDICTS_SHOWN:]),
            sum(found.skipped.values()),
            {stay.node: stay.host for stay in found.quarantined if stay.host},
        )

    def lines(self) -> list[str]:
        """The findings as lines for the terminal; empty if there are none."""
        earlier = self.verdict_count - len(self.stragglers) - len(self.recent)
        return [
            *([f"earlier verdicts: {earlier}; ftrain report lists them"] if earlier > 0 else []),
            *(f"verdict {age_text(one.age_s)} ago: {one.text}" for one in self.recent),
            *(f"straggler: {one.text}" for one in self.stragglers),
            *(
                f"quarantined: {node_text(n, self.hosts.get(n, ''))}: {one_line(why)}"
                for n, why in self.quarantined.items()
            ),
            *(f"numerics: {text}" for text in self.numerics),
            *([f"samples lost: {self.samples_lost}"] if self.samples_lost else []),
        ]


@dataclass(frozen=True, slots=True)
class IncidentsStatus:
    """The incidents of a run, as far as its event log reaches back."""

    count: int = 0  # in the newest launch, including one that it did not recover from
    earlier_count: int = 0  # in the launches before it
    recent: tuple[str, ...] = ()  # the lines of the newest launch's last recoveries

    @classmethod
    def of(cls, summary: RunSummary, newest: LaunchSummary | None) -> IncidentsStatus:
        """Count the incidents; ``newest`` is None if another host has the newest launch's log."""
        total = sum(launch.account.incidents for launch in summary.launches.values())
        if newest is None:
            return cls(earlier_count=total)
        count = newest.account.incidents
        recent = tuple(one_line(one.text) for one in newest.incidents[-_INCIDENTS_SHOWN:])
        return cls(count, total - count, recent)

    def lines(self) -> list[str]:
        """A count and the recent incidents; empty if the run had none."""
        parts = []
        if self.count:
            parts.append(f"{count_text(self.count, 'incident')} in the last launch")
        if self.earlier_count:
            parts.append(f"{count_text(self.earlier_count, 'incident')} in earlier launches")
        if self.count + self.earlier_count > len(self.recent):
            parts.append("ftrain report lists them")
        return ["; ".join(parts), *(f"  {text}" for text in self.recent)] if parts else []


@dataclass(frozen=True, slots=True)
class RunStatus:
    """Everything that ``ftrain status`` shows."""

    run_id: str
    script: str
    world_size: int
    running: bool
    nodes: tuple[NodeStatus, ...] = field(default=())
    past: PastStatus | None = None  # when it is not known to run
    saved: SavedStatus = field(default_factory=SavedStatus)  # while it runs
    diagnosis: DiagnosisStatus = field(default_factory=DiagnosisStatus)
    protection: ProtectionStatus = field(default_factory=ProtectionStatus)  # while it runs
    waits: tuple[WaitData, ...] = ()  # also before the agents start and after they exit
    lapses: tuple[Lapse, ...] = ()  # the open ones; of a run that is over, its unsaved end
    diloco: DilocoStatus | None = None  # of all replica groups
    trainers: tuple[TrainerStatus, ...] = ()  # if the program has several
    state: RunState = RunState.NOT_RUNNING
    reason: str = ""  # why it has ended, or why its state is unknown
    coordinator_up: bool | None = None  # None: unknown
    spares: tuple[int, ...] | None = None  # the idle ones, of a running job that was given some
    restart_obstacles: tuple[str, ...] = ()  # why a restore would be refused
    incidents: IncidentsStatus = field(default_factory=IncidentsStatus)
    watched: bool = False  # the newest launch only watches the job
    bad_hosts: tuple[BadHost, ...] = ()  # that the run remembers
    changes: tuple[str, ...] = ()  # that the newest run has continued through, in words


def read_status(run_dir: str | os.PathLike[str], summary: RunSummary | None = None) -> RunStatus:
    """The state of a run, from any host; ``summary`` saves reading its event log.

    Raises :class:`RunDirectoryError` when the directory holds no run.
    """
    path = Path(run_dir)
    waits = read_waits(path)
    summary = summary or RunSummary.read(path / EVENTS_FILE)
    hosts = JobHosts(path, summary)
    launch = hosts.launch
    recorded = strict_path.exists(path / "run.json")  # only by the first host
    if waits and not (recorded or hosts.run):  # the hosts have not met yet
        return RunStatus("", "", 0, running=False, waits=waits, state=RunState.WAITING)
    record = hosts.run if hosts.run and not recorded else read_run_record(path)
    world_size = summary.world_size or record.world_size
    running = hosts.has_agents
    spares = None  # during a restart, one may be taking a place
    if running and launch and launch.spares and launch.phase == "running":
        spares = launch.spares.data.nodes
    nodes = with_spares(hosts.nodes, world_size, spares or ())
    found = launch.account.diagnosis if launch else DiagnosisSummary()
    code, reason = (launch.exit_code, launch.end_reason) if launch else (None, "")
    if hosts.end is not None:
        code, reason = hosts.end.exit_code, hosts.end.reason
    over = not (hosts.alive or waits)
    watched = launch is not None and launch.account.watched
    protects = running and not watched
    past = _past(path, code, launch) if over else None
    records = records_of(path)
    if past is not None and past.recorded:  # later steps are lost, or were rolled back
        records = [one.up_to(past.durable_step) for one in records]
    return RunStatus(
        run_id=record.run_id,
        script=record.script,
        world_size=world_size,
        running=running,
        nodes=nodes,
        past=past,
        saved=SavedStatus.of(summary, time.time()) if protects else SavedStatus(),
        diagnosis=DiagnosisStatus.of(found, time.time(), running=running),
        protection=protection_status(nodes, summary) if protects else ProtectionStatus(),
        waits=waits,
        lapses=open_lapses(nodes, summary),
        diloco=read_diloco([path]),
        trainers=trainers_in(records),
        state=hosts.state if running or over else RunState.WAITING,
        reason=hosts.doubt or reason if over else "",
        coordinator_up=hosts.coordinator_up,
        spares=spares,
        restart_obstacles=launch.restart_obstacles if launch else (),
        incidents=IncidentsStatus.of(summary, launch),
        watched=watched,
        bad_hosts=read_bad_hosts(path).current(time.time()),
        changes=tuple(records[-1].history()) if records else (),
    )


def open_lapses(nodes: Sequence[NodeStatus], summary: RunSummary) -> tuple[Lapse, ...]:
    """The newest launch's open lapses, with the work that is at risk by now."""
    lapses = summary.latest.lapses if summary.latest else {}
    if FINAL in lapses or not any(node.agent_pid for node in nodes):
        return (lapses[FINAL],) if FINAL in lapses else ()
    ranks = [rank for node in nodes for rank in node.ranks if rank.pid and rank.step_s]
    if (rank := max(ranks, key=lambda rank: rank.step, default=None)) is None:
        return tuple(replace(one, repair=Repair.NONE) for one in lapses.values())
    return tuple(
        Lapse.at(t, rank.step, one.saved_step, rank.step_s, one.cause) for t, one in lapses.items()
    )


def protection_status(nodes: Sequence[NodeStatus], summary: RunSummary) -> ProtectionStatus:
    """Compute cost and risk from the ranks of ``nodes``; only ``summary`` knows the checkpoints."""
    interval = summary.latest.interval if summary.latest else None
    every_s = interval.data.every_s if interval else None
    reason = interval.data.reason if interval else Reason.WRITE_TIME
    lost_s = sum(summary.latest.account.protection_s.values()) if summary.latest else None
    newest = max((node.epoch for node in nodes if node.agent_pid), default=0)
    ranks = [r for node in nodes if node.agent_pid and node.epoch == newest for r in node.ranks]
    lost = any(node.absence == LOST and node.epoch == newest for node in nodes)
    if lost or not ranks or not all(rank.pid and rank.step_s for rank in ranks):  # they restart
        return ProtectionStatus(lost_s=lost_s, checkpoint_every_s=every_s, checkpoint_reason=reason)
    step, step_s = max(rank.step for rank in ranks), max(rank.step_s for rank in ranks)
    slowest, schedule = max(ranks, key=lambda rank: rank.overhead), None
    if all(rank.overhead for rank in ranks):
        intervals = slowest.snapshot_every_steps, slowest.parity_every_steps
        mtbf = Mtbf(slowest.mtbf_s, slowest.node_mtbf_s)
        schedule = schedule_of(*intervals, step_s, slowest.overhead, slowest.step_overhead, mtbf)
    latest = max(ranks, key=lambda rank: rank.committed_step)
    memory, disk = {"memory": latest.committed_step}, {"disk": summary.disk_step}
    elsewhere = memory if latest.replicated else {"parity": max(r.parity_step for r in ranks)}
    logged = summary.latest.schedule if summary.latest else None
    return ProtectionStatus(
        schedule,
        lost_s,
        rank_loss=Risk.of(step, step_s, memory | disk),
        node_loss=Risk.of(step, step_s, elsewhere | disk),
        in_fleet=any(rank.fleet_sent_bytes for rank in ranks),
        checkpoint_every_s=every_s,
        checkpoint_reason=reason,
        job_loss=Risk.of(step, step_s, disk),
        budget=logged.budget if logged and logged.budget else None,
        parity_coverage=summary.latest.parity_coverage if summary.latest else "",
    )


def show_status(run_dir: str, *, as_json: bool) -> int:
    """Print the state of a run, or of each replica group of a fleet; returns the exit code: 0
    something runs, 1 nothing is known to."""
    groups = group_directories(Path(run_dir))
    found = {path.name: read_status(path) for path in groups or [Path(run_dir)]}
    kept = {path.name: read_kept_runs(path) for path in groups or [Path(run_dir)]}
    if as_json:
        objects = {name: {**asdict(status), "kept": kept[name]} for name, status in found.items()}
        json.dump(
            objects if groups else next(iter(objects.values())),
            sys.stdout,
            indent=2,
            default=msgspec.to_builtins,
        )
        print()
    else:
        for name, status in found.items():
            if groups:
                print(f"{name}: ", end="")
            print(status_text(status, single_job=len(found) == 1))
            earlier = kept[name]
            place = os.path.join(run_dir, name) if groups else run_dir
            for line in earlier.lines(place) if earlier else ():
                print(line)
        if diloco := read_diloco(groups or [Path(run_dir)]):
            print(diloco_text(diloco))
        if groups and any(status.past is None for status in found.values()):
            for line in fleet_lines(Path(run_dir)):
                print(line)
        pasts = [status.past for status in found.values() if status.past is not None]
        if len(pasts) == len(found) > 1 and any(past.exit_code != 0 for past in pasts):
            step = max(0, *(past.durable_step for past in pasts))
            print(f"the same command resumes from step {step}, the newest that any of them has")
            have = [n for n, past in zip(found, pasts, strict=True) if past.durable_step == step]
            if 0 < len(have) < len(found):
                print(f"(if it launches {' or '.join(have)})")
            if any(status.state is RunState.UNKNOWN for status in found.values()):
                print("(a group whose state is unknown may still run on another host)")
    return 0 if any(status.past is None for status in found.values()) else 1


def fleet_lines(run_dir: Path) -> Iterator[str]:
    """The newest change of a fleet's members, and what its coordinator waits for."""
    fleets, now_s = list(run_dir.glob("fleet*")), time.time()
    events = (event for fleet in fleets for event in read_log(fleet / EVENTS_FILE))
    changes = (one for one in events if isinstance(one, FleetEvent) and one.members is not None)
    if newest := max(changes, key=lambda event: event.wall_s, default=None):
        yield f"fleet, {age_text(now_s - newest.wall_s)} ago: {one_line(newest.text)}"
    yield from (f"fleet: {wait_text(wait, now_s)}" for one in fleets for wait in read_waits(one))


def left_behind_text(run_dir: Path, launched: Collection[Path]) -> str:
    """A warning if a fleet's newest durable step is in none of the ``launched`` groups'
    directories; else empty."""
    others = [path for path in group_directories(run_dir) if path not in launched]
    step, path = max(((_newest_checkpoint(path)[0], path) for path in others), default=(0, run_dir))
    if step <= 0 or any(_newest_checkpoint(own)[0] >= step for own in launched):
        return ""
    return (
        f"{path} has saved step {step}, further than any group of this launch, which can't use it:"
        " to resume from there, stop and launch that group too (fleet.group, --replica-groups)"
    )


def fleet_unsaved_text(run_dir: Path, launched: Collection[Path]) -> str:
    """The last line of a fleet whose ``launched`` groups made updates that no group has saved."""
    launches = (RunSummary.read(path / EVENTS_FILE).latest for path in launched)
    ends = [launch.lapses[FINAL] for launch in launches if launch and FINAL in launch.lapses]
    if (end := max(ends, key=lambda one: one.step, default=None)) is None:
        return ""
    saved = max([end.saved_step, *(_newest_checkpoint(p)[0] for p in group_directories(run_dir))])
    step_s = end.at_risk_s / end.at_risk_steps
    return lapse_text(Lapse.at(FINAL, end.step, saved, step_s)) if saved < end.step else ""


def saved_text(saved: SavedStatus, trainers: Sequence[TrainerStatus] = ()) -> str:
    """One line; empty when there is nothing to say."""
    parts = []
    if saved.durable_step >= 0:
        age = age_text(saved.durable_age_s)
        parts.append(f"checkpoint: {step_text(trainers, saved.durable_step)}, {age} old")
    if saved.copied_step >= 0:
        age = age_text(saved.copied_age_s)
        parts.append(f"remote copy: {step_text(trainers, saved.copied_step)}, {age} old")
    if saved.copies_failed:
        parts.append(f"{count_text(saved.copies_failed, 'copy', 'copies')} failed since")
    return "; ".join(parts)


def _past(path: Path, exit_code: int | None, launch: LaunchSummary | None) -> PastStatus:
    """What a run that does not run left behind."""
    if not strict_path.exists(path / "run.json"):
        return PastStatus(exit_code, 0, -1, "", recorded=False)
    step = 0
    for record in read_records(path / "steps" / "rank0.jsonl", StepRecord):
        step = record.step + 1  # the newest, not the highest: a launch may have gone back
    durable_step, damage = _newest_checkpoint(path)
    counted, resumes = (
        (launch.account.counted_step, launch.resumes_script) if launch else (0, False)
    )
    watched = launch is not None and launch.account.watched
    signalled = launch is not None and launch.signalled
    saves_itself = watched or ((counted > 0 or resumes) and not step)
    if saves_itself and not damage and durable_step < 0:
        return PastStatus(
            exit_code,
            counted if counted > 0 else step,
            -1,
            "",
            own_checkpoints=True,
            resumes_script=resumes,
            signalled=signalled,
        )
    marked = marked_checkpoints(path, newer=True)
    stopped = durable_step >= 0 and is_stopped_by_hand(versions_folder(path))
    return PastStatus(
        exit_code, step, durable_step, damage, marked, new_run_stopped=stopped, signalled=signalled
    )


def marked_checkpoints(path: Path, *, newer: bool = False) -> tuple[str, ...]:
    """A line for each mark on a run's checkpoints; ``newer``: than the one that is resumed."""
    try:
        survey = DurableStore(versions_folder(path)).survey()
    except FtrainError:
        return ()  # never launched, or the directory is gone
    steps: dict[str, list[str]] = {}
    for one in reversed(survey.passed_over if newer else survey.marked):
        steps.setdefault(str(one.mark), []).append(str(one.version.step))
    return tuple(
        f"checkpoint {found[0]} is {mark}"
        if len(found) == 1
        else f"checkpoints {', '.join(found)} are {mark}"
        for mark, found in steps.items()
    )


def _newest_checkpoint(path: Path) -> tuple[int, str]:
    """The newest checkpoint's step; or -1, and the first reason why none can be used."""
    try:
        if in_bucket := read_in_bucket(versions_folder(path)):
            return in_bucket.step, ""
        survey = DurableStore(versions_folder(path)).survey()
    except FtrainError:
        return -1, ""  # never launched, or the directory is gone
    if survey.versions:
        return survey.versions[0].step, ""
    return -1, next(iter(survey.problems), "")


def _past_text(
    past: PastStatus, trainers: Sequence[TrainerStatus], *, resumable: bool, doubt: str
) -> str:
    """How the run ended and, if the same command alone decides that, how it goes on."""
    code = past.exit_code
    text = doubt or "killed before it recorded an exit code"
    if code is not None:
        text = f"{end_text(code, signalled=past.signalled)} (exit code {code})"
    if not past.recorded:
        return f"{text}; the first host's run directory has the steps and checkpoints"
    if past.durable_step < 0:
        text = text.replace("stopped and saved", "stopped")
    if past.own_checkpoints:
        text += f"; {count_text(past.step, 'optimizer step')} completed" * bool(past.step)
        again = "; the same command resumes from the newest match of --resume-from"
        again *= past.resumes_script and resumable and code != 0
        return f"{text}; only the script itself saves checkpoints{again}"
    if trainer := trainer_at(trainers, past.step):
        steps = count_text(past.step - trainer.step_offset, "step")
        text += f"; {steps} completed by {trainer.short_name}"
    elif past.step:
        text += f"; {count_text(past.step, 'step')} completed"
    else:
        text += "; no step was recorded"
    text = "; ".join((text, *past.marked))
    if past.durable_step < 0:
        again = "" if code == 0 or not resumable else "; the same command starts from the beginning"
        what = (
            f"no checkpoint can be used ({past.damage})"
            if past.damage
            else f"no {'other ' * bool(past.marked)}checkpoint was saved"
        )
        return f"{text}; {what}{again}"
    done = code == 0 and not past.marked
    command = "the same command without --new" if past.new_run_stopped else "the same command"
    again = "" if done or not resumable else f"; {command} resumes from there"
    return f"{text}; newest checkpoint at {step_text(trainers, past.durable_step)}{again}"


def status_text(status: RunStatus, *, single_job: bool) -> str:
    """A headline, then the table of ranks or how the run ended."""
    waits = "".join(f"\n{wait_text(wait, time.time())}" for wait in status.waits)
    if status.past is None and not status.running:
        return f"{status.run_id or 'the launch'}: launched, but no ranks run{waits}"
    unknown, past = status.state is RunState.UNKNOWN, status.past
    live = RunState.WAITING if status.state is RunState.WAITING else RunState.RUNNING
    state = "state unknown" if unknown else live if past is None else RunState.NOT_RUNNING
    head = f"{status.run_id}: {state}, {count_text(status.world_size, 'rank')} of {status.script}\n"
    if status.watched:
        head += f"{_ONLY_WATCHED}\n"
    lapses = map(step_numbers(status.trainers).convert, map(lapse_text, status.lapses))
    lines = (*status.diagnosis.lines(), *lapses, *trainer_lines(status.trainers))
    if not status.trainers:
        lines += tuple(f"in this run, {clause}" for clause in status.changes)
    lines += tuple(map(one_line, status.restart_obstacles))
    lines += tuple(_bad_host_lines(status.bad_hosts, time.time()))
    findings = "".join(f"\n{line}" for line in lines)
    if past is not None:
        refused = past.exit_code == UsageError.exit_code or status.restart_obstacles
        resumable = single_job and not (unknown or refused)
        reason = one_line(status.reason)
        doubt = reason if unknown else ""
        text = _past_text(past, status.trainers, resumable=resumable, doubt=doubt)
        if reason and (past.exit_code or status.diagnosis.numerics) and not unknown:
            # A refusal has its commands on lines of their own.
            text += "\nlast message: " + "\n  ".join(map(one_line, status.reason.split("\n")))
        return head + "\n".join([text, *status.incidents.lines()]) + findings
    if line := saved_text(status.saved, status.trainers):
        head += f"{line}\n"
    protection = status.protection.lines(status.trainers)
    lines = (table_text(list(_rows(status))), *_node_lines(status), *protection)
    return head + "\n".join(lines) + findings + waits


def _bad_host_lines(hosts: Sequence[BadHost], now_s: float) -> Iterator[str]:
    for host in hosts:
        left = age_text(host.expires_s - now_s)
        yield one_line(f"bad host: {host.name}, for {left} more: {host.evidence}")
    if hosts:
        yield "after a repair: ftrain clear-host RUN_DIR HOST"


def _rows(status: RunStatus) -> Iterator[tuple[str, ...]]:
    yield _COLUMNS
    elsewhere = any(node.age_s is not None or node.absence for node in status.nodes)
    for node in status.nodes:
        name = f"{node.node} ({one_line(node.host)})" if elsewhere and node.host else str(node.node)
        if not node.agent_pid or not node.ranks:
            what = "waits as a spare" if node.waits else "no ranks" if node.epoch else "starting"
            what = "quarantined" if node.node in status.diagnosis.quarantined else what
            what = node.absence or (what if node.agent_pid else "its agent is gone")
            yield name, "", "", what, "", "", "", "", ""
        for rank in node.ranks:
            yield name, *_cells(rank)
            name = ""


def _node_lines(status: RunStatus) -> Iterator[str]:
    reporting = (node for node in status.nodes if node.agent_pid and not node.absence)
    if ages := [node.age_s for node in reporting if node.age_s is not None]:
        yield f"other hosts' rows are up to {age_text(max(ages))} old"
    if status.spares == ():
        yield "no spare is available"


def _cells(rank: RankStatus) -> tuple[str, str, str, str, str, str, str, str]:
    # The page of a rank whose agent is gone can't be read, so its figures are unknown.
    if rank.phase in ("gone", "unknown") and not (rank.step or rank.phase_s):
        return str(rank.rank), str(rank.pid or "-"), rank.phase, "", "", "", "", ""
    snapshot = rank.snapshot_step - rank.step_offset
    return (
        str(rank.rank),
        str(rank.pid or "-"),
        rank.phase,
        f"{rank.phase_s:.1f} s",
        own_steps_text(rank.step, rank.step_offset, rank.total_steps),
        "" if rank.loss is None else f"{rank.loss:.4g}",
        f"{rank.step_s * 1e3:.1f} ms" if rank.step_s else "",
        str(snapshot) if snapshot >= 0 else "",
    )

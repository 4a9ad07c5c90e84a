"""``ftrain status``: the state of a run, read without contacting its processes.

The agents' node files name the processes, and each rank's telemetry page is mapped through its
agent.  A finished run is described by its summary and checkpoints.  So the command works while the
coordinator is down, and does not disturb training.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

import msgspec

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import FtrainError
from ftrain.comms.process import start_ticks, stat_fields
from ftrain.comms.protocol.messages import Mtbf, Repair
from ftrain.comms.telemetry import Phase, TelemetryPage, Word
from ftrain.launch.common.checkpoint_location import versions_folder
from ftrain.launch.common.events import (
    EVENTS_FILE,
    StepRecord,
    TextEvent,
    WaitData,
    read_records,
)
from ftrain.launch.common.formatting import age_text, count_text, end_text, table_text
from ftrain.launch.common.run_directory import group_directories, read_run_record
from ftrain.launch.common.waits import read_waits, wait_text
from ftrain.launch.reporting.diagnosis import (
    DiagnosisSummary,
    Finding,
    Link,
    one_line,
    verdict_text,
)
from ftrain.launch.reporting.lapses import lapse_text
from ftrain.launch.reporting.risk import ProtectionStatus, Risk
from ftrain.launch.reporting.rounds import DilocoStatus, diloco_text, read_diloco
from ftrain.launch.reporting.schedule import schedule_of
from ftrain.launch.reporting.summary import RunSummary
from ftrain.launch.reporting.trainers import TrainerStatus, trainers_of
from ftrain.recovery.injection.coordinator_hold import PID_FILE
from ftrain.recovery.node_file import NodeFile, NodeRank, read_node_files
from ftrain.recovery.protocol.lapses import FINAL, Lapse

_COLUMNS = ("node", "rank", "pid", "doing", "for", "step", "loss", "step time", "snapshot")
_VERDICTS_SHOWN = 3


@dataclass(frozen=True, slots=True)
class RankStatus:
    """One rank, as its telemetry page shows it."""

    rank: int
    pid: int  # 0: not running
    phase: str
    phase_s: float  # for how long
    step: int
    total_steps: int  # 0 unknown
    loss: float | None
    step_s: float  # median
    snapshot_step: int  # newest version in memory, -1 none
    captures_skipped: int = 0  # versions that could not be captured
    snapshot_wait_s: float = 0.0  # total that the optimizer waited for snapshots
    committed_step: int = -1  # newest snapshot that all ranks have completed
    committed_age_s: float = 0.0
    parity_step: int = -1  # newest snapshot with complete parity
    parity_age_s: float = 0.0
    fleet_sent_bytes: int = 0
    replicated: bool = False  # the committed snapshot survives the loss of a node without parity
    snapshot_every_steps: int = 0  # 0: only for checkpoints, or no snapshots
    parity_every_steps: int = 0  # 0: no parity
    overhead: float = 0.0  # share of the time that protection takes; 0: not measured yet
    step_overhead: float = 0.0  # the part of it that longer intervals would not save
    mtbf_s: float = 0.0  # that the intervals assume; 0: they don't follow the failure rate
    node_mtbf_s: float = 0.0


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """One node of this host. Pids are 0 for processes that do not run."""

    node: int
    incarnation: int
    epoch: int
    agent_pid: int
    smp_pid: int
    worker_server_pid: int
    ranks: tuple[RankStatus, ...]
    waits: bool = False  # as a spare: other nodes have all the ranks


@dataclass(frozen=True, slots=True)
class PastStatus:
    """The final state of a run that is not running."""

    exit_code: int | None  # of the newest launch; None: it was killed before it could say
    step: int  # steps completed
    durable_step: int  # -1 none
    damage: str  # why there is none, if there were some
    marked: tuple[str, ...] = ()  # newer checkpoints that are not resumed, and why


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
        published, copied = summary.published, summary.copied
        return cls(
            durable_step=published.version.step if published else -1,
            durable_age_s=max(0.0, now_s - published.wall_s) if published else 0.0,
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
        """With its age at Unix time ``now_s``."""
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
        )

    def lines(self) -> list[str]:
        """For the terminal; none if nothing was found."""
        earlier = self.verdict_count - len(self.stragglers) - len(self.recent)
        return [
            *([f"earlier verdicts: {earlier}; ftrain report lists them"] if earlier > 0 else []),
            *(f"verdict {age_text(one.age_s)} ago: {one.text}" for one in self.recent),
            *(f"straggler: {one.text}" for one in self.stragglers),
            *(f"quarantined: node {n}: {one_line(why)}" for n, why in self.quarantined.items()),
            *(f"numerics: {text}" for text in self.numerics),
            *([f"samples lost: {self.samples_lost}"] if self.samples_lost else []),
        ]


@dataclass(frozen=True, slots=True)
class RunStatus:
    """Everything that ``ftrain status`` shows."""

    run_id: str
    script: str
    world_size: int
    running: bool
    nodes: tuple[NodeStatus, ...] = field(default=())
    past: PastStatus | None = None  # when it does not run
    saved: SavedStatus = field(default_factory=SavedStatus)  # while it runs
    diagnosis: DiagnosisStatus = field(default_factory=DiagnosisStatus)
    protection: ProtectionStatus = field(default_factory=ProtectionStatus)  # while it runs
    waits: tuple[WaitData, ...] = ()  # also before the agents start and after they exit
    lapses: tuple[Lapse, ...] = ()  # the open ones; of a run that is over, its unsaved end
    diloco: DilocoStatus | None = None  # of all replica groups
    trainers: tuple[TrainerStatus, ...] = ()  # if the program has several


def read_status(run_dir: str | os.PathLike[str], summary: RunSummary | None = None) -> RunStatus:
    """The state of a run on this host; ``summary`` saves reading its event log.

    Raises :class:`RunDirectoryError` when the directory holds no run.
    """
    path = Path(run_dir)
    waits = read_waits(path)
    if waits and not (path / "run.json").exists():  # the hosts have not met yet
        return RunStatus("", "", 0, running=False, waits=waits)
    record = read_run_record(path)
    summary = summary or RunSummary.read(path / EVENTS_FILE)
    world_size = summary.world_size or record.world_size
    nodes = _with_spares(read_nodes(path), world_size)
    running = any(node.agent_pid for node in nodes)
    found = summary.latest.account.diagnosis if summary.latest else DiagnosisSummary()
    return RunStatus(
        run_id=record.run_id,
        script=record.script,
        world_size=world_size,
        running=running,
        nodes=nodes,
        past=None if running or waits else _past(path, summary),
        saved=SavedStatus.of(summary, time.time()) if running else SavedStatus(),
        diagnosis=DiagnosisStatus.of(found, time.time(), running=running),
        protection=protection_status(nodes, summary) if running else ProtectionStatus(),
        waits=waits,
        lapses=open_lapses(nodes, summary),
        diloco=read_diloco([path]),
        trainers=trainers_of(path),
    )


def open_lapses(nodes: Sequence[NodeStatus], summary: RunSummary) -> tuple[Lapse, ...]:
    """Those of the newest launch, with the work that is at risk by now."""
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
    """From the ranks of this host; only the coordinator's ``summary`` knows the checkpoints."""
    interval = summary.latest.interval if summary.latest else None
    every_s = interval.data.every_s if interval else None
    lost_s = sum(summary.latest.account.protection_s.values()) if summary.latest else None
    newest = max((node.epoch for node in nodes if node.agent_pid), default=0)
    ranks = [r for node in nodes if node.agent_pid and node.epoch == newest for r in node.ranks]
    if not ranks or not all(rank.pid and rank.step_s for rank in ranks):  # they are restarting
        return ProtectionStatus(lost_s=lost_s, checkpoint_every_s=every_s)
    step, step_s = max(rank.step for rank in ranks), max(rank.step_s for rank in ranks)
    slowest, schedule = max(ranks, key=lambda rank: rank.overhead), None
    if all(rank.overhead for rank in ranks):
        intervals = slowest.snapshot_every_steps, slowest.parity_every_steps
        mtbf = Mtbf(slowest.mtbf_s, slowest.node_mtbf_s)
        schedule = schedule_of(*intervals, step_s, slowest.overhead, slowest.step_overhead, mtbf)
    latest = max(ranks, key=lambda rank: rank.committed_step)
    memory, disk = {"memory": latest.committed_step}, {"disk": summary.disk_step}
    elsewhere = memory if latest.replicated else {"parity": max(r.parity_step for r in ranks)}
    return ProtectionStatus(
        schedule,
        lost_s,
        rank_loss=Risk.of(step, step_s, memory | disk),
        node_loss=Risk.of(step, step_s, elsewhere | disk),
        in_fleet=any(rank.fleet_sent_bytes for rank in ranks),
        checkpoint_every_s=every_s,
    )


def is_running(run_dir: Path) -> bool:
    """Whether an agent of the run is alive on this host.  Reads no logs."""
    return any(_is_alive(file, file.agent_pid) for file in read_node_files(run_dir))


def read_nodes(run_dir: Path, node: int | None = None) -> list[NodeStatus]:
    """The nodes that have written a node file; those of other hosts have no live process."""
    return [_node(file) for file in read_node_files(run_dir, node)]


def coordinator_up(directory: Path) -> bool:
    """Whether the coordinator with a pid file in ``directory`` runs here and is not stopped."""
    try:
        pid = int((directory / PID_FILE).read_text())
        command = Path(f"/proc/{pid}/cmdline")
        return stat_fields(pid)[0] != "T" and b"ftrain.launch.coordinator" in command.read_bytes()
    except (OSError, ValueError):
        return False


def show_status(run_dir: str, *, as_json: bool) -> int:
    """Print the state of a run, or of each replica group of a fleet; returns the exit code: 0
    something runs, 1 nothing does."""
    groups = group_directories(Path(run_dir))
    found = {path.name: read_status(path) for path in groups or [Path(run_dir)]}
    if as_json:
        objects = {name: asdict(status) for name, status in found.items()}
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
        if diloco := read_diloco(groups or [Path(run_dir)]):
            print(diloco_text(diloco))
        for fleet in Path(run_dir).glob("fleet*") if groups else ():
            for wait in read_waits(fleet):
                print(f"fleet: {wait_text(wait, time.time())}")
        pasts = [status.past for status in found.values() if status.past is not None]
        if len(pasts) == len(found) > 1 and any(past.exit_code != 0 for past in pasts):
            step = max(0, *(past.durable_step for past in pasts))
            print(f"the same command resumes from step {step}, the newest that any of them has")
            have = [n for n, past in zip(found, pasts, strict=True) if past.durable_step == step]
            if 0 < len(have) < len(found):
                print(f"(if it launches {' or '.join(have)})")
            if any(past.exit_code is None for past in pasts):
                print("(a group with no end recorded may still run on another host)")
    return 0 if any(status.running or status.waits for status in found.values()) else 1


def left_behind_text(run_dir: Path, launched: Collection[Path]) -> str:
    """A warning if a fleet's newest durable step is in none of the ``launched`` groups'
    directories; else empty."""
    others = [path for path in group_directories(run_dir) if path not in launched]
    step, path = max(((_newest_checkpoint(path)[0], path) for path in others), default=(0, run_dir))
    if step <= 0 or any(_newest_checkpoint(own)[0] >= step for own in launched):
        return ""
    return (
        f"{path} has saved step {step}, further than any group of this launch, which trains without"
        " it: to resume from there, stop and launch that group too (fleet.group, --replica-groups)"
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


def saved_text(saved: SavedStatus) -> str:
    """One line; empty when there is nothing to say."""
    parts = []
    if saved.durable_step >= 0:
        parts.append(f"checkpoint: step {saved.durable_step}, {age_text(saved.durable_age_s)} old")
    if saved.copied_step >= 0:
        parts.append(f"remote copy: step {saved.copied_step}, {age_text(saved.copied_age_s)} old")
    if saved.copies_failed:
        parts.append(f"{count_text(saved.copies_failed, 'copy', 'copies')} failed since")
    return "; ".join(parts)


def _node(file: NodeFile) -> NodeStatus:
    def alive(pid: int) -> int:
        return pid if pid and _is_alive(file, pid) else 0

    agent_pid = alive(file.agent_pid)
    return NodeStatus(
        node=file.node,
        incarnation=file.incarnation,
        epoch=file.epoch,
        agent_pid=agent_pid,
        smp_pid=alive(file.smp_pid),
        worker_server_pid=alive(file.worker_server_pid),
        ranks=tuple(_rank(agent_pid, rank, alive(rank.pid)) for rank in file.ranks),
    )


def _with_spares(nodes: Sequence[NodeStatus], world_size: int) -> tuple[NodeStatus, ...]:
    """The nodes, and which of them wait while the newest formation has all its ranks elsewhere."""
    newest = max((node.epoch for node in nodes if node.ranks), default=0)
    whole = sum(len(node.ranks) for node in nodes if node.epoch == newest) >= world_size
    return tuple(
        replace(node, waits=True, ranks=())  # what it had in an earlier epoch is gone
        if whole and node.agent_pid and (node.epoch < newest or not node.ranks)
        else node
        for node in nodes
    )


def _is_alive(file: NodeFile, pid: int) -> bool:
    """Whether the process that the file means still runs (a zombie does not)."""
    try:
        same = start_ticks(pid) == file.starts.get(pid)
        state = stat_fields(pid)[0]
    except (ProcessLookupError, FileNotFoundError):
        return False
    return same and state not in "ZX"


def _rank(agent_pid: int, rank: NodeRank, pid: int) -> RankStatus:
    page = _open_page(agent_pid, rank.telemetry_fd) if agent_pid else None
    if page is None:
        return RankStatus(rank.rank, pid, "unknown" if pid else "gone", 0.0, 0, 0, None, 0.0, -1)
    try:
        return RankStatus(
            rank=rank.rank,
            pid=pid,
            phase=Phase(page[Word.PHASE]).name.lower() if pid else "gone",
            phase_s=_age_s(page[Word.PHASE_SINCE_NS]),
            total_steps=page[Word.TOTAL_STEPS],
            loss=page.loss if page[Word.LOSS_BITS] else None,
            step_s=page[Word.STEP_MEDIAN_NS] / 1e9,
            fleet_sent_bytes=page[Word.FLEET_SENT_BYTES],
            snapshot_step=page[Word.CAPTURED_STEP] - 1,
            captures_skipped=page[Word.CAPTURES_SKIPPED],
            snapshot_wait_s=page[Word.BARRIER_NS] / 1e9,
            committed_step=page[Word.COMMITTED_STEP] - 1,
            committed_age_s=_age_s(page[Word.COMMITTED_NS]),
            parity_step=page[Word.PARITY_STEP] - 1,
            parity_age_s=_age_s(page[Word.PARITY_NS]),
            replicated=bool(page[Word.REPLICATED]),
            snapshot_every_steps=page[Word.SNAPSHOT_EVERY],
            parity_every_steps=page[Word.PARITY_EVERY],
            overhead=page[Word.OVERHEAD_PPM] / 1e6,
            step_overhead=page[Word.STEP_OVERHEAD_PPM] / 1e6,
            mtbf_s=page[Word.MTBF_S],
            node_mtbf_s=page[Word.NODE_MTBF_S],
            step=page[Word.COUNTED_STEP] or page[Word.STEP],  # last, so that no copy is newer
        )
    finally:
        page.close()


def _age_s(since_ns: int) -> float:
    return max(0, time.monotonic_ns() - since_ns) / 1e9 if since_ns else 0.0


def _open_page(agent_pid: int, fd: int) -> TelemetryPage | None:
    try:
        opened = os.open(f"/proc/{agent_pid}/fd/{fd}", os.O_RDWR | os.O_CLOEXEC)
    except OSError:  # it ended, or is another user's
        return None
    try:
        return TelemetryPage(opened)
    except ValueError:
        return None
    finally:
        os.close(opened)  # the mapping stays


def _past(path: Path, summary: RunSummary) -> PastStatus:
    """What a run that does not run left behind."""
    exit_code = summary.latest.exit_code if summary.latest else None
    step = 0
    for record in read_records(path / "steps" / "rank0.jsonl", StepRecord):
        step = record.step + 1  # the newest, not the highest: a launch may have gone back
    durable_step, damage = _newest_checkpoint(path)
    return PastStatus(exit_code, step, durable_step, damage, marked_checkpoints(path, newer=True))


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
    """Its step; or -1, and the first reason why no version can be used."""
    try:
        survey = DurableStore(versions_folder(path)).survey()
    except FtrainError:
        return -1, ""  # never launched, or the directory is gone
    if survey.versions:
        return survey.versions[0].step, ""
    return -1, next(iter(survey.problems), "")


def _past_text(past: PastStatus, *, single_job: bool) -> str:
    """How the run ended and, unless other replica groups have a say, how it goes on."""
    code = past.exit_code
    text = "killed before it recorded an exit code"
    if code is not None:
        text = f"{end_text(code)} (exit code {code})"
    text += (
        f"; {count_text(past.step, 'step')} completed" if past.step else "; no step was recorded"
    )
    text = "; ".join((text, *past.marked))
    if past.durable_step < 0:
        again = (
            "" if code == 0 or not single_job else "; the same command starts from the beginning"
        )
        what = (
            f"no checkpoint can be used ({past.damage})"
            if past.damage
            else f"no {'other ' * bool(past.marked)}checkpoint was saved"
        )
        return f"{text}; {what}{again}"
    done = code == 0 and not past.marked
    again = "" if done or not single_job else "; the same command resumes from there"
    return f"{text}; newest checkpoint at step {past.durable_step}{again}"


def status_text(status: RunStatus, *, single_job: bool) -> str:
    """A headline, then the table of ranks or how the run ended."""
    waits = "".join(f"\n{wait_text(wait, time.time())}" for wait in status.waits)
    if waits and not status.running:
        return f"{status.run_id or 'the launch'}: no ranks run on this host{waits}"
    state = "running" if status.past is None else "not running"
    head = f"{status.run_id}: {state}, {count_text(status.world_size, 'rank')} of {status.script}\n"
    lines = (*status.diagnosis.lines(), *map(lapse_text, status.lapses), *map(str, status.trainers))
    findings = "".join(f"\n{line}" for line in lines)
    if status.past is not None:
        return head + _past_text(status.past, single_job=single_job) + findings
    if line := saved_text(status.saved):
        head += f"{line}\n"
    rows: list[tuple[str, ...]] = [_COLUMNS]
    for node in status.nodes:
        name = str(node.node)
        if not node.agent_pid or not node.ranks:
            what = "waits as a spare" if node.waits else "starting"
            what = "quarantined" if node.node in status.diagnosis.quarantined else what
            what = what if node.agent_pid else "its agent is gone"
            rows.append((name, "", "", what, "", "", "", "", ""))
        for rank in node.ranks:
            rows.append((name, *_cells(rank)))
            name = ""
    return head + "\n".join((table_text(rows), *status.protection.lines())) + findings + waits


def _cells(rank: RankStatus) -> tuple[str, str, str, str, str, str, str, str]:
    total = f"/{rank.total_steps}" if rank.total_steps else ""
    return (
        str(rank.rank),
        str(rank.pid or "-"),
        rank.phase,
        f"{rank.phase_s:.1f} s",
        f"{rank.step}{total}",
        "" if rank.loss is None else f"{rank.loss:.4g}",
        f"{rank.step_s * 1e3:.1f} ms" if rank.step_s else "",
        str(rank.snapshot_step) if rank.snapshot_step >= 0 else "",
    )

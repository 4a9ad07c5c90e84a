"""Computes metrics from a run's logs and telemetry pages, without contacting its processes.

Counters are folded from the event log, so a restarted exporter or coordinator continues them.
"""

from __future__ import annotations

import heapq
import math
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

from prometheus_client import Metric
from prometheus_client.registry import Collector

import ftrain
from ftrain.comms.files import strict_path
from ftrain.comms.job import JobSpec, read_job
from ftrain.comms.protocol.messages import CheckOutcome, FailureKind, RestoreLevel
from ftrain.launch.common.coordination.leader_address import coordinates_here
from ftrain.launch.common.run_files.events import (
    EVENTS_FILE,
    CopiedEvent,
    CopyFailedEvent,
    Event,
    FleetEvent,
    IncidentEvent,
    WrittenEvent,
    parse_event,
)
from ftrain.launch.exporter.catalog import PREFIX, Sample, families
from ftrain.launch.reporting.diagnosis import SYNDROMES, DiagnosisSummary
from ftrain.launch.reporting.follow import LogFollower
from ftrain.launch.reporting.incidents import RECOVERY_PHASES
from ftrain.launch.reporting.local_nodes import NodeStatus, RankStatus, coordinator_up, read_nodes
from ftrain.launch.reporting.risk import ProtectionStatus
from ftrain.launch.reporting.status import (
    SavedStatus,
    open_lapses,
    protection_status,
)
from ftrain.launch.reporting.summary import LaunchSummary, RunSummary
from ftrain.recovery.protocol.hardware import KINDS as HARDWARE_KINDS
from ftrain.recovery.protocol.lapses import Tier
from ftrain.recovery.protocol.membership.replay import Action
from ftrain.recovery.protocol.membership.roster import GPU_KINDS, is_consequence
from ftrain.recovery.protocol.membership.transitions import Phase

LOGGED_NAMES_MAX = 64
CULPRITS_MAX = 64  # series of slow ranks, of links, and of quarantined nodes
_NAME_LENGTH_MAX = 128
_STEP_BACKLOG_BYTES = 1 << 20
_RECORD_FIELDS = {"kind", "wall_s", "monotonic_ns", "step", "epoch", "t_ns", "step_s", "batch"}
_CACHE_S = 0.1  # bounds the work that eager scrapers can cause
# Every label value is exported from 0: Prometheus misses the first increase of a new series.
_CAUSES = (
    *("signal", "exit", "exception", "oom", "stopped", "gil", "desync", "stall"),
    *("restore", "loss", "cuda", "cuda_oom", "node", "other"),
)
_SOURCES = ("memory", "parity", "disk", "checkfree", "fleet", "fresh")
# ftrain does not see what a watched job saves, and that job's hangs would count as goodput.
_UNKNOWN_IF_WATCHED = ("copy_", "at_risk_", "lapse", "goodput_")


class LoggedValues:
    """The newest value of each scalar in a rank's step records, for a bounded set of names."""

    def __init__(self, since_s: float) -> None:
        self._since_s = since_s
        self._log: LogFollower | None = None
        self._values: dict[str, float] = {}
        self._dropped = 0

    def samples(self, path: Path) -> Iterator[Sample]:
        """Read the new records of ``path``, which changes if this host gets other ranks."""
        if self._log is None or self._log.path != path:
            self.close()
            self._log = LogFollower(path, _STEP_BACKLOG_BYTES)
        for record in self._log.read():
            if record["kind"] == "step" and record.get("wall_s", 0) >= self._since_s:
                for name, value in record.items():
                    if name not in _RECORD_FIELDS and isinstance(value, int | float | None):
                        self._set(name, value)
        for name, value in self._values.items():
            yield "logged_value", {"name": name}, value
        yield "logged_values_dropped_total", {}, self._dropped

    def close(self) -> None:
        """Close the file."""
        if self._log is not None:
            self._log.close()

    def _set(self, name: str, value: float | None) -> None:
        room = len(self._values) < LOGGED_NAMES_MAX and len(name) <= _NAME_LENGTH_MAX
        if not (room or name == "loss" or name in self._values):
            self._dropped += 1
        elif value is None or abs(value) > sys.float_info.max:  # JSON has null for NaN and inf
            self._values[name] = math.nan
        else:
            self._values[name] = value


class JobSource:
    """The metrics of this host's part of a job; the coordinator's host adds the job's."""

    def __init__(self, job_path: Path, since_s: float) -> None:
        self._job_path, self._path, self._since_s = job_path, job_path.parent, since_s
        self._events = LogFollower(self._path / EVENTS_FILE)
        self._summary = RunSummary()
        self._totals: dict[str, int] = defaultdict(int)
        self._logged = LoggedValues(since_s)

    def samples(self, now_s: float) -> Iterator[Sample]:
        """All samples at Unix time ``now_s``."""
        if not strict_path.exists(self._job_path):  # a replica group that is still starting
            return
        job = read_job(self._job_path)
        fleet = job.config.fleet
        group = {"group": str(fleet.group)} if fleet.coordinator else {}
        for name, labels, value in self._samples(job, now_s):
            if not (job.config.launch.watch and name.startswith(_UNKNOWN_IF_WATCHED)):
                yield name, group | labels, value

    def close(self) -> None:
        """Close the logs."""
        self._events.close()
        self._logged.close()

    def _samples(self, job: JobSpec, now_s: float) -> Iterator[Sample]:
        yield "run_info", {"run_id": job.run_id, "version": ftrain.__version__}, 1
        settings = job.config.launch
        nodes = read_nodes(self._path, None if settings.local_nodes else settings.node_rank)
        ranks = {  # after a spare took over, the newest generation has the rank
            rank.rank: rank
            for node in sorted(nodes, key=lambda node: node.epoch)
            if node.agent_pid
            for rank in node.ranks
        }
        for rank in ranks.values():
            yield from _rank_samples(rank, in_fleet=bool(job.config.fleet.coordinator))
        if ranks:
            yield from self._memory_copies(job, list(ranks.values()), now_s)
            yield from self._logged.samples(self._path / "steps" / f"rank{min(ranks)}.jsonl")
        if coordinates_here(job):
            yield from self._job_samples(job, nodes, now_s)
        known = self._summary if coordinates_here(job) else RunSummary()
        yield from _protection_samples(protection_status(nodes, known))

    def _job_samples(
        self, job: JobSpec, nodes: Sequence[NodeStatus], now_s: float
    ) -> Iterator[Sample]:
        for fields in self._events.read():
            self._add(parse_event(fields))
        yield "coordinator_up", {}, coordinator_up(self._path / "state")
        launch = self._summary.latest
        # A leader may have joined after the launch began.
        if launch is not None and launch.last_event_s >= self._since_s:
            yield from _launch_samples(launch, now_s)
            yield from _diagnosis_samples(launch.account.diagnosis, now_s)
            yield from _hardware_samples(launch.account.diagnosis)
            at_risk = {one.tier: one.at_risk_steps for one in open_lapses(nodes, self._summary)}
            for tier in (one.value for one in Tier):
                yield "lapsed", {"tier": tier}, tier in at_risk
                yield "lapse_at_risk_steps", {"tier": tier}, at_risk.get(tier, 0)
                yield "lapses_total", {"tier": tier}, launch.lapse_counts[tier]
        for name in ("checkpoint_written_bytes", "uploaded_bytes", "upload_failures"):
            yield f"{name}_total", {}, self._totals[name]
        saved = SavedStatus.of(self._summary, now_s)
        if job.config.checkpoint.enabled:
            yield from self._copy("disk", saved.durable_step, saved.durable_age_s, now_s)
        if job.config.checkpoint.remote:
            yield from self._copy("remote", saved.copied_step, saved.copied_age_s, now_s)

    def _add(self, event: Event) -> None:
        self._summary.add(event)
        if event.wall_s < self._since_s:
            return
        match event:
            case WrittenEvent():
                self._totals["checkpoint_written_bytes"] += event.data.nbytes
            case CopiedEvent():
                self._totals["uploaded_bytes"] += event.bytes
            case CopyFailedEvent():
                self._totals["upload_failures"] += 1

    def _memory_copies(
        self, job: JobSpec, ranks: Sequence[RankStatus], now_s: float
    ) -> Iterator[Sample]:
        if not job.config.snapshot.enabled:
            return
        # Both hold for all nodes, so the node that learned of the newest one is right.
        rank = max(ranks, key=lambda one: one.committed_step)
        yield from self._copy("memory", rank.committed_step, rank.committed_age_s, now_s)
        rank = max(ranks, key=lambda one: one.parity_step)
        if rank.parity_step >= 0:  # state that every node holds never gets parity
            yield from self._copy("parity", rank.parity_step, rank.parity_age_s, now_s)

    def _copy(self, level: str, step: int, age_s: float, now_s: float) -> Iterator[Sample]:
        if step >= 0:
            yield "copy_step", {"level": level}, step
        yield "copy_age_seconds", {"level": level}, age_s if step >= 0 else now_s - self._since_s


def _rank_samples(rank: RankStatus, *, in_fleet: bool) -> Iterator[Sample]:
    labels = {"rank": str(rank.rank)}
    yield "rank_up", labels, bool(rank.pid)
    if rank.step or rank.phase not in ("starting", "restoring", "gone", "unknown"):
        yield "step", labels, rank.step  # a restart must not look like a return to step 0
    if rank.total_steps:
        yield "planned_steps", labels, rank.total_steps
    if rank.step_s:
        yield "step_duration_seconds", labels, rank.step_s
    yield "snapshots_skipped_total", labels, rank.captures_skipped
    yield "snapshot_wait_seconds_total", labels, rank.snapshot_wait_s
    if in_fleet:
        yield "fleet_sent_bytes_total", labels, rank.fleet_sent_bytes


def _protection_samples(status: ProtectionStatus) -> Iterator[Sample]:
    if (schedule := status.schedule) is not None:
        yield "protection_overhead_ratio", {}, schedule.overhead
        for failure, mtbf_s in (("any", schedule.mtbf_s), ("node", schedule.node_mtbf_s)):
            if mtbf_s:
                yield "assumed_mtbf_seconds", {"failure": failure}, mtbf_s
        intervals: dict[str, tuple[float, float]] = {
            "memory": (schedule.snapshot_steps, schedule.snapshot_s)
        }
        if not schedule.snapshot_steps:  # only for checkpoints
            intervals = dict.fromkeys(("memory", "parity"), (math.inf, math.inf))
        elif schedule.parity_steps:
            intervals["parity"] = schedule.parity_steps, schedule.parity_s
        for level, (steps, seconds) in intervals.items():
            yield "copy_interval_steps", {"level": level}, steps
            yield "copy_interval_seconds", {"level": level}, seconds
    if status.checkpoint_every_s:
        yield "copy_interval_seconds", {"level": "disk"}, status.checkpoint_every_s
    risks = {"rank": status.rank_loss, "node": status.node_loss, "job": status.job_loss}
    for failure, risk in risks.items():
        if risk is not None:
            yield "at_risk_steps", {"failure": failure}, risk.steps
            yield "at_risk_seconds", {"failure": failure}, risk.seconds


def _launch_samples(launch: LaunchSummary, now_s: float) -> Iterator[Sample]:
    split = launch.time_split(now_s)
    yield "elapsed_seconds", {}, split.elapsed_s
    if launch.account.steps_known:
        yield "goodput_seconds", {}, split.goodput_s
        yield "recomputed_steps_total", {}, launch.account.steps_recomputed
    for cause, seconds in split.lost_s.items():
        yield "lost_seconds", {"cause": cause}, seconds
    for phase in Phase:
        yield "job_phase", {"phase": phase.value}, phase == launch.phase
    yield "coordinator_restarts_total", {}, max(0, launch.coordinators - 1)
    yield "learning_stopped", {}, launch.account.diagnosis.learning_stopped_at is not None
    if launch.spares is not None:
        yield "spares", {}, len(launch.spares.data.nodes)
    for node, host in launch.hosts.items():
        yield "node_info", {"node": str(node), "host": host}, 1
    if launch.sizes:
        yield "world_size", {}, launch.sizes[-1].data.world_size
        yield "resizes_total", {}, sum(event.data.nodes_before > 0 for event in launch.sizes)
    yield "failed_starts_total", {}, launch.account.failed_starts
    for outcome in CheckOutcome:
        yield "restart_checks_total", {"outcome": outcome.value}, launch.account.checks[outcome]
    causes, sources = dict.fromkeys(_CAUSES, 0), defaultdict(int, dict.fromkeys(_SOURCES, 0))
    phases_s = dict.fromkeys(RECOVERY_PHASES, 0.0)
    for incident in launch.incidents:
        causes[_cause(incident)] += 1
        sources[_source(incident)] += 1
        begin_s = 0.0
        for name in RECOVERY_PHASES:
            end_s = max(begin_s, incident.phases_s.get(name, 0.0))
            phases_s[name] += end_s - begin_s
            begin_s = end_s
    yield from (("incidents_total", {"cause": name}, n) for name, n in causes.items())
    yield from _gpu_error_samples(launch.incidents)
    yield from (("restores_total", {"source": name}, n) for name, n in sources.items())
    yield from (
        ("recovery_phase_seconds_total", {"phase": name}, s) for name, s in phases_s.items()
    )


def _gpu_error_samples(incidents: Sequence[IncidentEvent]) -> Iterator[Sample]:
    counts = Counter(
        (failure.rank, failure.cause if failure.kind == FailureKind.CUDA else "CUDA out of memory")
        for incident in incidents
        for failure in incident.failures
        if failure.kind in GPU_KINDS.values()
    )
    for (rank, error), count in list(counts.items())[-CULPRITS_MAX:]:
        yield "gpu_errors_total", {"rank": str(rank), "error": error}, count


def _diagnosis_samples(found: DiagnosisSummary, now_s: float) -> Iterator[Sample]:
    notified = [finding for finding in found.findings if finding.notified]
    for name, findings in ("verdicts_total", found.findings), ("notified_verdicts_total", notified):
        counts = dict.fromkeys((*SYNDROMES, "other"), 0)
        for finding in findings:
            counts[finding.event.syndrome if finding.event.syndrome in counts else "other"] += 1
        yield from ((name, {"syndrome": syndrome}, n) for syndrome, n in counts.items())
    actions = Counter(event.data.action for event in found.decisions)
    yield from (("numerics_decisions_total", {"action": a.value}, actions[a]) for a in Action)
    yield "spikes_total", {}, len(found.spikes)
    yield "lost_samples", {}, sum(found.skipped.values())
    slow = [finding.event for finding in found.stragglers if finding.is_trouble]
    links = {link for verdict in slow for link in verdict.links}
    of_ranks = [verdict for verdict in slow if verdict.syndrome == "noncommunication_slow"]
    ranks = sorted({rank for verdict in of_ranks for rank in verdict.ranks})
    unlocated = [verdict for verdict in slow if not (verdict.links or verdict in of_ranks)]
    yield "stragglers", {"kind": "rank"}, len(ranks)
    yield "stragglers", {"kind": "link"}, len(links)
    yield "stragglers", {"kind": "network"}, len(unlocated)
    yield from (("rank_slow", {"rank": str(rank)}, 1) for rank in ranks[:CULPRITS_MAX])
    yield "quarantined_nodes", {}, len(found.quarantined)
    for stay in found.quarantined[-CULPRITS_MAX:]:
        yield "node_quarantined", {"node": str(stay.node)}, 1
    if (probe := found.probe) is not None:
        yield "link_probe_age_seconds", {}, max(0.0, now_s - probe.wall_s)
        delays = {(a, b): delay_s if delay_s >= 0 else math.inf for a, b, delay_s in probe.delays}
        for a, b in heapq.nlargest(CULPRITS_MAX, delays, key=delays.__getitem__):
            yield "link_delay_seconds", {"sender": str(a), "receiver": str(b)}, delays[a, b]


def _hardware_samples(found: DiagnosisSummary) -> Iterator[Sample]:
    for kind in HARDWARE_KINDS:
        count = sum(n for (_, one), n in found.hardware_counts.items() if one.kind == kind)
        yield "hardware_findings_total", {"kind": kind}, count
    now = {(node, one.device, one.kind) for node, some in found.hardware.items() for one in some}
    for node, device, kind in sorted(now)[:CULPRITS_MAX]:
        yield "hardware_finding", {"node": str(node), "device": device, "kind": kind}, 1


def _cause(incident: IncidentEvent) -> str:
    if incident.nodes:
        return "node"
    first = min(incident.failures, key=lambda f: (is_consequence(f), f.noticed_ns), default=None)
    return first.kind if first is not None and first.kind in _CAUSES else "other"


def _source(incident: IncidentEvent) -> str:
    if incident.healed_step:
        return "fleet"
    level = incident.restore.level if incident.restore else RestoreLevel.FRESH
    return "disk" if level == RestoreLevel.DURABLE else level


class FleetSource:
    """The metrics of a fleet's coordinator."""

    def __init__(self, directory: Path, since_s: float) -> None:
        self._directory, self._since_s = directory, since_s
        self._events = LogFollower(directory / EVENTS_FILE)
        self._groups: int | None = None
        self._lost = 0

    def samples(self, now_s: float) -> Iterator[Sample]:
        """All samples."""
        for event in map(parse_event, self._events.read()):
            if isinstance(event, FleetEvent) and event.wall_s >= self._since_s:
                self._lost += len(event.lost or ())
                if event.members is not None:
                    self._groups = len(event.members)
        yield "fleet_coordinator_up", {}, coordinator_up(self._directory)
        yield "fleet_groups_lost_total", {}, self._lost
        if self._groups is not None:
            yield "fleet_groups", {}, self._groups

    def close(self) -> None:
        """Close the log."""
        self._events.close()


class RunCollector(Collector):
    """Collects from all sources; one that fails is reported and does not hide the others.

    It prints each series of ``run_info`` once, which the supervisor serves with the exit code.
    """

    def __init__(self, sources: Sequence[JobSource | FleetSource]) -> None:
        self._sources = sources
        self._lock = threading.Lock()
        self._cached: list[Metric] = []
        self._expires_s = 0.0
        self._errors = 0
        self._runs: set[str] = set()

    def collect(self) -> list[Metric]:
        """Called in the thread of each scrape."""
        with self._lock:
            if time.monotonic() >= self._expires_s:
                self._cached = families(self._samples())
                self._expires_s = time.monotonic() + _CACHE_S
                self._print_new_runs()
            return self._cached

    def _print_new_runs(self) -> None:
        runs = [one for one in self._cached if one.name == f"{PREFIX}run_info"]
        for run in (sample for family in runs for sample in family.samples):
            # Run ids, versions and group numbers have no characters that need escaping.
            labels = ",".join(f'{key}="{value}"' for key, value in run.labels.items())
            if labels not in self._runs:
                self._runs.add(labels)
                sys.stdout.write(f"{run.name}{{{labels}}} 1\n")
                sys.stdout.flush()

    def _samples(self) -> Iterator[Sample]:
        for source in self._sources:
            try:
                yield from source.samples(time.time())
            except Exception as error:  # whatever the files hold, the other metrics are served
                if not self._errors:
                    print(f"some metrics can't be read: {error!r}", file=sys.stderr, flush=True)
                self._errors += 1
        yield "exit_code", {}, -1  # the supervisor serves the real one
        yield "exporter_errors_total", {}, self._errors

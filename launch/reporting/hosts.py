"""Which hosts of a job are alive, and how its launches ended, as seen from any host.

Each supervisor keeps a status file in the run directory (``launch/supervisor/host_status.py``).
This module joins those files with the event log and with the processes of this host.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from itertools import zip_longest
from pathlib import Path

from ftrain.launch.common.output.formatting import age_text
from ftrain.launch.common.output.host_names import host_name
from ftrain.launch.common.run_files.run_directory import RunRecord
from ftrain.launch.common.run_files.status_file import (
    FLEET_STATUS_FILE,
    Presence,
    Status,
    read_status_file,
)
from ftrain.launch.reporting.local_nodes import NodeStatus, coordinator_up, read_nodes
from ftrain.launch.reporting.summary import LaunchSummary, RunSummary
from ftrain.recovery.protocol.membership.records import EXIT_SAVED
from ftrain.recovery.protocol.membership.transitions import Phase

LOST = "lost"  # a node's absence, if the coordinator says so
_END_SLACK_S = 10.0  # for which a coordinator may log after its supervisor has given up
_UNREPORTED = "does not report here"


class RunState(StrEnum):
    """Whether a job runs."""

    RUNNING = "running"
    WAITING = "waiting"  # a launch is alive, but it is starting or ending, or lacks nodes
    NOT_RUNNING = "not running"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class HostEnd:
    """How the job ended, as one host has told its user.  Points in time are Unix times."""

    exit_code: int
    reason: str
    began_s: float  # the host's launch
    ended_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class HostRecord:
    """The content of a supervisor's status file."""

    run: RunRecord
    node_rank: int
    hosts: int  # that the job trains on
    began_s: float  # Unix time
    nodes: tuple[NodeStatus, ...] = ()
    losses: dict[int, str] = field(default_factory=dict)  # by rank; JSON numbers lack NaN and inf
    coordinator_up: bool | None = None  # None: another host coordinates
    exit_code: int | None = None  # of this host's launch; the job may go on without it
    ends: tuple[HostEnd, ...] = ()  # also of earlier launches


def host_file(run_dir: Path, node_rank: int) -> Path:
    """Where the host with this node rank keeps its status."""
    return run_dir / "state" / f"host{node_rank}.json"


def read_hosts(run_dir: Path) -> list[Status[HostRecord]]:
    """The status files of all hosts that have used the directory."""
    found = (read_status_file(path, HostRecord) for path in run_dir.glob("state/host*.json"))
    return sorted(filter(None, found), key=lambda host: host.content.node_rank)


def other_coordinator(run_dir: Path, node_rank: int, age_s_max: float) -> str:
    """The name of another host that has recently reported a running coordinator; else ""."""
    for host in read_hosts(run_dir):
        leads = host.content.coordinator_up and host.content.exit_code is None
        is_recent = host.presence is Presence.ALIVE and host.age_s <= age_s_max
        if leads and is_recent and host.content.node_rank != node_rank:
            return host.host
    return ""


def exit_code_of_others(run_dir: Path, node_rank: int, since_s: float) -> int | None:
    """How other hosts have ended the job since Unix time ``since_s``; None while they still run.

    It is 75 if none of them reports here.
    """
    others = [host for host in read_hosts(run_dir) if host.content.node_rank != node_rank]
    ends = [end for host in others for end in host.content.ends if end.ended_s >= since_s]
    if ends:
        return min(ends, key=lambda end: end.ended_s).exit_code
    running = any(h.presence is Presence.ALIVE and h.content.exit_code is None for h in others)
    return None if running else EXIT_SAVED


def fleet_coordinator_up(directory: Path) -> bool:
    """Whether the coordinator that uses this directory of a fleet runs, on whichever host."""
    status = read_status_file(directory / FLEET_STATUS_FILE, str)
    if status is None or status.local:
        return coordinator_up(directory)
    return status.presence is Presence.ALIVE


class JobHosts:
    """The state of a job's hosts and nodes now."""

    def __init__(self, run_dir: Path, summary: RunSummary) -> None:
        self._run_dir, self._summary = run_dir, summary
        hosts = read_hosts(run_dir)
        self.run = max(hosts, key=lambda host: host.written_s).content.run if hosts else None
        self._ends = [end for host in hosts for end in host.content.ends]
        self.launch = summary.latest  # None: the newest launch's log is not here
        if self.launch and any(0 < self.launch.ended_s < host.content.began_s for host in hosts):
            self.launch = None
        self._hosts = [host for host in map(self._settled, hosts) if self._is_current(host)]
        self.nodes = self._read_nodes()
        self.end: HostEnd | None = None  # of the newest launch, if the event log has none
        self.doubt = ""  # why the state is unknown
        self.has_agents = any(node.agent_pid for node in self.nodes)
        if self.has_agents and not (self.launch and self.launch.phase == Phase.GATHERING):
            self.state = RunState.RUNNING
        elif self.has_agents or any(host.presence is Presence.ALIVE for host in self._hosts):
            self.state = RunState.WAITING
        else:
            if self.launch is None or self.launch.exit_code is None:
                self.end = self._newest_end()
                self.doubt = "" if self.end else self._doubt()
            self.state = RunState.UNKNOWN if self.doubt else RunState.NOT_RUNNING

    @property
    def alive(self) -> bool:
        """Whether any host is known to take part."""
        return self.state in (RunState.RUNNING, RunState.WAITING)

    @property
    def coordinator_up(self) -> bool | None:
        """None if its host does not report here."""
        leaders = [host for host in self._hosts if host.content.coordinator_up is not None]
        known = [
            coordinator_up(self._run_dir / "state") if host.local else host.content.coordinator_up
            for host in leaders
            if host.presence is Presence.ALIVE
        ]
        gone = any(host.presence is Presence.GONE for host in leaders)
        return any(known) if known or gone else None

    def add_ends(self) -> None:
        """Complete the summary's launches that ended without their coordinator."""
        launches = list(self._summary.launches.values())
        for launch, later in zip_longest(launches, launches[1:]):
            own = self._end_of(launch.account.began_s, launch.last_event_s)
            if own and later and own.ended_s >= later.account.began_s:
                own = None  # that host has gone on in the later launch, which replaced node 0
            end = self.end if launch is self.launch else own
            if launch.exit_code is None and end is not None:
                launch.exit_code, launch.ended_s = end.exit_code, end.ended_s
                launch.end_reason = end.reason

    def _settled(self, host: Status[HostRecord]) -> Status[HostRecord]:
        """No host outlasts the end of its launch, however recently it has written."""
        launch, record = self._summary.latest, host.content
        over = record.exit_code is not None or (launch and record.began_s < launch.ended_s)
        return replace(host, presence=Presence.GONE) if over else host

    def _is_current(self, host: Status[HostRecord]) -> bool:
        """Whether the status file belongs to the newest launch, and not to an earlier one."""
        launch = self._summary.latest
        if launch is None or host.presence is Presence.ALIVE:
            return True
        return host.written_s >= launch.account.began_s or host.content.node_rank in launch.hosts

    def _read_nodes(self) -> tuple[NodeStatus, ...]:
        launch = self.launch if self.launch and self.launch.exit_code is None else None
        nodes = {node.node: node for node in read_nodes(self._run_dir)}
        for host in self._hosts:
            if not host.local:
                nodes |= {node.node: node for node in _reported_nodes(host)}
        if launch is not None:
            for number, name in self._unreported(launch).items():
                unknown = NodeStatus(number, 0, 0, 0, 0, 0, (), host=name, absence=_UNREPORTED)
                nodes.setdefault(number, unknown)
            for number in launch.lost_nodes:
                node = nodes.get(number)
                if node and (node.age_s is not None or node.absence):
                    nodes[number] = replace(node, ranks=(), absence=LOST)
            back = {node.host for node in nodes.values() if node.agent_pid and not node.absence}
            if len(back) > 1:  # a lost host may have returned as another node
                nodes = {k: n for k, n in nodes.items() if n.absence != LOST or n.host not in back}
        return tuple(nodes[number] for number in sorted(nodes))

    def _unreported(self, launch: LaunchSummary) -> dict[int, str]:
        """The nodes on other hosts that have no status file here."""
        known = {host_name(), *(host.host for host in self._hosts)}
        return {node: name for node, name in launch.hosts.items() if name not in known}

    def _newest_end(self) -> HostEnd | None:
        """A host that was only cut off gives up too, while the others go on."""
        starts = [host.content.began_s for host in self._hosts]
        signs = [
            h.written_s
            for h in self._hosts
            if h.content.coordinator_up and h.content.exit_code is None
        ]
        if self.launch:
            starts.append(self.launch.account.began_s)
            signs.append(self.launch.last_event_s)
        return self._end_of(max(starts, default=0.0), max(starts + signs, default=0.0))

    def _end_of(self, began_s: float, alive_s: float) -> HostEnd | None:
        """The end of the launch with this start and last sign of life, both Unix times."""
        earliest_s = max(began_s, alive_s - _END_SLACK_S)
        ends = (end for end in self._ends if end.began_s <= alive_s and end.ended_s >= earliest_s)
        return max(ends, key=lambda end: end.ended_s, default=None)

    def _doubt(self) -> str:
        if silent := [host for host in self._hosts if host.presence is Presence.SILENT]:
            last = min(silent, key=lambda host: host.age_s)
            return (
                f"no end is recorded, and the last report came from {last.host}"
                f" {age_text(last.age_s)} ago: the job was killed, or its hosts can't write to this"
                " directory; ask the scheduler"
            )
        if self.launch is None:
            elsewhere = any(host.content.hosts > len(self._hosts) for host in self._hosts)
        else:
            elsewhere = bool(self._unreported(self.launch))
        if elsewhere:
            return (
                "no end is recorded, and some of the job's hosts don't report to this directory:"
                " ask there, or give all hosts one --run-dir"
            )
        return ""


def _reported_nodes(host: Status[HostRecord]) -> Iterator[NodeStatus]:
    record = host.content
    absence = f"has left (exit code {record.exit_code})" if record.exit_code is not None else ""
    if host.presence is Presence.SILENT:
        absence = f"unknown: no report for {age_text(host.age_s)}"
    losses = {rank: float(text) for rank, text in record.losses.items()}
    starting = NodeStatus(record.node_rank, 0, 0, 0, 0, 0, (), absence="starting")
    for node in record.nodes or (starting,):
        gone = NodeStatus(node.node, node.incarnation, node.epoch, 0, 0, 0, (), absence=absence)
        ranks = tuple(replace(r, loss=losses.get(r.rank, r.loss)) for r in node.ranks)
        known = replace(node, ranks=ranks) if host.presence is Presence.ALIVE else gone
        yield replace(known, host=host.host, age_s=host.age_s)


def with_spares(
    nodes: Sequence[NodeStatus], world_size: int, spares: Sequence[int]
) -> tuple[NodeStatus, ...]:
    """Mark the nodes that wait: the coordinator's ``spares``, and all beside a full formation."""
    newest = max((node.epoch for node in nodes if node.ranks), default=0)
    whole = sum(len(node.ranks) for node in nodes if node.epoch == newest) >= world_size
    return tuple(
        replace(node, waits=True, ranks=())  # what it had in an earlier epoch is gone
        if (whole or node.node in spares)
        and node.agent_pid
        and not node.absence
        and (node.epoch < newest or not node.ranks)
        else node
        for node in nodes
    )

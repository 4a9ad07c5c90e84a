"""Reports on the job's nodes: their hosts, which are lost, and the spares that are left."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import replace

import msgspec

from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import NodeReport, Notice
from ftrain.launch.common.events import NodesData, SparesData
from ftrain.launch.common.formatting import count_text
from ftrain.launch.common.host_names import host_name, spans_hosts, with_hosts
from ftrain.launch.common.joining import is_spread
from ftrain.launch.reporting.summary import LaunchSummary
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.roster import RAISED_KINDS, name_nodes, name_some
from ftrain.recovery.protocol.membership.transitions import Phase

_POLL_S = 0.5
_QUOTED_MAX = 64


class HostNames:
    """The host of each node, for the coordinator's messages."""

    def __init__(self, job: JobSpec, summary: LaunchSummary) -> None:
        own = [job.config.launch.node_rank] if is_spread(job) else range(job.all_nodes)
        self.hosts = summary.hosts | dict.fromkeys(own, host_name())
        self._shown = self.hosts if spans_hosts(job) else {}
        self._replaced: dict[int, str] = {}  # former hosts, until their incident is closed
        self._quoted: deque[str] = deque(maxlen=_QUOTED_MAX)

    def joined(self, node: int, names: Mapping[int, str], *, member: bool) -> str:
        """Take an admitted host's names; returns a message if it replaces another host."""
        before = self.hosts.get(node)
        for known, host in names.items():
            if known == node or known not in self.hosts:
                self.hosts[known] = host
        if before is None or before == self.hosts[node]:
            return ""
        if member:
            self._replaced.setdefault(node, before)
        return f"ftrain: node {node} now runs on {self.hosts[node]}, in place of {before}"

    def hear(self, report: NodeReport) -> None:
        """Remember the script's error messages, which must be quoted as they are."""
        for failure in report.failures:
            cause = failure.cause.partition("\n")[0].rstrip(".")
            if failure.kind in RAISED_KINDS and cause not in self._quoted:
                self._quoted.append(cause)

    def name(self, text: str) -> str:
        """``text`` with the hosts of the nodes that it mentions."""
        return with_hosts(text, self._shown, replaced=self._replaced, quoted=tuple(self._quoted))

    def name_notice(self, notice: Notice) -> Notice:
        """Add host names to a notice's text, and to a wait's data, which supervisors format."""
        data = notice.data
        if notice.kind == "wait" and isinstance(node := data["node"], int):
            data = {**data, "what": self.name(str(data["what"])), "host": self._shown.get(node, "")}
        return replace(notice, text=self.name(notice.text), data=data)

    def close_incident(self, cause: str) -> str:
        """The incident's ``cause`` with the hosts on which it happened."""
        hosts, self._replaced = self._shown and self._shown | self._replaced, {}
        return with_hosts(cause, hosts, quoted=self._quoted)


class NodeChanges:
    """Logs the nodes' hosts and losses, and announces changes of the spares."""

    def __init__(
        self,
        job: JobSpec,
        machine: Membership,
        names: HostNames,
        summary: LaunchSummary,
        announce: Callable[[Notice], None],
    ) -> None:
        self._job, self._machine, self._names = job, machine, names
        self._summary, self._announce = summary, announce
        # A new coordinator of a running job gives each node one lease to report.
        self._took_over = machine.hard.formation is not None
        self._heard_s = time.monotonic() + self._took_over * job.config.detection.node_lease_s

    async def run(self) -> None:
        """Report until cancelled."""
        while self._machine.phase is not Phase.FINISHED:
            self.look(time.monotonic())
            await asyncio.sleep(_POLL_S)

    def look(self, now_s: float) -> None:
        """Report what has changed."""
        machine, logged, known = self._machine, self._summary, self._names.hosts
        hosts = tuple(sorted(known.items() - logged.hosts.items()))
        heard = {report.node for report in machine.reports}
        if self._took_over and now_s >= self._heard_s:
            heard.update(known)
        lost = tuple(node for node in sorted(heard | {*logged.lost_nodes}) if machine.absence(node))
        if hosts or lost != logged.lost_nodes:
            self._announce(Notice("nodes", "", msgspec.to_builtins(NodesData(hosts, lost))))
        if self._job.spares and machine.phase is Phase.RUNNING and now_s >= self._heard_s:
            self._look_at_spares(lost)

    def _look_at_spares(self, absent: tuple[int, ...]) -> None:
        machine, last = self._machine, self._summary.spares
        spares, before = tuple(machine.spares), last.data.nodes if last else ()
        if last and spares == before:
            return
        lost = tuple(node for node in before if node in absent)
        parts = [f"spare node {node} {self._loss(node)}" for node in lost]
        parts = [name_some(parts, "; ")] if lost else []
        if not spares and (before or self._took_over):
            then = "shrink the job" if self._job.elastic else "pause the job until it is replaced"
            parts.append(f"no spare is left, so the next lost node may {then}")
        elif lost:
            parts.append(f"{count_text(len(spares), 'spare')} left")
        elif last and last.text and not before:
            parts.append(f"the job has a spare again: {name_nodes(spares)}")
        data = msgspec.to_builtins(SparesData(spares, lost))
        self._announce(Notice("spares", "; ".join(parts), data))

    def _loss(self, node: int) -> str:
        why = self._machine.absence(node)
        return why if why.startswith("was lost") else "was lost: it did not report again"

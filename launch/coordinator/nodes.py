"""Knows the host of each node, and adds its name to the coordinator's messages."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import replace

from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import NodeReport, Notice
from ftrain.launch.common.output.host_names import host_name, spans_hosts, with_hosts
from ftrain.launch.common.validation.joining import is_spread
from ftrain.launch.reporting.summary import LaunchSummary
from ftrain.recovery.protocol.membership.roster import RAISED_KINDS, failure_text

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
            cause = failure_text(failure).rstrip(".")
            if (failure.kind in RAISED_KINDS or failure.error) and cause not in self._quoted:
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

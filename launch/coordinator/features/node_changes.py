"""Reports on the job's nodes: their hosts, which are lost, and the spares that are left."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Self

import msgspec

from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import Notice
from ftrain.comms.timers import sleep_aligned
from ftrain.launch.common.output.formatting import count_text
from ftrain.launch.common.run_files.events import NodesData, SparesData
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.coordinator.nodes import HostNames
from ftrain.launch.reporting.summary import LaunchSummary
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.roster import name_nodes, name_some
from ftrain.recovery.protocol.membership.transitions import Phase

_POLL_S = 0.5


class NodeChanges(JobFeature):
    """Logs the nodes' hosts and losses, and announces changes of the spares."""

    def __init__(
        self,
        job: JobSpec,
        machine: Membership,
        names: HostNames,
        summary: LaunchSummary,
        announce: Callable[[Notice], None],
    ) -> None:
        self._spec = job
        self._machine = machine
        self._names = names
        self._summary = summary
        self._announce = announce
        # A new coordinator of a running job gives each node one lease to report.
        self._took_over = machine.hard.formation is not None
        wait_s = job.config.detection.node_lease_s if self._took_over else 0.0
        self._heard_s = time.monotonic() + wait_s

    @classmethod
    def for_job(cls, job: JobContext) -> Self:
        """Compare the machine's nodes with what the log has."""
        return cls(job.spec, job.machine, job.log.names, job.log.summary, job.log.announce)

    async def run(self) -> None:
        """Report until cancelled."""
        while self._machine.phase is not Phase.FINISHED:
            self.look(time.monotonic())
            await sleep_aligned(_POLL_S)

    def look(self, now_s: float) -> None:
        """Report what has changed."""
        machine = self._machine
        logged = self._summary
        known = self._names.hosts
        hosts = tuple(sorted(known.items() - logged.hosts.items()))
        heard = {report.node for report in machine.reports}
        if self._took_over and now_s >= self._heard_s:
            heard.update(known)
        lost = tuple(node for node in sorted(heard | {*logged.lost_nodes}) if machine.absence(node))
        if hosts or lost != logged.lost_nodes:
            self._announce(Notice("nodes", "", msgspec.to_builtins(NodesData(hosts, lost))))
        # A node on trial becomes a spare if the script is at fault, so none is known to be used up.
        settled = machine.phase is Phase.RUNNING and not machine.has_trial
        if self._spec.spares and settled and now_s >= self._heard_s:
            self._look_at_spares(lost)

    def _look_at_spares(self, absent: tuple[int, ...]) -> None:
        machine = self._machine
        last = self._summary.spares
        spares = tuple(machine.spares)
        before = last.data.nodes if last else ()
        if last and spares == before:
            return
        lost = tuple(node for node in before if node in absent)
        parts = [f"spare node {node} {self._loss(node)}" for node in lost]
        parts = [name_some(parts, "; ")] if lost else []
        if not spares and (before or self._took_over):
            then = "shrink the job" if self._spec.elastic else "pause the job until it is replaced"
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

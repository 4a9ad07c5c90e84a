"""Takes the nodes whose GPUs need a reset out of the job, but never interrupts ranks that train."""

from __future__ import annotations

from collections.abc import Collection

from ftrain.comms.protocol.messages import NodeReport
from ftrain.recovery.protocol.membership.decisions import Replace
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.quarantine import Quarantined
from ftrain.recovery.protocol.membership.roster import Trouble
from ftrain.recovery.protocol.membership.transitions import Phase


class Resets:
    """Knows which nodes say that a GPU needs a reset, and quarantines them where that is safe."""

    def __init__(self, nodes: JobNodes) -> None:
        self._nodes = nodes
        self._need_reset: set[int] = set()

    def hear(self, report: NodeReport) -> None:
        """Take a node's newest report."""
        if report.needs_reset:
            self._need_reset.add(report.node)
        else:
            self._need_reset.discard(report.node)

    def watch(self, phase: Phase) -> Replace | None:
        """Quarantine the nodes that have no running ranks, in a job that goes on."""
        if not self._need_reset:
            return None
        if phase is Phase.GATHERING:
            self.take_out(self._need_reset)
        elif phase is Phase.RUNNING:
            self.take_out(self._need_reset.difference(self._nodes.members))
        elif phase is Phase.STARTING:
            return self._check_start()
        return None

    def take_out(self, among: Collection[int], *, explain: bool = False) -> list[Quarantined]:
        """Quarantine the nodes ``among`` these that need a reset, if the job can do without."""
        nodes = self._nodes
        if self._need_reset.isdisjoint(among):
            return []
        return nodes.quarantine.await_resets(among, nodes.staying(), nodes.size, explain=explain)

    def _check_start(self) -> Replace | None:
        """A start does not wait for the GPUs' readings, so one may arrive before the first step."""
        nodes = self._nodes
        if nodes.trouble(started=False) or any(map(nodes.has_started, nodes.member_reports())):
            return None
        entries = self.take_out(self._need_reset, explain=not nodes.roster.unheard())
        members = nodes.members
        leaving = tuple((e.node, f"was replaced: {e.cause}") for e in entries if e.node in members)
        return Replace(Trouble(nodes=leaving), -1) if leaving else None

"""Which nodes have the job's ranks, which could have them, and how far the ranks have come."""

from __future__ import annotations

from collections.abc import Sequence

from ftrain.comms.protocol.messages import (
    MemoryLevel,
    NodeGone,
    NodePlace,
    NodeReport,
    NodeState,
)
from ftrain.recovery.protocol.membership import saving, step_down
from ftrain.recovery.protocol.membership.drain import Drains, is_dispensable
from ftrain.recovery.protocol.membership.handover import keeping
from ftrain.recovery.protocol.membership.journal import Journal
from ftrain.recovery.protocol.membership.quarantine import Quarantine, Quarantined
from ftrain.recovery.protocol.membership.roster import AT_REST, Roster, Trouble, name_some
from ftrain.recovery.protocol.membership.transitions import Phase


class JobNodes:
    """Answers the rules' questions about the nodes, from their reports.  It decides nothing.

    It joins three views of a node: whether it is present (``roster``), whether it may run ranks
    (``quarantine``), and whether it wants to leave (``drains``).  Of the ``journal`` it only reads
    the state.  ``size`` is the number of nodes with which the job was launched.
    """

    def __init__(
        self, journal: Journal, roster: Roster, quarantine: Quarantine, drains: Drains, size: int
    ) -> None:
        self.roster = roster
        self.quarantine = quarantine
        self.drains = drains
        self.committed = saving.Committed()
        formation = journal.hard.formation
        # These are the members' places in the generation that was granted last.
        self.places: tuple[NodePlace, ...] = formation.places if formation else ()
        # These are the highest step boundary that a rank has reached in this generation, and the
        # highest one at which a rank has begun a snapshot.
        self.reached_step = 0
        self.kept_step = 0
        self._has_gone_back = False
        self._journal = journal
        self._launched_size = size

    # ------------------------------------------------------------------ inputs

    def hear(self, report: NodeReport) -> bool:
        """Take a report, unless a newer one is known; returns whether it was taken."""
        if not self.roster.accept(report):
            return False
        self.committed.hear(report)
        if report.epoch == self._journal.hard.epoch:
            if self.went_back(report) and not self._has_gone_back:
                self.resume_from(report.phases.began_step)
                self._has_gone_back = True
            self.reached_step = max(self.reached_step, report.step_max)
            self.kept_step = max(self.kept_step, report.kept_max)
        return True

    def hear_gone(self, gone: NodeGone) -> None:
        """Record an agent's end, unless a successor has ranks: new coordinators hear old news."""
        if not any(p.node == gone.node and p.incarnation > gone.incarnation for p in self.places):
            self.roster.gone(gone)

    def resume_from(self, step: int) -> None:
        """A new generation begins at ``step``."""
        self.reached_step = step
        self.kept_step = step
        self._has_gone_back = False

    def went_back(self, report: NodeReport) -> bool:
        """Whether the node's ranks train from an earlier step than this generation has restored,
        because they have taken their fleet's state."""
        hard = self._journal.hard
        restored = hard.formation.restore.version if hard.formation else None
        trains = report.phases.stepped_ns > 0 and report.updates.step_offset is not None
        is_earlier = restored is not None and report.phases.began_step < restored.step
        return report.epoch == hard.epoch and trains and is_earlier

    def next_generation(self) -> int:
        """A number above every generation that the disk or a present node knows of."""
        return max(self._journal.hard.epoch, *(r.epoch for r in self.roster.present())) + 1

    # ------------------------------------------------------------------ the members

    @property
    def size(self) -> int:
        """The number of nodes that a generation has."""
        return len(self._journal.hard.seats) or self._launched_size

    @property
    def members(self) -> tuple[int, ...]:
        """The nodes of the present generation, or else of the last one, in rank order."""
        granted = tuple(place.node for place in self.places)
        return granted or self._journal.hard.seats or tuple(range(self.size))

    def member_reports(self) -> tuple[NodeReport, ...]:
        """The newest report of each member that was heard of, in rank order."""
        return self.roster.reports(self.members)

    @property
    def counted_step(self) -> int:
        """The optimizer steps of a script that runs no Session loop; else -1."""
        generation = self._journal.hard.epoch
        current = (report for report in self.member_reports() if report.epoch == generation)
        return max((report.counted_step for report in current), default=-1)

    @property
    def runs_without_session(self) -> bool:
        """Whether the script runs no Session loop, or is starting and may never run one."""
        hard = self._journal.hard
        if self.counted_step >= 0:
            return True
        if hard.formation is None or hard.formation.restore.version is not None:
            return False
        reports = self.member_reports()
        is_starting = all(r.epoch == hard.epoch and r.updates.step_offset is None for r in reports)
        return is_starting and any(report.without_session for report in reports)

    @property
    def furthest_step(self) -> int:
        """The step that the ranks have reached, with or without a Session loop."""
        return max(self.reached_step, self.counted_step)

    def has_started(self, report: NodeReport) -> bool:
        """Whether the node's ranks have done a step of the current generation, or have ended."""
        started = report.state in (NodeState.RUNNING, NodeState.DONE)
        return started and report.epoch == self._journal.hard.epoch

    def all_done(self) -> bool:
        """Whether every member's ranks have exited without an error."""
        return all(report.state is NodeState.DONE for report in self.member_reports())

    def any_done(self) -> bool:
        """Whether some member's ranks have exited without an error."""
        return any(report.state is NodeState.DONE for report in self.member_reports())

    def finished(self) -> bool:
        """Whether every rank has come to the end of the script, without being told to stop."""
        return self.all_done() and all(report.stopped_at < 0 for report in self.member_reports())

    def trouble(self, *, started: bool) -> Trouble:
        """What keeps the members from running the generation.  ``started``: all were in it."""
        hard = self._journal.hard
        parks = bool(hard.leaving)
        return self.roster.trouble(self.places, hard.epoch, started=started, parks=parks)

    # ------------------------------------------------------------------ all nodes

    def staying(self) -> list[NodeReport]:
        """The reports of the nodes that are present and have not asked to leave."""
        return [r for r in self.roster.present() if not (r.signals and self.drains.asked(r))]

    def admitted(self) -> list[int]:
        """The nodes that may be given ranks now."""
        return self.quarantine.admitted(self.staying())

    def spares(self) -> list[int]:
        """The nodes that could take a member's place now."""
        return self.quarantine.spares(self.staying(), self.members)

    def broken(self) -> list[Quarantined]:
        """The present nodes whose hardware counts as broken."""
        entries = {entry.node: entry for entry in self.quarantine.state.nodes}
        present = self.roster.present(sorted(entries))
        return [entries[one.node] for one in present if entries[one.node].is_broken(one)]

    @staticmethod
    def describe_broken(broken: Sequence[Quarantined]) -> str:
        """Name these nodes, each with its evidence."""
        texts = [
            f"node {e.node} has broken hardware ({e.evidence.text})" for e in broken if e.evidence
        ]
        return name_some(texts, "; ")

    def racks(self) -> dict[int, str]:
        """Each node's rack, where known.  A lost member has that of its last generation."""
        reported = {report.node: report.rack for report in self.roster.reports() if report.rack}
        return dict(self._journal.hard.racks) | reported

    def why_missing(self, node: int) -> str:
        """Why a node is not admitted, in words."""
        if absence := self.roster.absence(node):
            return f"node {node} {absence}"
        if node in self.drains.longer_than(0):
            return f"node {node} is draining"
        if entry := self.quarantine.entry(node):
            state = "quarantined" if entry.trial_step < 0 else "left out on trial"
            return f"node {node} is {state} ({entry.cause})"
        return f"node {node} is running its health check"

    def may_leave(self, report: NodeReport) -> bool:
        """Whether the job can do without a draining node, and without its snapshots."""
        if not self.drains.asked(report):
            return False
        if report.node in self.members or report.node in self._journal.hard.seats:
            return False
        return report.state in AT_REST and is_dispensable(report, self.committed.newest)

    # ------------------------------------------------------------------ their snapshots

    def may_donate(self, report: NodeReport) -> bool:
        """Whether new ranks on other nodes may read this node's snapshots."""
        reachable = report.smp_address not in ("", *self._journal.hard.unreachable)
        return reachable and any(h.whole for h in report.held) and not self.may_leave(report)

    def donors(self, phase: Phase) -> list[int]:
        """The nodes whose snapshots the new ranks may still have to read."""
        formation = self._journal.hard.formation
        if formation is None or phase in (Phase.RUNNING, Phase.PAUSING):
            return []
        return [donor.node for donor in formation.donors]

    def of_this_size(self, report: NodeReport) -> NodeReport:
        """The report without the snapshots and parity from before the job was resized."""
        first = self._journal.hard.size.first_epoch
        return keeping(report, lambda version: version.epoch >= first) if first else report

    def with_useful_snapshots(self, reports: tuple[NodeReport, ...]) -> tuple[NodeReport, ...]:
        """The reports, less the saved snapshots if the job has to give their memory back."""
        hard = self._journal.hard
        if hard.memory is not MemoryLevel.CHECKPOINTS:
            return reports
        return step_down.unsaved(reports, hard.durable)

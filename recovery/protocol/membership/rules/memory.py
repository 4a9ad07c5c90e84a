"""Decides what is saved before snapshots give their memory back (``step_down.py``).

After the last step down, all later generations run without snapshots, and the ranks publish
checkpoints themselves.
"""

from __future__ import annotations

from collections.abc import Sequence

from ftrain.comms.protocol.messages import MemoryLevel, NodeReport
from ftrain.recovery.protocol.membership import step_down
from ftrain.recovery.protocol.membership.decisions import Decision, Restart
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.journal import Journal
from ftrain.recovery.protocol.membership.roster import Trouble
from ftrain.recovery.protocol.membership.rules.checkpoints import Checkpoints
from ftrain.recovery.protocol.membership.rules.handovers import Handovers
from ftrain.recovery.protocol.membership.transitions import Phase


class MemoryRules:
    """Follows the nodes' memory levels, and checkpoints the state before it loses protection."""

    def __init__(
        self, journal: Journal, nodes: JobNodes, checkpoints: Checkpoints, handovers: Handovers
    ) -> None:
        self._journal = journal
        self._nodes = nodes
        self._checkpoints = checkpoints
        self._handovers = handovers
        # Before snapshots end, the ranks checkpoint a step after this one.
        self._short_at_step = -1

    def hear(self, phase: Phase, report: NodeReport) -> None:
        """Follow a node's level.  If the job has just lost its parity, checkpoint at once."""
        journal = self._journal
        before = journal.hard.memory
        journal.hard = step_down.follow_near_limit(journal.hard, report)
        journal.hard, warning = step_down.hear(journal.hard, report)
        if warning:
            journal.say("warning", warning)
        lost_parity = journal.hard.memory <= MemoryLevel.NO_PARITY < before
        short = report.memory.short and not report.memory.killed
        if lost_parity and short and self._handovers.enabled:
            self._checkpoints.save_newest(phase)

    def end_snapshots(self) -> Restart | None:
        """Have the running ranks checkpoint their state, then restart them without snapshots."""
        nodes = self._nodes
        hard = self._journal.hard
        if not step_down.ends_snapshots(hard) or nodes.any_done():
            return None
        if self._short_at_step < 0 and self._checkpoints.save_next(Phase.RUNNING):
            self._short_at_step = nodes.reached_step
        # Ranks that take no step after the checkpoint may be saving their result, so they are
        # left alone.
        saved_step = hard.durable.step if hard.durable is not None else 0
        if not 0 <= self._short_at_step < saved_step < nodes.reached_step:
            return None
        node = min(nodes.member_reports(), key=lambda report: report.memory.level).node
        why = "ran short of memory"
        return Restart(Trouble(nodes=((node, why),)), f"node {node} {why}")

    def before_start(self) -> Decision | None:
        """Step down for nodes that were killed near their limit.  Save the newest snapshot before
        the first generation without snapshots frees it."""
        journal = self._journal
        journal.hard, warning = step_down.after_unseen_kills(journal.hard)
        if warning:
            journal.say("warning", warning)
        if not step_down.ends_snapshots(journal.hard):
            return None
        return self._handovers.try_to_save()

    def choose_level(self, generation: int, members: Sequence[NodeReport]) -> None:
        """Record the memory level of a new generation, and whether it has snapshots."""
        journal = self._journal
        journal.hard, warning = step_down.recall(journal.hard, members)
        if warning:
            journal.say("warning", warning, {"epoch": generation})
        if step_down.ends_snapshots(journal.hard):
            journal.update(snapshots=False)

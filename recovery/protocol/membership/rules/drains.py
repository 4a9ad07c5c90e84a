"""Decides whether a member that got SIGTERM or a cloud's notice is replaced, or stops the job.

A replacement goes through ``swaps.py``, and then waits for its snapshot in ``pauses.py``.  The node
is dismissed once newer snapshots have superseded its own (``JobNodes.may_leave``).
"""

from __future__ import annotations

from ftrain.recovery.protocol.membership.decisions import AskStop, Replace
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.journal import Journal
from ftrain.recovery.protocol.membership.pause import PauseClock
from ftrain.recovery.protocol.membership.roster import Trouble
from ftrain.recovery.protocol.membership.rules.swaps import pauses_to_swap
from ftrain.recovery.protocol.membership.transitions import Phase

# Hosts that are preempted together hear of it within this time.
_NOTICE_DELAY_S = 1.0


class DrainRules:
    """Acts on a member that has been draining for ``delay_ticks``.

    The delay tells a drain from a stop, in which every node gets the signal.
    """

    def __init__(
        self, journal: Journal, nodes: JobNodes, clock: PauseClock, delay_ticks: int
    ) -> None:
        self._journal = journal
        self._nodes = nodes
        self._clock = clock
        self._delay_ticks = (
            delay_ticks if delay_ticks >= 0 else round(_NOTICE_DELAY_S / clock.tick_s)
        )

    def tick(self, phase: Phase) -> Replace | AskStop | None:
        """Move the ranks of draining nodes elsewhere, or else stop the job."""
        nodes = self._nodes
        drains = nodes.drains
        hard = self._journal.hard
        drains.tick(report for report in nodes.roster.present() if report.signals)
        if not drains.longer_than(0) or hard.ending or phase in (Phase.RECOVERING, Phase.FINISHED):
            return None
        can_shrink = self._can_shrink()
        needed = self._needed(phase, can_shrink=can_shrink)
        if late := [n for n in drains.longer_than(0) if n in needed and self._is_late(n)]:
            return self._stop(late[0], ", and no spare took over in time")
        members = set(nodes.members)
        leaving = [node for node in drains.longer_than(self._delay_ticks) if node in members]
        if not leaving:
            return None
        if not drains.movable:
            return self._stop(leaving[0])
        if not (can_shrink or self._has_spares()):
            # A node that a new coordinator has not heard of yet may be a spare.
            if nodes.roster.unheard():
                return None
            return self._stop(leaving[0])
        trains = phase in (Phase.STARTING, Phase.RUNNING) or pauses_to_swap(phase, hard)
        if not trains or nodes.any_done():
            return None
        causes = tuple((node, f"was drained ({drains.cause(node)})") for node in leaving)
        set_up_ticks = min(self._set_up_ticks(node) for node in leaving)
        return Replace(Trouble(nodes=causes), set_up_ticks)

    def _set_up_ticks(self, node: int) -> int:
        """The spares get a quarter of the period for their set-up."""
        clock = self._nodes.drains.clock(node, self._clock)
        # Nobody can make a notice longer, so a long save must not leave the pause without time.
        return min(clock.grace_ticks // 4, clock.usable_ticks // (2 if clock.noticed else 1))

    def _is_late(self, node: int) -> bool:
        """Whether only the time for a save is left."""
        clock = self._nodes.drains.clock(node, self._clock)
        # The estimate allows for two writes.  If not even one fits into the notice, a stop would
        # only end a job that can recover from the node's loss.
        if clock.noticed and clock.save_ticks > 2 * clock.grace_ticks:
            return False
        return clock.stop_ticks > clock.usable_ticks

    def _stop(self, node: int, detail: str = "") -> AskStop:
        drains = self._nodes.drains
        return AskStop(f"{drains.cause(node)} at node {node}{detail}", drains.is_noticed(node))

    def _needed(self, phase: Phase, *, can_shrink: bool) -> set[int]:
        """The nodes that the job still depends on."""
        hard = self._journal.hard
        needed = set(self._nodes.donors(phase))
        # A job that can shrink saves in a handover anyway, so it need not stop for a member.
        if can_shrink:
            return needed
        needed.update(self._nodes.members)
        # Until the generation is planned, any member of the last one may have to donate.
        if hard.formation is None:
            needed.update(hard.seats)
        return needed

    def _can_shrink(self) -> bool:
        """Whether the job is elastic, and has enough nodes without the draining ones."""
        nodes = self._nodes
        nodes_min = nodes.quarantine.nodes_min
        if not (nodes_min and self._journal.hard.takes_snapshots):
            return False
        usable = [r for r in nodes.staying() if not (r.unhealthy or nodes.quarantine.entry(r.node))]
        return len(usable) >= nodes_min

    def _has_spares(self) -> bool:
        """Whether there is a spare for each draining member, and a snapshot to give it."""
        nodes = self._nodes
        members = set(nodes.members)
        recallable = nodes.quarantine.reserves(nodes.staying(), 0)
        spares = len(nodes.spares()) + sum(entry.node not in members for entry in recallable)
        wanted = len(members.intersection(nodes.drains.longer_than(0)))
        # The count is 0 once this drain has signalled a script that is still starting.
        return spares >= wanted and nodes.counted_step <= 0 and self._journal.hard.takes_snapshots

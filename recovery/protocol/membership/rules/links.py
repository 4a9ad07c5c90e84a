"""Decides what follows when a member can't reach a node whose snapshots or ranks it needs.

The member gives way to another spare.  Without one, a handover brings it the state.  If its ranks
fail then too, the job waits.  ``cuts.py`` finds such links.
"""

from __future__ import annotations

import math

from ftrain.comms.protocol.waits import Wait
from ftrain.recovery.protocol.membership import phase_waits
from ftrain.recovery.protocol.membership.cuts import CUT_S, Cuts, Link
from ftrain.recovery.protocol.membership.decisions import AskStop, Decision, Restart, Stay
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.journal import Journal
from ftrain.recovery.protocol.membership.roster import Trouble
from ftrain.recovery.protocol.membership.rules.handovers import Handovers
from ftrain.recovery.protocol.membership.transitions import Phase


class Links:
    """Acts on the link that has held up a member's restore for longest."""

    def __init__(
        self, journal: Journal, nodes: JobNodes, handovers: Handovers, tick_s: float
    ) -> None:
        self._journal = journal
        self._nodes = nodes
        self._handovers = handovers
        self._cuts = Cuts(nodes.roster, tick_s)

    def suspect(self) -> Link | None:
        """The link of a member that has been stalled for longest, if there is one."""
        return self._cuts.suspect(self._nodes.members, self._nodes.quarantine.cut_off)

    def tick(self, phase: Phase) -> AskStop | None:
        """Wait for a cut link as long as for a lost node, and then stop the job."""
        self._cuts.tick()
        waits = phase in (Phase.GATHERING, Phase.STARTING)
        if waits and (link := self.suspect()) and self._left_ticks(link) < 0:
            return AskStop(f"{link}, and no spare came within launch.replace_timeout_s")
        return None

    def granted(self) -> None:
        """A generation begins, which gets the whole time to try each link again."""
        self._cuts.started()

    def check_start(self) -> Restart | None:
        """End a start that needs a link that is cut, or that another spare can do without it."""
        nodes = self._nodes
        link = self.suspect()
        if link is None or not self._cuts.is_cut(link):
            return None
        formation = self._journal.hard.formation
        needed = formation is not None and link.peer in formation.restore.needed_by(link.node)
        replaceable = not nodes.quarantine.swap_refusal(nodes.staying(), nodes.members)
        if needed or replaceable:
            return Restart(Trouble(nodes=((link.node, f"can't reach node {link.peer}"),)))
        return None

    def before_start(self) -> Decision | None:
        """Act on a suspect link while no rank is alive; None once the next start may begin."""
        quarantine = self._nodes.quarantine
        link = self.suspect()
        if link is None or quarantine.entry(link.node):
            return None
        if not self._cuts.is_cut(link):
            return Stay(str(link))
        present = self._nodes.staying()
        members = self._nodes.members
        # If an earlier spare could not reach the peer either, the peer is to blame.  It can be
        # replaced once a checkpoint has made its snapshots unnecessary.
        blames_peer = link.peer in members and quarantine.cut_off_from(link.peer, present)
        if blames_peer and self._handovers.enabled:
            if handover := self._handovers.try_to_save():
                return handover
            if self._handovers.settled:
                quarantine.swap_unreachable(link.peer, present)
                return Stay()
        refusal = quarantine.swap_cut_off(link.node, link.peer, present, members)
        if not refusal:
            # The spare gets its node rank after the machine's next input.
            return Stay()
        self._announce(link, refusal)
        if link.tried and link.stalled_ticks < self._cuts.retry_ticks:
            return Stay(str(link))
        return self._handovers.try_to_save() if self._handovers.enabled else None

    def wait(self, phase: Phase, tick_s: float, after_s: float = 0.0) -> Wait | None:
        """Describe the wait for a link that has been stalled for at least ``after_s``."""
        link = self.suspect()
        if link is None or self._journal.hard.ending or link.stalled_ticks * tick_s < after_s:
            return None
        if link.tried:
            left_s = self._left_ticks(link) * tick_s
            return phase_waits.for_cut_link(link, left_s, starting=phase is Phase.STARTING)
        left_s = max(0, self._cuts.cut_ticks - link.stalled_ticks) * tick_s
        return phase_waits.for_suspect_link(link, left_s)

    def _left_ticks(self, link: Link) -> float:
        limit = self._nodes.quarantine.policy.replace_ticks
        return limit - link.ticks if limit and link.tried else math.inf

    def _announce(self, link: Link, refusal: str) -> None:
        if link.announced:
            return
        link.announced = True
        then = "the job keeps the newest snapshot, and waits for the link or a spare"
        if self._handovers.enabled:
            then = "the job saves the newest snapshot, and starts the ranks from there"
        text = f"{link} for {CUT_S:g} s, and {refusal}: {then}. Check the network between them"
        self._journal.say("warning", text)

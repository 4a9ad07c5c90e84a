"""The coordinator's side of a rollback in place: brings all ranks to one step boundary.

There the ranks close their generation and **park**: the processes stay, use no snapshot and no
collective, and wait for the next generation.  Nothing here is persisted.  A coordinator that does
not know of parked ranks orders an ordinary stop, which kills them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ftrain.comms.membership.protocol.effects import ParkedRanks
from ftrain.comms.protocol.messages import Directive, Formation, NodeReport, NodeState, Order


@dataclass(slots=True)
class Parking:
    """One attempt to park the ranks of ``formation``."""

    formation: Formation
    ticks_left: int
    stop_step: int = -1

    def advance(self, reports: Sequence[NodeReport]) -> bool:
        """Take the reports of the nodes that may run ranks; returns whether parking can go on."""
        members = self._members(reports)
        if len(members) < len(self.formation.places) or self.ticks_left < 0:
            return False
        if self.stop_step < 0 and all(report.pausing for report in members):
            self.stop_step = max(b for r in members for b in (r.step_max, *r.boundaries))
        return True

    def parked(self, reports: Sequence[NodeReport]) -> ParkedRanks | None:
        """The parked ranks, once that is all of them."""
        members = [r for r in self._members(reports) if r.state is NodeState.PARKED]
        if len(members) < len(self.formation.places):
            return None
        return ParkedRanks(self.formation, max(report.earliest_step for report in members))

    def directive(self, reason: str) -> Directive:
        """What the members are told in place of a stop."""
        order = Order.PAUSE if self.stop_step < 0 else Order.STOP_AT
        return Directive(
            self.formation.epoch, order, stop_step=self.stop_step, reason=reason, park=True
        )

    def _members(self, reports: Sequence[NodeReport]) -> list[NodeReport]:
        agents = {(place.node, place.incarnation) for place in self.formation.places}
        return [
            r
            for r in reports
            if r.can_park and r.epoch == self.formation.epoch and (r.node, r.incarnation) in agents
        ]

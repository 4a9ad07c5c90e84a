"""The coordinator's side of a recovery in place: brings the ranks to a step boundary.

There the ranks close their generation and **park**: the processes stay, use no snapshot and no
collective, and wait for the next generation.  Nothing here is persisted.  A coordinator that does
not know of parked ranks orders an ordinary stop, which kills them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ftrain.comms.membership.protocol.effects import ParkedRanks
from ftrain.comms.membership.protocol.roster import is_at_rest
from ftrain.comms.protocol.messages import (
    Directive,
    FailureKind,
    Formation,
    NodeReport,
    NodeState,
    Order,
    Park,
)

# After the others, a surviving process may be as wrong as the one that failed.
_OF_ONE_RANK = (
    *(FailureKind.SIGNAL, FailureKind.EXIT, FailureKind.EXCEPTION, FailureKind.OOM),
    *(FailureKind.STOPPED, FailureKind.GIL, FailureKind.STALL),
    *(FailureKind.CUDA, FailureKind.CUDA_OOM),
)
_TOO_SLOW = "the ranks did not reach a step boundary within detection.stop_timeout_s"


@dataclass(slots=True)
class Parking:
    """One attempt to park all ranks of ``formation``, at a boundary that they agree on."""

    formation: Formation
    ticks_left: int
    reason: Park = Park.ROLLBACK
    stop_step: int = -1
    obstacle: str = ""  # why the attempt has failed

    def advance(self, reports: Sequence[NodeReport]) -> bool:
        """Take the reports of the nodes that may run ranks; returns whether parking can go on."""
        members = self._members(reports)
        if len(members) < len(self.formation.places):
            self.obstacle = self._refusal(reports) or "a rank or node failed meanwhile"
        elif self.ticks_left < 0:
            self.obstacle = _TOO_SLOW
        elif self.stop_step < 0 and all(report.pausing for report in members):
            self.stop_step = max(b for r in members for b in (r.step_max, *r.boundaries))
        return not self.obstacle

    def parked(self, reports: Sequence[NodeReport]) -> ParkedRanks | None:
        """The parked ranks, once that is all of them."""
        members = [r for r in self._members(reports) if r.state is NodeState.PARKED]
        return self._summary(members) if len(members) == len(self.formation.places) else None

    def directive(self, reason: str) -> Directive:
        """What the members are told in place of a stop."""
        order = Order.PAUSE if self.stop_step < 0 else Order.STOP_AT
        return Directive(
            self.formation.epoch, order, stop_step=self.stop_step, reason=reason, park=self.reason
        )

    def _summary(self, parked: Sequence[NodeReport]) -> ParkedRanks:
        return ParkedRanks(
            self.formation,
            max((report.earliest_step for report in parked), default=0),
            frozenset(report.node for report in parked),
            frozenset(rank for report in parked for rank in report.lost_ranks),
            self.reason,
        )

    def _members(self, reports: Sequence[NodeReport]) -> list[NodeReport]:
        return [report for report in self._agents(reports) if report.can_park]

    def _agents(self, reports: Sequence[NodeReport]) -> list[NodeReport]:
        agents = {(place.node, place.incarnation) for place in self.formation.places}
        epoch = self.formation.epoch
        return [r for r in reports if r.epoch == epoch and (r.node, r.incarnation) in agents]

    def _refusal(self, reports: Sequence[NodeReport]) -> str:
        return next((report.obstacle for report in self._agents(reports) if report.obstacle), "")


@dataclass(slots=True)
class SurvivorParking(Parking):
    """One attempt to park the ranks that have survived a failure.

    They abort their collectives and discard the step, so each parks at a boundary of its own.
    """

    reason: Park = Park.ABORT

    def advance(self, reports: Sequence[NodeReport]) -> bool:
        """See :meth:`Parking.advance`.  Parked ranks wait for a replacement without a limit."""
        kinds = [failure.kind for report in self._agents(reports) for failure in report.failures]
        parked = self.parked(reports)
        if other := [kind for kind in kinds if kind not in _OF_ONE_RANK]:
            self.obstacle = f"a failure of the kind {other[0]} may affect every rank"
        elif refusal := self._refusal(reports):
            self.obstacle = refusal
        elif parked is None and self.ticks_left < 0:
            self.obstacle = _TOO_SLOW
        elif parked is not None and not parked.nodes:
            self.obstacle = "no rank has survived"
        return not self.obstacle

    def parked(self, reports: Sequence[NodeReport]) -> ParkedRanks | None:
        """The parked ranks, once no other is left on a node that is present."""
        alive = [r for r in self._agents(reports) if not is_at_rest(r, self.formation.epoch)]
        # A node that is killing its parked ranks still reports their state.
        parked = all(r.state is NodeState.PARKED and r.can_park for r in alive)
        return self._summary(alive) if parked else None

    def directive(self, reason: str) -> Directive:
        """See :meth:`Parking.directive`."""
        return Directive(self.formation.epoch, Order.STOP, reason=reason, park=self.reason)

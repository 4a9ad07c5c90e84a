"""A planned move: spares run the set-up of the ranks that they will take over, while those train.

The spares' processes are **standby** ranks.  They have no snapshot and no connection to a peer, so
their node still counts as at rest.  Nothing here is persisted: a new coordinator finds the move
again, from a quarantine entry or a drain request.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from ftrain.comms.protocol.messages import (
    Directive,
    Formation,
    NodePlace,
    NodeReport,
    Order,
    RestoreLevel,
    RestorePlan,
    VersionId,
)
from ftrain.recovery.protocol.membership.roster import Trouble


def standby_formation(
    running: Formation, places: tuple[NodePlace, ...], step: int, cause: str
) -> Formation:
    """The formation in which the nodes of ``places`` that are new to ``running`` set up alone."""
    members = {place.node for place in running.places}
    arriving = (place for place in places if place.node not in members)
    return replace(
        running,
        places=places,
        restore=RestorePlan(RestoreLevel.MEMORY, VersionId(running.epoch, step)),
        restarts=running.restarts + 1,
        donors=(),
        in_place=True,
        regroup=True,
        new_ranks=tuple(rank for place in arriving for rank in place.ranks),
        standby=True,
        fallback="",
        cause=cause,
    )


@dataclass(slots=True)
class Move:
    """The nodes of ``leaving`` are replaced once their spares are ready, or the time is over."""

    leaving: Trouble
    ticks_left: int
    standby: Formation | None = None  # as the next one is expected to be

    def expect(self, running: Formation, places: tuple[NodePlace, ...], step: int) -> None:
        """The next generation will have ``places``; the ranks have reached ``step``."""
        if self.standby is not None and self.standby.places == places:
            return
        expected = standby_formation(running, places, step, self.leaving.describe(running.places))
        self.standby = replace(expected, epoch=running.epoch + 1)

    def problem(self, reports: Sequence[NodeReport]) -> str:
        """Why a spare's ranks can't stand by; "" if nothing says so."""
        states = (report.standby for report in reports if self._is_current(report))
        return next((one.problem for one in states if one is not None and one.problem), "")

    def is_due(self, reports: Sequence[NodeReport]) -> bool:
        """Whether the ranks should be paused now."""
        ready = sum(report.local_world for report in reports if self._is_current(report))
        return self.standby is not None and (
            self.ticks_left < 0 or ready == len(self.standby.new_ranks)
        )

    def directive(self, node: int, aside: Directive) -> Directive:
        """What a node without ranks is told instead of ``aside``."""
        wanted = aside.order is Order.STOP and self._place(node) is not None
        return replace(aside, standby=self.standby) if wanted else aside

    def _is_current(self, report: NodeReport) -> bool:
        state, place = report.standby, self._place(report.node)
        if state is None or place is None or self.standby is None:
            return False
        return (state.epoch, state.first_rank) == (self.standby.epoch, place.first_rank)

    def _place(self, node: int) -> NodePlace | None:
        standby = self.standby
        if standby is None:
            return None
        places = (p for p in standby.places if p.node == node and p.first_rank in standby.new_ranks)
        return next(places, None)

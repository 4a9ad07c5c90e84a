"""Decides when a recovery in place is abandoned for an ordinary restart."""

from __future__ import annotations

from ftrain.recovery.protocol.membership import step_down
from ftrain.recovery.protocol.membership.decisions import Decision, Enter, Restart
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.journal import Journal
from ftrain.recovery.protocol.membership.parking import InPlace
from ftrain.recovery.protocol.membership.records import end_on_purpose
from ftrain.recovery.protocol.membership.roster import Trouble
from ftrain.recovery.protocol.membership.transitions import Event


class KeptRanks:
    """Watches the parked and warm ranks that ``in_place`` keeps for the next generation.

    If they can't be used, that is ftrain's fault, so the restart counts against no limit or node.
    """

    def __init__(self, journal: Journal, nodes: JobNodes, in_place: InPlace) -> None:
        self._journal = journal
        self._nodes = nodes
        self._in_place = in_place

    def follow_parking(self) -> None:
        """Between two generations: follow the ranks that park, or let them be killed after all."""
        nodes = self._nodes
        hard = self._journal.hard
        if self._in_place.parking is not None:
            staying = [r for r in nodes.staying() if not nodes.quarantine.entry(r.node)]
            self._in_place.advance(nodes.roster.present(), staying, ending=hard.ending)
        if self._in_place.parking is not None and step_down.ends_snapshots(hard):
            self._in_place.cancel("snapshots have given way to the job")

    def check_start(self) -> Enter | None:
        """End a start whose parked ranks are stuck, or whose new ranks can't join them."""
        reports = self._nodes.member_reports()
        if self._in_place.parked_too_long(reports):
            return Enter(Event.BROKEN, "parked ranks did not exit")
        if refusal := self._in_place.hear_refusal(self._journal.hard.formation, reports):
            return self._start_again(refusal)
        return None

    def check_warm_ranks(self) -> Decision | None:
        """Restart all ranks in new processes if a warm rank has failed."""
        hard = self._journal.hard
        found = self._in_place.hear_warm_failure(hard.epoch, self._nodes.member_reports())
        if found is None:
            return None
        node, why = found
        text = f"all ranks restart in new processes, and no spare warms up again, because {why}"
        self._journal.say("warning", text)
        if hard.incident is None:
            return Restart(Trouble(nodes=((node, "asked for new processes"),)), why)
        return self._start_again(why)

    def _start_again(self, why: str) -> Enter:
        self._journal.hard = end_on_purpose(self._journal.hard, self._nodes.committed.newest)
        return Enter(Event.BROKEN, why)

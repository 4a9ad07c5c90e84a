"""Decides how the planned replacement of a node begins, for a drain and for a swap alike."""

from __future__ import annotations

from dataclasses import replace

from ftrain.recovery.protocol.membership.decisions import Decision, Enter, Replace, Restart
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.journal import Journal
from ftrain.recovery.protocol.membership.parking import InPlace
from ftrain.recovery.protocol.membership.records import (
    MembershipHard,
    begin_incident,
    end_on_purpose,
)
from ftrain.recovery.protocol.membership.roster import Trouble
from ftrain.recovery.protocol.membership.transitions import Event, Phase


def pauses_to_swap(phase: Phase, hard: MembershipHard) -> bool:
    """Whether the ranks are pausing so that nodes can be replaced, and the job then goes on."""
    return phase is Phase.PAUSING and bool(hard.leaving) and not hard.ending


class Swaps:
    """Takes a :class:`Replace` to the pause that saves the ranks' step, and then to a restart.

    With ``in_place``, a :class:`Move` comes first: the ranks train while the spares get ready.
    """

    def __init__(self, journal: Journal, nodes: JobNodes, in_place: InPlace) -> None:
        self._journal = journal
        self._nodes = nodes
        self._in_place = in_place

    # ------------------------------------------------------------------ requests

    def admit(self, phase: Phase, node: int, generation: int, cause: str) -> str:
        """Quarantine a member whose replacement is requested; otherwise returns why not."""
        nodes = self._nodes
        hard = self._journal.hard
        pausing = pauses_to_swap(phase, hard)
        if generation != hard.epoch:
            return f"generation {generation} is over"
        if phase not in (Phase.STARTING, Phase.RUNNING) and not pausing:
            return f"the job is {phase.value}"
        if node not in nodes.members:
            return f"node {node} has no ranks"
        if nodes.any_done():
            return "the job is finishing"
        moving = self._in_place.move is not None or pausing
        if moving and nodes.quarantine.entry(node):
            return ""
        # The spares of a swap that is under way are not available for this one.
        taken = {*self._next_members()} - {*nodes.members} if moving else set()
        present = [report for report in nodes.staying() if report.node not in taken]
        return nodes.quarantine.swap_requested(node, generation, cause, present, nodes.members)

    def requested(self, node: int, cause: str, *, urgent: bool, hung: bool) -> Replace | Restart:
        """How a member that :meth:`admit` has accepted is replaced."""
        leaving = Trouble(nodes=((node, f"was replaced: {cause}"),))
        if hung:
            return Restart(leaving, "the ranks could not reach a step boundary")
        return Replace(leaving, -1 if urgent else self._nodes.quarantine.policy.spare_ticks)

    # ------------------------------------------------------------------ the way to the pause

    def plan(self, phase: Phase, swap: Replace) -> Decision | None:
        """Begin a swap.  It goes without a pause only if the ranks have nothing to save."""
        hard = self._journal.hard
        counted_step = self._nodes.counted_step
        if pauses_to_swap(phase, hard):
            self._journal.update(leaving=self._all_leaving(swap.leaving).nodes)
            return None
        obstacle = self._in_place.obstacle(hard, phase, counted_step)
        is_drain = self._nodes.drains.waited(self._nodes.members) > 0
        has_ranks = phase in (Phase.STARTING, Phase.RUNNING)
        if is_drain and has_ranks and self._nodes.runs_without_session:
            return self._pause(swap.leaving, obstacle)  # the script may save on SIGTERM
        # Ranks that are starting, or run no Session loop, can't take a snapshot.
        if phase is not Phase.RUNNING or counted_step >= 0:
            return Restart(swap.leaving, obstacle)
        if obstacle or not self._in_place.enabled:
            return self._pause(swap.leaving, obstacle)
        self._in_place.plan_move(swap.leaving, swap.ticks_max)
        return None

    def follow_move(self) -> Decision | None:
        """While the ranks train: pause them once the spares of a move are ready."""
        nodes = self._nodes
        in_place = self._in_place
        formation = self._journal.hard.formation
        lost = in_place.lost_move(nodes.quarantine.state.nodes, nodes.members)
        if lost and not (nodes.any_done() or nodes.roster.unheard()):
            swap = Replace(lost, nodes.quarantine.policy.spare_ticks)
            if decision := self.plan(Phase.RUNNING, swap):
                return decision
        move = in_place.move
        if move is None or formation is None:
            return None
        members = self._next_members()
        if members == nodes.members or nodes.any_done():
            in_place.cancel("")
            return None
        obstacle = in_place.due_move(formation, members, nodes.staying(), nodes.reached_step)
        return None if obstacle is None else self._pause(move.leaving, obstacle)

    def _pause(self, leaving: Trouble, fallback: str) -> Decision:
        """Have the ranks save their step.  ``fallback``: why they can't be kept after that."""
        leaving = self._all_leaving(leaving)
        if fallback:
            self._in_place.cancel(fallback)
        self._journal.update(leaving=leaving.nodes)
        cause = leaving.describe(self._nodes.places)
        return Enter(Event.PAUSE, f"pausing at a step boundary: {cause}")

    def _all_leaving(self, more: Trouble) -> Trouble:
        move = self._in_place.move
        planned = move.leaving if move is not None else Trouble()
        return planned.joined(Trouble(nodes=self._journal.hard.leaving)).joined(more)

    def _next_members(self) -> tuple[int, ...]:
        nodes = self._nodes
        admitted = nodes.roster.reports(nodes.admitted())
        return self._in_place.assign(nodes.members, nodes.size, admitted, nodes.racks())

    # ------------------------------------------------------------------ the restart

    def record_restart(self, restart: Restart) -> str:
        """Open the incident of a restart, which serves all planned swaps; returns its cause."""
        nodes = self._nodes
        leaving = self._all_leaving(restart.cause)
        hard = replace(end_on_purpose(self._journal.hard, nodes.committed.newest), leaving=())
        self._journal.hard = begin_incident(hard, leaving, nodes.places, nodes.furthest_step)
        self._in_place.cancel(restart.fallback)
        nodes.quarantine.check_all(nodes.roster.present())
        return leaving.describe(nodes.places)

    def entered(self, phase: Phase) -> None:
        """If a failure has ended the pause, the leaving nodes become part of its incident."""
        hard = self._journal.hard
        if hard.leaving and phase is Phase.STOPPING:
            leaving = Trouble(nodes=hard.leaving)
            hard = replace(hard, leaving=())
            nodes = self._nodes
            self._journal.hard = begin_incident(hard, leaving, nodes.places, nodes.reached_step)

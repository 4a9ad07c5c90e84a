"""Decides which directive each node gets: members, writers, spares and draining nodes differ."""

from __future__ import annotations

from dataclasses import replace

from ftrain.comms.protocol.messages import Directive, NodeReport, Order
from ftrain.recovery.protocol.membership.directives import (
    Addresses,
    Outbox,
    directive_of,
    for_leavers,
    for_spares,
    with_health_check,
)
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.journal import Journal
from ftrain.recovery.protocol.membership.parking import InPlace
from ftrain.recovery.protocol.membership.records import MembershipHard
from ftrain.recovery.protocol.membership.rules.checkpoints import Checkpoints
from ftrain.recovery.protocol.membership.saving import FinalSave
from ftrain.recovery.protocol.membership.transitions import Phase
from ftrain.recovery.protocol.membership.warm_spares import for_idle_spare

_Told = list[tuple[NodeReport, Directive]]


class Director:
    """Sends each node its whole directive when that is new, and again until the node follows it.

    It changes nothing but its memory of what it has sent.
    """

    def __init__(
        self,
        journal: Journal,
        nodes: JobNodes,
        in_place: InPlace,
        checkpoints: Checkpoints,
        final: FinalSave,
        resend_ticks: int,
    ) -> None:
        self._journal = journal
        self._nodes = nodes
        self._in_place = in_place
        self._checkpoints = checkpoints
        self._final = final
        self._addresses = Addresses()
        self._outbox = Outbox(resend_ticks)

    def tick(self) -> None:
        """One unit of logical time has passed."""
        self._outbox.tick()

    def due(self, phase: Phase, reason: str) -> list[tuple[int, Directive]]:
        """The nodes to send a directive to now, each with its own."""
        nodes = self._nodes
        hard = self._journal.hard
        reports = nodes.roster.reports()
        members = set(nodes.members)
        attempt = self._checkpoints.commit.round
        directive = directive_of(phase, hard, reports, attempt, reason, self._addresses)
        aside = for_spares(directive, hard, reports)
        if self._in_place.parking is not None and directive.order is Order.STOP:
            directive = self._in_place.parking.directive(reason)
        obeying = set(self._checkpoints.writers) if directive.order is Order.FLUSH else members
        told = [
            (r, self._with_task(r.node, directive) if r.node in obeying else aside)
            for r in reports
            if r.node in obeying or r.node not in members
        ]
        if (move := self._in_place.move) is not None:
            told = [(r, d if r.node in members else move.directive(r.node, d)) for r, d in told]
        if self._in_place.warms_spares and len(reports) > len(members):
            told = self._with_warm_ups(told, phase, hard)
        if any(report.signals for report in reports):
            told = [(r, for_leavers(d) if nodes.may_leave(r) else d) for r, d in told]
        if nodes.quarantine.policy.health_checks:
            told = [(r, with_health_check(d, nodes.quarantine.check_of(r.node))) for r, d in told]
        answered = attempt.answered if attempt is not None else set()
        return list(self._outbox.due(told, flush_answered=answered))

    def _with_task(self, node: int, directive: Directive) -> Directive:
        """The members' directive, with the node's part of a handover if there is one."""
        tasks = self._final.handover.tasks if directive.order is Order.FLUSH else None
        return replace(directive, task=tasks[node]) if tasks else directive

    def _with_warm_ups(self, told: _Told, phase: Phase, hard: MembershipHard) -> _Told:
        """``told``, with a warm-up for each spare that could take a member's place."""
        nodes = self._nodes
        usable = set(nodes.spares())
        trains = phase is Phase.RUNNING and hard.snapshots and nodes.counted_step < 0
        running = hard.formation if trains and not nodes.any_done() else None
        size = nodes.size
        return [
            (r, for_idle_spare(d, r, running, size) if r.node in usable else d) for r, d in told
        ]

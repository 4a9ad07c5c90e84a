"""Turns the fleet coordinator's state into one directive for each peer."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from ftrain.comms.fleet.protocol.messages import (
    FleetDirective,
    FleetHard,
    Member,
    Order,
    PeerStatus,
    Stage,
    View,
)
from ftrain.comms.fleet.protocol.peers import Peers
from ftrain.comms.fleet.protocol.place import Place
from ftrain.comms.fleet.protocol.plausible import needed
from ftrain.comms.protocol.ready import Address


class FleetOutbox:
    """Tracks which peers are owed a directive, and builds it from the newest state."""

    def __init__(
        self,
        peers: Peers,
        width: int,
        members_min: int,
        is_in: Callable[[Member, View], bool],
        why_waiting: Callable[[Member], str] = lambda member: "",
    ) -> None:
        self._why_waiting = why_waiting
        self._peers = peers
        self._width = width
        self._members_min = members_min
        self._is_in = is_in
        self._due: set[int] = set()
        self._pinged = 0
        self._lanes: tuple[View, dict[int, tuple[Any, ...]]] = (View(), {})  # cache for one view

    def add(self, peer: int) -> None:
        """Queue a directive for one peer."""
        self._due.add(peer)

    def add_all(self) -> None:
        """Queue a directive for every known peer."""
        self._due.update(status.peer for status in self._peers.statuses())

    def take(
        self, hard: FleetHard, next_view: View, change: Order | None
    ) -> tuple[tuple[Address, object], ...]:
        """Build the queued directives. ``change`` is PREPARE, HOLD or HALT during a view change."""
        if self._pinged < self._peers.ping:
            self._pinged = self._peers.ping
            self.add_all()
        heard = [self._peers.linked(peer) for peer in sorted(self._due)]
        self._due.clear()
        return tuple(
            (status.peer, self._directive(status, hard, next_view, change))
            for status in heard
            if status is not None
        )

    def _directive(
        self, status: PeerStatus, hard: FleetHard, next_view: View, change: Order | None
    ) -> FleetDirective:
        member = Member(status.peer // self._width, status.incarnation)
        view, coming = hard.view, self._is_in(member, next_view)
        in_view = self._is_in(member, view)
        in_before = self._is_in(member, hard.before)
        base = FleetDirective(
            status.peer,
            status.incarnation,
            Order.WAIT,
            hard.number,
            ping=self._peers.ping,
            heard=status.sequence,
        )
        if change is Order.HALT and (in_view or in_before):
            return replace(base, order=Order.HALT)
        if (change is Order.PREPARE or change is Order.HOLD) and (in_view or coming):
            return self._in_ring(base, change, next_view, status)
        if in_view or in_before:
            return self._in_ring(base, Order.RUN, view, status)
        newest = (m.incarnation for m in hard.seen if m.member == member.member)
        why = self._peers.why_ended(status.peer, status.incarnation)
        was_in = status.view or status.incarnation <= next(newest, -1)
        if why or was_in or self._peers.leaves(member):
            reason = why or "the fleet goes on without it: it has to join again"
            number = max(hard.number, status.number)  # it must not take this for stale
            base = replace(base, farewell=self._peers.farewell(status.peer))
            return replace(base, order=Order.LEAVE, number=number, reason=reason)
        return replace(base, reason=self._why_waiting(member))

    def _in_ring(
        self, base: FleetDirective, order: Order, view: View, status: PeerStatus
    ) -> FleetDirective:
        lane = status.peer % self._width
        if self._lanes[0] is not view:
            self._lanes = view, {}
        known = self._lanes[1]
        if lane not in known:
            places: dict[int, Place] = {place.node: place for place in view.places}
            known[lane] = (
                tuple(m.member * self._width + lane for m in view.members),
                places,
                view.numbers,
                tuple(d for d in view.decisions if d.lane == lane),
            )
        ring, places, numbers, decisions = known[lane]
        if not self._builds(status, order, view, base.number):
            ring, decisions = (), ()  # the largest fields, and this peer does not need them
        return replace(
            base,
            order=order,
            view=view.number,
            ring=ring,
            places=tuple(places[peer] for peer in needed(status.peer, ring, new=not status.view)),
            members=numbers,
            first=view.first,
            halted=view.halted,
            decisions=decisions,
            waiting=len(view.members) < self._members_min,
            lost=view.lost,
        )

    def _builds(self, status: PeerStatus, order: Order, view: View, number: int) -> bool:
        """Whether the peer still has to build the view's ring to follow ``order``."""
        if order is Order.RUN:
            return view.halted and status.view < view.number
        return self._peers.stage(status.peer, number) is Stage.NONE

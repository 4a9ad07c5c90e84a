"""Turns the fleet coordinator's state into one directive for each peer.

The coordinator queues peer numbers and not messages.  A directive is built from the newest state
just before it is sent, so a peer gets one message however much has changed in between.
"""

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
    """Tracks which peers are owed a directive, and builds it.  ``FleetCoordinator`` owns it.

    Args:
        peers: the coordinator's records of the peers.
        width: the number of ranks in a replica group.
        members_min: a view with fewer members has to wait for more.
        is_in: returns whether a member is in a view.
        why_waiting: returns why a joiner has not been admitted yet.
    """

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
        self._due: set[int] = set()  # the peers that are owed a directive
        self._last_ping = 0  # the newest ping that was queued for all peers
        # One view, and by lane the fields that all its peers share: the ring, the places by peer,
        # the member numbers and the decisions.
        self._lane_cache: tuple[View, dict[int, tuple[Any, ...]]] = (View(), {})

    def add(self, peer: int) -> None:
        """Queue a directive for one peer."""
        self._due.add(peer)

    def add_all(self) -> None:
        """Queue a directive for every known peer."""
        self._due.update(status.peer for status in self._peers.statuses())

    def take(
        self, hard: FleetHard, next_view: View, change: Order | None
    ) -> tuple[tuple[Address, object], ...]:
        """Empty the queue, and return a (peer number, directive) pair for each connected peer.

        Args:
            hard: the coordinator's hard state, which has the granted view.
            next_view: the view that is being prepared, or ``View()``.
            change: PREPARE, HOLD or HALT in that phase of a view change, and otherwise None.
        """
        if self._last_ping < self._peers.ping:
            self._last_ping = self._peers.ping
            self.add_all()
        statuses = [self._peers.status_if_connected(peer) for peer in sorted(self._due)]
        self._due.clear()
        return tuple(
            (status.peer, self._directive(status, hard, next_view, change))
            for status in statuses
            if status is not None
        )

    def _directive(
        self, status: PeerStatus, hard: FleetHard, next_view: View, change: Order | None
    ) -> FleetDirective:
        """Build the directive for the peer that has sent ``status``."""
        member = Member(status.peer // self._width, status.incarnation)
        view = hard.view
        in_next = self._is_in(member, next_view)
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
        if (change is Order.PREPARE or change is Order.HOLD) and (in_view or in_next):
            return self._with_view(base, change, next_view, status)
        # A leaving member gets RUN too, which tells it which operations it still has to finish.
        if in_view or in_before:
            return self._with_view(base, Order.RUN, view, status)

        # The peer is in no view.  It waits to be admitted, unless it was evicted, has been in a
        # view before or wants to leave.
        seen_incarnations = (m.incarnation for m in hard.seen if m.member == member.member)
        why = self._peers.why_evicted(status.peer, status.incarnation)
        was_in = status.view or status.incarnation <= next(seen_incarnations, -1)
        if why or was_in or self._peers.leaves(member):
            reason = why or "the fleet goes on without it: it has to join again"
            # The peer would ignore a directive with a lower number than its own as stale.
            number = max(hard.number, status.number)
            base = replace(base, farewell=self._peers.farewell(status.peer))
            return replace(base, order=Order.LEAVE, number=number, reason=reason)
        return replace(base, reason=self._why_waiting(member))

    def _with_view(
        self, base: FleetDirective, order: Order, view: View, status: PeerStatus
    ) -> FleetDirective:
        """Return ``base`` with ``order``, and with what the peer has to know about ``view``."""
        lane = status.peer % self._width
        if self._lane_cache[0] is not view:
            self._lane_cache = view, {}
        by_lane = self._lane_cache[1]
        if lane not in by_lane:
            places: dict[int, Place] = {place.node: place for place in view.places}
            by_lane[lane] = (
                tuple(m.member * self._width + lane for m in view.members),
                places,
                view.numbers,
                tuple(d for d in view.decisions if d.lane == lane),
            )
        ring, places, numbers, decisions = by_lane[lane]
        if not self._must_build(status, order, view, base.number):
            # These are the largest fields, and this peer does not need them.
            ring = ()
            decisions = ()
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

    def _must_build(self, status: PeerStatus, order: Order, view: View, number: int) -> bool:
        """Return whether the peer has yet to build the view's ring, in change ``number``."""
        if order is Order.RUN:
            return view.halted and status.view < view.number
        return self._peers.stage(status.peer, number) is Stage.NONE

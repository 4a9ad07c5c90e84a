"""The fleet coordinator's record of each peer, and its failure detector.

There are no heartbeats.  The coordinator pings the peers only while it takes over from an earlier
one, while a view is changing, or while a peer reports that it waits (:meth:`Peers.ping_if_due`).

A peer is *gone* if it has restarted, if the coordinator has *evicted* it for a fault, or if it
never reports to a new coordinator.  While pings go out, it is also gone if its connection has ended
or it stays silent for too long.  A member is gone if any of its peers is.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from ftrain.comms.fleet.protocol.messages import Farewell, Member, PeerStatus, Stage, Stall

_DELAYS_KEPT = 16  # how many recent pings, and delays of their answers, are remembered
_DELAY_FACTOR = 4  # the silence timeout grows by this many times the usual delay of an answer


@dataclass(frozen=True, slots=True)
class Limits:
    """The coordinator's timeouts, in its ticks.

    Args:
        reconnect_ticks: for a peer to reconnect, while the coordinator is pinging.
        silence_ticks: for a peer to answer a ping while operations are stuck or rings are halting
            (``fleet.silence_s``).  It also limits a link's silence, and a member's lateness.
        patient_ticks: for a peer to answer a ping while the others only wait for it to begin an
            operation (``fleet.idle_timeout_s``).
        halt_ticks: for a peer that answers pings to stop its ring.  A disconnected peer's record is
            kept for as long.
        link_ticks: for operations that are stuck although all peers answer, before a halt.
        change_ticks: for the peers to build a new ring and hold.
        find_ticks: for the peers to find a new coordinator, before their silence counts.
        retry_ticks: before a link that the ring avoids is tried again for the first time.
        join_ticks: for a joiner that can't connect, and for an absent group with newer state
            (``fleet.join_timeout_s``).  With 0, neither is waited for.
    """

    reconnect_ticks: int = 2
    silence_ticks: int = 10
    patient_ticks: int = 40
    halt_ticks: int = 100
    link_ticks: int = 20
    change_ticks: int = 100
    find_ticks: int = 18
    retry_ticks: int = 200
    join_ticks: int = 0


@dataclass(slots=True)
class _Record:
    """What the coordinator knows of one incarnation of a peer."""

    incarnation: int
    status: PeerStatus | None = None  # the newest one; None until the first arrives
    is_connected: bool = False  # to the coordinator
    down_ticks: int = 0  # time since that connection ended
    silent_ticks: int = 0  # time since its newest status, while it owes an answer to a ping
    eviction_reason: str = ""  # empty unless it was evicted
    farewell: Farewell = Farewell.COME_AGAIN


class Peers:
    """The records of all peers that have contacted the coordinator, for their newest incarnations.

    ``FleetCoordinator`` owns it.  ``width`` is the number of ranks in a replica group.
    """

    def __init__(self, width: int, limits: Limits) -> None:
        self._width = width
        self._limits = limits
        self._records: dict[int, _Record] = {}  # by peer number
        self._age_ticks = 0
        self._findable_ticks = 0  # time that peers have had to find this coordinator
        self._pinging = False
        self._ticks_since_ping = 0
        self._silence_ticks = limits.silence_ticks  # the timeout that ping_if_due() has chosen
        self._ping_interval_ticks = max(1, limits.silence_ticks // 2)
        self._ping_sent_at: dict[int, int] = {}  # the tick of each recent ping, by its number
        self._delays_ticks: deque[int] = deque([0], _DELAYS_KEPT)  # how long recent answers took
        self._accused: set[int] = set()
        self.ping = 0  # the number of the newest ping, which every directive carries

    def tick(self) -> None:
        """Advance each peer's timers by one tick."""
        self._age_ticks += 1
        self._ticks_since_ping += 1

        # Until the first peer arrives, this clock stops halfway.  Whatever keeps that peer away is
        # keeping the others away too, and they should still have time left afterwards.
        if self._records or self._findable_ticks < self._limits.find_ticks // 2:
            self._findable_ticks += 1

        # A peer owes an answer only to a ping that another peer has answered.  If none answers, the
        # fault may be this coordinator's own, and it must not evict the whole fleet.  A pong above
        # the newest ping answers an earlier coordinator.
        pongs = [status.pong for status in self.statuses()]
        answered = max((pong for pong in pongs if pong <= self.ping), default=0)
        for record in self._records.values():
            record.down_ticks = 0 if record.is_connected else record.down_ticks + 1
            is_behind = record.status is None or record.status.pong < answered
            owes_answer = self._pinging and is_behind
            record.silent_ticks = record.silent_ticks + 1 if owes_answer else 0

    def ping_if_due(self, *, patiently: bool = False) -> None:
        """Start pinging all peers, or send the next ping if it is due.

        The coordinator calls this repeatedly while it waits for its peers, and afterwards
        :meth:`stop_pinging`.  ``patiently`` chooses the longer timeout, ``patient_ticks``.
        """
        limits = self._limits
        self._silence_ticks = limits.patient_ticks if patiently else limits.silence_ticks
        if not self._pinging or self._ticks_since_ping >= self._ping_interval_ticks:
            self._pinging = True
            self._ticks_since_ping = 0
            self.ping += 1
            self._ping_sent_at[self.ping] = self._age_ticks
            self._ping_sent_at.pop(self.ping - _DELAYS_KEPT, None)

    def accuse(self, peers: set[int]) -> None:
        """Replace the set of peers that a neighbour has reported as lost.

        If such a peer is also disconnected from the coordinator, it gets no time to reconnect.
        """
        self._accused = peers

    def stop_pinging(self) -> None:
        """Stop pinging and reset the silence timers."""
        self._pinging = False
        for record in self._records.values():
            record.silent_ticks = 0

    def accept(self, status: PeerStatus) -> bool:
        """Store a peer's status unless it is stale, and return whether it was new.

        A peer whose ``Place`` has changed within one incarnation is evicted.
        """
        record = self._record(status.peer, status.incarnation)
        if record is None or (record.status and record.status.sequence >= status.sequence):
            return False
        if record.status and record.status.place != status.place:
            self.evict(status.peer, status.incarnation, "its address has changed")

        # Measure how long answers take.  A waiting joiner is left out, because it answers quickly
        # however busy the members are.
        has_new_pong = not record.status or record.status.pong < status.pong
        is_in_view = status.view > 0
        if has_new_pong and is_in_view and status.pong in self._ping_sent_at:
            self._delays_ticks.append(self._age_ticks - self._ping_sent_at[status.pong])

        record.status = status
        record.silent_ticks = 0
        return True

    def connected(self, peer: int, incarnation: int) -> None:
        """Record that a peer has connected."""
        record = self._record(peer, incarnation)
        if record is not None:
            record.is_connected = True
            record.down_ticks = 0

    def disconnected(self, peer: int, incarnation: int) -> None:
        """Record that a peer's connection has ended."""
        record = self._records.get(peer)
        if record is not None and record.incarnation == incarnation:
            record.is_connected = False

    def evict(
        self, peer: int, incarnation: int, why: str, farewell: Farewell = Farewell.COME_AGAIN
    ) -> None:
        """Evict an incarnation: it is gone, whatever it reports later.  The first reason stays."""
        record = self._record(peer, incarnation)
        if record is not None and not record.eviction_reason:
            record.eviction_reason = why
            record.farewell = farewell

    def why_gone(self, member: Member) -> str:
        """Return why a member is gone, in words for the user, or "" if it is not."""
        for peer in self.numbers(member):
            if why := self._why_peer_gone(peer, member.incarnation):
                return why
        return ""

    def _why_peer_gone(self, peer: int, incarnation: int) -> str:
        """Return why one incarnation of a peer is gone, or "" if it is not."""
        limits = self._limits
        record = self._records.get(peer)
        if record is None or record.incarnation < incarnation:
            return "" if self._is_new() else "it has not contacted this coordinator"
        if record.incarnation > incarnation:
            return "it has restarted"
        # While nothing is wrong, a peer may be disconnected or silent: its ring does not need the
        # coordinator.
        if record.eviction_reason or not self._pinging:
            return record.eviction_reason

        may_still_arrive = record.status is None and self._is_new()
        grace_ticks = 0 if peer in self._accused else limits.reconnect_ticks + 1
        if not record.is_connected and record.down_ticks >= grace_ticks and not may_still_arrive:
            return "its connection ended"
        return "it does not answer" if record.silent_ticks > self._silent_ticks_max() else ""

    def _is_new(self) -> bool:
        """Return whether this coordinator is so new that live peers may not have found it yet."""
        return self._findable_ticks <= self._limits.find_ticks + self._silent_ticks_max()

    def _silent_ticks_max(self) -> int:
        """Return the silence timeout, which grows when busy cores or links delay all answers."""
        delays_ticks = sorted(self._delays_ticks)
        slow_ticks = delays_ticks[3 * (len(delays_ticks) - 1) // 4]  # the upper quartile
        return self._silence_ticks + _DELAY_FACTOR * slow_ticks

    def is_responsive(self, peer: int, since_ping: int) -> bool:
        """Return whether a peer is connected, and has answered a ping after ``since_ping``.

        The result is False if the peer is already late with a newer answer, even within the
        timeout.
        """
        status = self.status_if_connected(peer)
        prompt_ticks = self._silent_ticks_max() - self._silence_ticks + self._ping_interval_ticks
        return (
            status is not None
            and status.pong > since_ping
            and self._records[peer].silent_ticks <= prompt_ticks
        )

    def all_running_in(self, view: int) -> bool:
        """Return whether all known peers use ``view``, and none is stalled or leaving."""
        return all(
            status.view == view and status.stall is Stall.NO and not status.leaving
            for status in self.statuses()
        )

    def why_evicted(self, peer: int, incarnation: int) -> str:
        """Return why an incarnation was evicted, or "" if it was not."""
        record = self._records.get(peer)
        if record is None or record.incarnation != incarnation:
            return ""
        return record.eviction_reason

    def farewell(self, peer: int) -> Farewell:
        """Return whether a peer that has to leave may rejoin after a restart."""
        record = self._records.get(peer)
        return record.farewell if record is not None else Farewell.COME_AGAIN

    def status_if_connected(self, peer: int) -> PeerStatus | None:
        """Return a peer's newest status if the peer is connected, and otherwise None."""
        record = self._records.get(peer)
        return record.status if record is not None and record.is_connected else None

    def forget(self, keep: Callable[[Member], bool]) -> None:
        """Drop the records of long-disconnected peers, unless ``keep`` is true of their member."""
        for peer, record in list(self._records.items()):
            is_expired = not record.is_connected and record.down_ticks > self._limits.halt_ticks
            if is_expired and not keep(Member(peer // self._width, record.incarnation)):
                del self._records[peer]

    def newest(self, peer: int) -> PeerStatus | None:
        """Return a peer's newest status, or None if it has sent none."""
        record = self._records.get(peer)
        return record.status if record is not None else None

    def statuses(self) -> Iterable[PeerStatus]:
        """Return the newest status of every peer, by peer number."""
        return [r.status for _, r in sorted(self._records.items()) if r.status is not None]

    def statuses_of(self, members: Sequence[Member]) -> list[PeerStatus]:
        """Return the newest statuses of the members' peers, from these incarnations only."""
        statuses = []
        for member in members:
            for peer in self.numbers(member):
                status = self.newest(peer)
                if status is not None and status.incarnation == member.incarnation:
                    statuses.append(status)
        return statuses

    def numbers(self, member: Member) -> range:
        """Return the peer numbers of a member's ranks."""
        return range(member.member * self._width, (member.member + 1) * self._width)

    def present(self, members: Sequence[Member]) -> tuple[Member, ...]:
        """Return the ``members`` that are not gone, in the same order."""
        return tuple(member for member in members if not self.why_gone(member))

    def leaves(self, member: Member) -> bool:
        """Return whether all known peers of a member have asked to leave."""
        statuses = self.statuses_of((member,))
        return bool(statuses) and all(status.leaving for status in statuses)

    def stage(self, peer: int, change: int) -> Stage:
        """Return how far a peer has come in the view change with this number."""
        status = self.newest(peer)
        if status is None or status.number != change:
            return Stage.NONE
        return status.stage

    def connected_members(self) -> tuple[Member, ...]:
        """Return the groups whose ranks are all connected and have reported, in one incarnation."""
        members = []
        for number in sorted({peer // self._width for peer in self._records}):
            peers = range(number * self._width, (number + 1) * self._width)
            records = [self._records.get(peer) for peer in peers]
            # None stands for a rank that is unknown, disconnected or evicted.
            incarnations = {
                r.incarnation if r and r.is_connected and not r.eviction_reason else None
                for r in records
            }
            if len(incarnations) != 1:
                continue
            incarnation = incarnations.pop()
            all_reported = all(r is not None and r.status is not None for r in records)
            if incarnation is not None and all_reported:
                members.append(Member(number, incarnation))
        return tuple(members)

    def _record(self, peer: int, incarnation: int) -> _Record | None:
        """Return a peer's record, created if needed, or None for a superseded incarnation."""
        record = self._records.get(peer)
        if record is None or record.incarnation < incarnation:
            record = _Record(incarnation)
            self._records[peer] = record
        return record if record.incarnation == incarnation else None

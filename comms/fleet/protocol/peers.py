"""What the fleet's coordinator knows of each peer: its newest message, and whether it is gone."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from ftrain.comms.fleet.protocol.messages import Farewell, Member, PeerStatus, Stage, Stall

_DELAYS = 16  # answers that are remembered
_TIMES_SLOWER = 4  # than three of four answers a peer may be, beyond its silence


@dataclass(frozen=True, slots=True)
class Limits:
    """The coordinator's timeouts, in its ticks."""

    reconnect_ticks: int = 2  # with a connection that ended, once something is wrong
    silence_ticks: int = 10  # with a peer that does not answer while operations stand still
    patient_ticks: int = 40  # ... while they only wait for somebody to begin
    halt_ticks: int = 100  # with a peer that answers, but whose ring does not stop
    link_ticks: int = 20  # with operations that stand still though all answer
    change_ticks: int = 100  # with a change for which nothing is left but to be done
    find_ticks: int = 18  # for peers to find a new coordinator, before their silence counts
    retry_ticks: int = 200  # before a link that the ring avoids is tried again for the first time
    join_ticks: int = 0  # with a joiner that can't connect, or an absent group with newer state


@dataclass(slots=True)
class _Record:
    incarnation: int
    status: PeerStatus | None = None
    linked: bool = False
    down_ticks: int = 0  # since there is no connection
    silent_ticks: int = 0  # for how long it has owed an answer
    ended: str = ""  # why it is gone for good
    farewell: Farewell = Farewell.COME_AGAIN


class Peers:
    """All peers that were heard of; of each only the newest incarnation."""

    def __init__(self, width: int, limits: Limits) -> None:
        self._width = width
        self._limits = limits
        self._records: dict[int, _Record] = {}
        self._age_ticks = 0
        self._findable_ticks = 0  # for which peers could have come
        self._asking = False
        self._asked_ticks = 0  # since the newest ping
        self._silence_ticks = limits.silence_ticks
        self._ping_ticks = max(1, limits.silence_ticks // 2)  # between pings
        self._asked_at: dict[int, int] = {}  # newest pings: tick in which it was sent
        self._delays_ticks: deque[int] = deque([0], _DELAYS)  # of the newest answers
        self._accused: set[int] = set()
        self.ping = 0

    def tick(self) -> None:
        """One unit of logical time has passed."""
        self._age_ticks += 1
        self._asked_ticks += 1
        # What kept the first one away for long has kept the others away as well.
        if self._records or self._findable_ticks < self._limits.find_ticks // 2:
            self._findable_ticks += 1
        # Where nobody answers, it may be this coordinator that is not heard: who answers later than
        # others is silent.
        pongs = [status.pong for status in self.statuses()]
        answered = max((pong for pong in pongs if pong <= self.ping), default=0)
        for record in self._records.values():
            record.down_ticks = 0 if record.linked else record.down_ticks + 1
            owes = self._asking and (record.status is None or record.status.pong < answered)
            record.silent_ticks = record.silent_ticks + 1 if owes else 0

    def ask(self, *, patiently: bool = False) -> None:
        """Ping all peers, repeatedly until :meth:`rest`, because something is wrong."""
        limits = self._limits
        self._silence_ticks = limits.patient_ticks if patiently else limits.silence_ticks
        if not self._asking or self._asked_ticks >= self._ping_ticks:
            self._asking = True
            self._asked_ticks = 0
            self.ping += 1
            self._asked_at[self.ping] = self._age_ticks
            self._asked_at.pop(self.ping - _DELAYS, None)

    def accuse(self, peers: set[int]) -> None:
        """Record the peers that others have lost; one that is also disconnected here is gone."""
        self._accused = peers

    def rest(self) -> None:
        """Stop pinging and reset the silence timers."""
        self._asking = False
        for record in self._records.values():
            record.silent_ticks = 0

    def accept(self, status: PeerStatus) -> bool:
        """Store a peer's status unless it is stale; returns whether it was new."""
        record = self._record(status.peer, status.incarnation)
        if record is None or (record.status and record.status.sequence >= status.sequence):
            return False
        if record.status and record.status.place != status.place:
            self.give_up(status.peer, status.incarnation, "it says to be somewhere else")
        answers = not record.status or record.status.pong < status.pong
        works = status.view > 0  # a waiting joiner is quick however busy the others are
        if answers and works and status.pong in self._asked_at:
            self._delays_ticks.append(self._age_ticks - self._asked_at[status.pong])
        record.status = status
        record.silent_ticks = 0
        return True

    def connected(self, peer: int, incarnation: int) -> None:
        """Record that a peer has connected."""
        record = self._record(peer, incarnation)
        if record is not None:
            record.linked, record.down_ticks = True, 0

    def disconnected(self, peer: int, incarnation: int) -> None:
        """Record that a peer's connection has ended."""
        record = self._records.get(peer)
        if record is not None and record.incarnation == incarnation:
            record.linked = False

    def give_up(
        self, peer: int, incarnation: int, why: str, farewell: Farewell = Farewell.COME_AGAIN
    ) -> None:
        """Count an incarnation as gone, whatever it reports later."""
        record = self._record(peer, incarnation)
        if record is not None and not record.ended:
            record.ended, record.farewell = why, farewell

    def why_gone(self, member: Member) -> str:
        """Why a member can't go on, in words; empty: it can."""
        for peer in self.numbers(member):
            if why := self._why(peer, member.incarnation):
                return why
        return ""

    def _why(self, peer: int, incarnation: int) -> str:
        limits, record = self._limits, self._records.get(peer)
        if record is None or record.incarnation < incarnation:
            return "" if self._is_new() else "it was not heard of"
        if record.incarnation > incarnation:
            return "it has begun anew"
        if record.ended or not self._asking:
            return record.ended
        young = record.status is None and self._is_new()
        grace_ticks = 0 if peer in self._accused else limits.reconnect_ticks + 1
        if not record.linked and record.down_ticks >= grace_ticks and not young:
            return "its connection ended"
        return "it does not answer" if record.silent_ticks > self._silent_ticks_max() else ""

    def _is_new(self) -> bool:
        """Whether peers that live may not have been heard by this coordinator yet."""
        return self._findable_ticks <= self._limits.find_ticks + self._silent_ticks_max()

    def _silent_ticks_max(self) -> int:
        delays_ticks = sorted(self._delays_ticks)
        slow_ticks = delays_ticks[3 * (len(delays_ticks) - 1) // 4]  # cores or lines are busy
        return self._silence_ticks + _TIMES_SLOWER * slow_ticks

    def answers(self, peer: int, since_ping: int) -> bool:
        """Whether a peer has answered a ping after ``since_ping``, and is not falling silent."""
        status = self.linked(peer)
        prompt_ticks = self._silent_ticks_max() - self._silence_ticks + self._ping_ticks
        return (
            status is not None
            and status.pong > since_ping
            and self._records[peer].silent_ticks <= prompt_ticks
        )

    def at_ease(self, view: int) -> bool:
        """Whether all that were heard of work in this view, and wait for nothing."""
        return all(
            status.view == view and status.stall is Stall.NO and not status.leaving
            for status in self.statuses()
        )

    def why_ended(self, peer: int, incarnation: int) -> str:
        """Why an incarnation is gone for good; empty: it is not."""
        record = self._records.get(peer)
        return record.ended if record is not None and record.incarnation == incarnation else ""

    def farewell(self, peer: int) -> Farewell:
        """Whether a peer that is gone may rejoin after a restart."""
        record = self._records.get(peer)
        return record.farewell if record is not None else Farewell.COME_AGAIN

    def linked(self, peer: int) -> PeerStatus | None:
        """The newest message of a peer to whom there is a connection."""
        record = self._records.get(peer)
        return record.status if record is not None and record.linked else None

    def forget(self, keep: Callable[[Member], bool]) -> None:
        """Drop the peers that have long been disconnected, except those to ``keep``."""
        for peer, record in list(self._records.items()):
            gone = not record.linked and record.down_ticks > self._limits.halt_ticks
            if gone and not keep(Member(peer // self._width, record.incarnation)):
                del self._records[peer]

    def newest(self, peer: int) -> PeerStatus | None:
        """A peer's newest status."""
        record = self._records.get(peer)
        return record.status if record is not None else None

    def statuses(self) -> Iterable[PeerStatus]:
        """The newest status of every peer."""
        return [r.status for _, r in sorted(self._records.items()) if r.status is not None]

    def of(self, members: Sequence[Member]) -> list[PeerStatus]:
        """The newest statuses of the members' peers, from these incarnations only."""
        found = []
        for member in members:
            for peer in self.numbers(member):
                status = self.newest(peer)
                if status is not None and status.incarnation == member.incarnation:
                    found.append(status)
        return found

    def numbers(self, member: Member) -> range:
        """The peer numbers of a member's ranks."""
        return range(member.member * self._width, (member.member + 1) * self._width)

    def present(self, members: Sequence[Member]) -> tuple[Member, ...]:
        """The ``members`` that have not failed."""
        return tuple(member for member in members if not self.why_gone(member))

    def leaves(self, member: Member) -> bool:
        """Whether all known peers of a member have asked to leave."""
        statuses = self.of((member,))
        return bool(statuses) and all(status.leaving for status in statuses)

    def stage(self, peer: int, change: int) -> Stage:
        """How far a peer is in the view change with this number."""
        status = self.newest(peer)
        if status is None or status.number != change:
            return Stage.NONE
        return status.stage

    def complete(self) -> tuple[Member, ...]:
        """The members whose peers are all connected, in the same incarnation."""
        found = []
        for number in sorted({peer // self._width for peer in self._records}):
            peers = range(number * self._width, (number + 1) * self._width)
            records = [self._records.get(peer) for peer in peers]
            lives = {r.incarnation if r and r.linked and not r.ended else None for r in records}
            if (
                len(lives) == 1
                and (life := lives.pop()) is not None
                and all(record is not None and record.status is not None for record in records)
            ):
                found.append(Member(number, life))
        return tuple(found)

    def _record(self, peer: int, incarnation: int) -> _Record | None:
        """A peer's record, created if needed; None for a superseded incarnation."""
        record = self._records.get(peer)
        if record is None or record.incarnation < incarnation:
            record = self._records[peer] = _Record(incarnation)
        return record if record.incarnation == incarnation else None

"""Chooses the order of a fleet's ring: the preferred one, changed to avoid links that failed.

The preferred order comes from measured rates (``topology.py``), or else is the order in which the
members joined.  A failed link is avoided in both directions, because TCP needs both.  Avoiding a
link is only a preference, and never keeps a member out: if no order avoids it, it is used again.

An *attempt* is a series of ring orders that are tried one after the other, until one connects or
the coordinator gives up.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache

from ftrain.comms.fleet.protocol.messages import Member
from ftrain.comms.fleet.protocol.traffic.ring_links import ring_pairs

Link = tuple[int, int]
"""The numbers of the sending and the receiving member."""

_Pair = frozenset[int]  # the two members of a link, without direction

_BACKTRACKS_MAX = 5000  # enough to try every order of 8 members
_FAILED_RINGS_MAX = 3  # orders to try in one attempt; each costs a connection timeout
_MEMBER_LINKS_MAX = 3  # a member with this many failed links is at fault itself
_BACKOFF_MAX = 32  # the longest interval between retries, as a multiple of the first


@lru_cache(maxsize=4)  # the coordinator asks on every tick
def ring_avoiding(order: tuple[int, ...], avoided: frozenset[_Pair]) -> tuple[int, ...] | None:
    """Return a ring close to ``order`` in which no ``avoided`` pair is adjacent.

    This is a depth-first search that tries the members in their given order.  It returns None if
    there is no such ring, or if it has backtracked ``_BACKTRACKS_MAX`` times.
    """
    if avoided.isdisjoint(map(frozenset, ring_pairs(order))):
        return order

    # Start at the member with the most avoided links, and fix both its neighbours first.  Otherwise
    # the search could place all other members before it notices that the ring can't be closed.
    members = {*order}
    degree = Counter(member for pair in avoided if pair <= members for member in pair)
    start = order.index(max(order, key=degree.__getitem__))
    first = order[start]
    rest = (*order[start + 1 :], *order[:start])
    lasts = [last for last in reversed(rest) if frozenset((first, last)) not in avoided]
    ring: list[int] = []  # built in the order: last, first, second, ...
    used: set[int] = set()

    def successors(member: int, among: Sequence[int]) -> Iterator[int]:
        return (m for m in among if m not in used and frozenset((member, m)) not in avoided)

    choices = [iter(lasts)]  # for each position of the ring, the candidates not tried yet
    backtracks = 0
    while choices and backtracks <= _BACKTRACKS_MAX:
        member = next(choices[-1], None)
        if member is None:
            choices.pop()
            used.difference_update(ring[-1:])
            del ring[-1:]
            backtracks += 1
            continue

        ring.append(member)
        used.add(member)
        if len(ring) == len(order) and frozenset((member, ring[0])) not in avoided:
            # Rotate the ring so that it starts with the same member as `order`.
            start = ring.index(order[0])
            return (*ring[start:], *ring[:start])
        choices.append(successors(member, (first,) if len(ring) == 1 else rest))
    return None


@dataclass(slots=True)
class _History:
    """The failure history of one link."""

    failures: int = 0  # kept when it works again, so that a flapping link is retried less often
    retry_at: int = 0  # the tick from which wanted() uses the link again
    avoided: bool = False  # it has failed, and has not been in a working ring since
    reported: Link | None = None  # the link with its direction, once it has been announced as dead


class RingRouter:
    """Remembers the preferred order and the failed links.  ``FleetCoordinator`` owns it.

    After ``retry_ticks``, doubled with each failure, :meth:`wanted` stops avoiding a link.  The
    coordinator then builds that ring beside the running one, which either shows that the link works
    or fails without stopping anyone.  Nothing here is stored, so a new coordinator starts afresh.
    """

    def __init__(self, retry_ticks: int) -> None:
        self._retry_ticks = retry_ticks
        self._now = 0
        self._positions: dict[int, int] = {}  # each member's position in the preferred order
        self._links: dict[_Pair, _History] = {}
        self._recent: set[_Pair] = set()  # the links that have failed in the current attempt
        self._failed_rings = 0  # the rings that could not be connected in the current attempt

    def tick(self) -> None:
        """Advance the clock by one tick."""
        self._now += 1

    def prefer(self, order: Sequence[int]) -> None:
        """Prefer this order of member numbers.  Members that are not listed come last."""
        self._positions = {number: position for position, number in enumerate(order)}

    def failed(self, silent: Iterable[Link], unconnected: Sequence[Link]) -> list[Link]:
        """Avoid these links, and return those that are now known to be dead, once for each outage.

        A ``silent`` link, which acknowledged no data, is dead at once.  An ``unconnected`` link is
        dead at its second failure, because the first may only mean that a member was paused.
        """
        self._failed_rings += bool(unconnected)
        dead = []
        silent_by_pair = {frozenset(link): link for link in silent}
        unconnected_by_pair = {frozenset(link): link for link in unconnected}
        for pair, link in (unconnected_by_pair | silent_by_pair).items():
            history = self._links.setdefault(pair, _History())
            if history.reported is None and (history.avoided or pair in silent_by_pair):
                history.reported = link
                dead.append(link)
            self._avoid(history)
            self._recent.add(pair)
        return dead

    def abandon(self, ring: Sequence[int]) -> None:
        """Record that a reordering to ``ring`` has failed, so that it is not tried again at once.

        If the ring has an avoided link, which may come back, it is retried after that link's
        back-off.  Otherwise the preferred order is dropped.
        """
        histories = (self._links.get(frozenset(link)) for link in ring_pairs(ring))
        avoided = [history for history in histories if history and history.avoided]
        for history in avoided:
            if history.retry_at <= self._now:
                self._avoid(history)
        if not avoided:
            self.prefer(())

    def _avoid(self, history: _History) -> None:
        """Avoid a link until its next retry, and double the interval for the one after."""
        backoff = min(2**history.failures, _BACKOFF_MAX)
        if backoff < _BACKOFF_MAX:
            history.failures += 1
        history.retry_at = self._now + backoff * self._retry_ticks
        history.avoided = True

    def connected(self, ring: Sequence[int]) -> list[Link]:
        """Record that all links of ``ring`` work, and return those that were announced as dead."""
        self.end_attempt()
        recovered = []
        for link in ring_pairs(ring):
            if history := self._links.get(frozenset(link)):
                if history.reported:
                    recovered.append(history.reported)
                history.avoided = False
                history.reported = None
        return recovered

    def end_attempt(self) -> None:
        """End the current attempt, so that the next failure has a full budget of orders to try."""
        self._recent.clear()
        self._failed_rings = 0

    def failed_links(self) -> Counter[int]:
        """Return, for each member, how many of its links have failed in the current attempt."""
        return Counter(member for pair in self._recent for member in pair)

    def repair(self, members: tuple[Member, ...]) -> tuple[Member, ...] | None:
        """Return ``members`` unchanged if their ring has no avoided link, else a :meth:`detour`."""
        links = (frozenset(link) for link in ring_pairs([member.member for member in members]))
        broken = any(pair in self._links and self._links[pair].avoided for pair in links)
        return self.detour(members) if broken else members

    def detour(self, members: Sequence[Member]) -> tuple[Member, ...] | None:
        """Return an order without failed links.  None means none exists, or too many failed."""
        worst = max(self.failed_links().values(), default=0)
        if self._failed_rings >= _FAILED_RINGS_MAX or worst >= _MEMBER_LINKS_MAX:
            return None
        avoided = [pair for pair, history in self._links.items() if history.avoided]
        # If no order avoids them all, avoid only this attempt's.  Older ones may work again.
        return self._order(members, avoided) or self._order(members, self._recent)

    def wanted(self, members: Sequence[Member]) -> tuple[Member, ...]:
        """Return the order that a working ring of ``members`` should have.

        It avoids only the links whose retry is not due.  The coordinator asks while it is STEADY,
        and begins a view change if the answer differs from the current order.
        """
        avoided = [
            pair
            for pair, history in self._links.items()
            if history.avoided and history.retry_at > self._now
        ]
        return self._order(members, avoided) or tuple(members)

    def _order(
        self, members: Sequence[Member], avoided: Iterable[_Pair]
    ) -> tuple[Member, ...] | None:
        """Return ``members`` near the preferred order without the ``avoided`` links, or None."""
        by_number = {member.member: member for member in members}
        pairs = frozenset(avoided)
        if pairs:
            # Fix the current order as the preferred one before departing from it.  The ring can
            # then return to it, and later results don't depend on this detour.
            for number in by_number:
                self._positions.setdefault(number, len(self._positions))

        last = len(self._positions)
        preferred = tuple(sorted(by_number, key=lambda number: self._positions.get(number, last)))
        ring = ring_avoiding(preferred, pairs) if pairs else preferred
        return None if ring is None else tuple(by_number[number] for number in ring)

"""Chooses the order of a fleet's ring: the preferred one, changed to avoid links that failed.

A link here is a pair of members.  It has no direction, because TCP needs both.  Avoiding a link is
a preference and never keeps a member out: if no order avoids it, it is used again.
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

_Pair = frozenset[int]

_BACKTRACKS_MAX = 5000  # enough to try every order of 8 members
_FAILED_RINGS_MAX = 3  # in a row; each costs a connection timeout
_MEMBER_LINKS_MAX = 3  # a member with so many failed links is at fault itself
_BACKOFF_MAX = 32  # times the first interval between retries


@lru_cache(maxsize=4)  # the coordinator asks on every tick
def ring_avoiding(order: tuple[int, ...], avoided: frozenset[_Pair]) -> tuple[int, ...] | None:
    """A ring close to ``order`` in which no avoided pair is adjacent; None if none was found."""
    if avoided.isdisjoint(map(frozenset, ring_pairs(order))):
        return order
    # Starting at the most constrained member, and fixing both its neighbours first, leaves the
    # search no dead end that it would notice only after placing all others.
    members = {*order}
    degree = Counter(member for pair in avoided if pair <= members for member in pair)
    at = order.index(max(order, key=degree.__getitem__))
    first, rest = order[at], (*order[at + 1 :], *order[:at])
    lasts = [one for one in reversed(rest) if frozenset((first, one)) not in avoided]
    ring: list[int] = []
    used: set[int] = set()

    def successors(member: int, among: Sequence[int]) -> Iterator[int]:
        return (m for m in among if m not in used and frozenset((member, m)) not in avoided)

    choices, backtracks = [iter(lasts)], 0  # the ring is built as: last, first, second, ...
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
            at = ring.index(order[0])
            return (*ring[at:], *ring[:at])
        choices.append(successors(member, (first,) if len(ring) == 1 else rest))
    return None


@dataclass(slots=True)
class _History:
    """The failure history of one link."""

    failures: int = 0  # kept when it works again, so that a flapping link is retried less often
    retry_at: int = 0  # tick
    avoided: bool = False
    reported: Link | None = None


class RingRouter:
    """Remembers the preferred order and the failed links.

    After ``retry_ticks``, doubled with each failure, a link is no longer avoided in
    :meth:`wanted`.  The coordinator then builds that ring beside the running one, which either
    shows that the link works or fails without stopping anyone.
    """

    def __init__(self, retry_ticks: int) -> None:
        self._retry_ticks = retry_ticks
        self._now = 0
        self._places: dict[int, int] = {}  # in the preferred order, by member
        self._links: dict[_Pair, _History] = {}
        self._recent: set[_Pair] = set()  # failed in the current attempt to get a working ring
        self._failed_rings = 0  # that could not be connected in that attempt

    def tick(self) -> None:
        """One unit of logical time has passed."""
        self._now += 1

    def prefer(self, order: Sequence[int]) -> None:
        """Members should stand in this order, and others behind them."""
        self._places = {number: place for place, number in enumerate(order)}

    def failed(self, silent: Iterable[Link], unconnected: Sequence[Link]) -> list[Link]:
        """Avoid these links; returns those that are now known to be dead, once for each outage.

        One failure to connect proves nothing, since a member may have been paused.
        """
        self._failed_rings += bool(unconnected)
        dead = []
        certain = {frozenset(link): link for link in silent}
        for pair, link in ({frozenset(link): link for link in unconnected} | certain).items():
            history = self._links.setdefault(pair, _History())
            if history.reported is None and (history.avoided or pair in certain):
                history.reported = link
                dead.append(link)
            self._avoid(history)
            self._recent.add(pair)
        return dead

    def abandon(self, ring: Sequence[int]) -> None:
        """This order could not be built.  It is tried again later if it has an avoided link, which
        may come back; any other order is no longer preferred."""
        histories = (self._links.get(frozenset(link)) for link in ring_pairs(ring))
        avoided = [history for history in histories if history and history.avoided]
        for history in avoided:
            if history.retry_at <= self._now:
                self._avoid(history)
        if not avoided:
            self.prefer(())

    def _avoid(self, history: _History) -> None:
        backoff = min(2**history.failures, _BACKOFF_MAX)
        history.failures += backoff < _BACKOFF_MAX
        history.retry_at, history.avoided = self._now + backoff * self._retry_ticks, True

    def connected(self, ring: Sequence[int]) -> list[Link]:
        """All links of this ring work; returns those that had been reported dead."""
        self.end_attempt()
        back = []
        for link in ring_pairs(ring):
            if history := self._links.get(frozenset(link)):
                back += [history.reported] if history.reported else []
                history.avoided, history.reported = False, None
        return back

    def end_attempt(self) -> None:
        """The next failure starts with a full budget of orders to try."""
        self._recent.clear()
        self._failed_rings = 0

    def failed_links(self) -> Counter[int]:
        """For each member, how many of its links have failed in the current attempt."""
        return Counter(member for pair in self._recent for member in pair)

    def repair(self, members: tuple[Member, ...]) -> tuple[Member, ...] | None:
        """``members`` if their ring has no failed link, else a :meth:`detour`."""
        links = (frozenset(link) for link in ring_pairs([one.member for one in members]))
        broken = any(pair in self._links and self._links[pair].avoided for pair in links)
        return self.detour(members) if broken else members

    def detour(self, members: Sequence[Member]) -> tuple[Member, ...] | None:
        """An order without failed links; None if there is none, or too many have been tried."""
        worst = max(self.failed_links().values(), default=0)
        if self._failed_rings >= _FAILED_RINGS_MAX or worst >= _MEMBER_LINKS_MAX:
            return None
        avoided = [pair for pair, history in self._links.items() if history.avoided]
        # Links that failed earlier may be back by now.
        return self._order(members, avoided) or self._order(members, self._recent)

    def wanted(self, members: Sequence[Member]) -> tuple[Member, ...]:
        """The order for a ring that works as it is."""
        avoided = [
            pair
            for pair, history in self._links.items()
            if history.avoided and history.retry_at > self._now
        ]
        return self._order(members, avoided) or tuple(members)

    def _order(
        self, members: Sequence[Member], avoided: Iterable[_Pair]
    ) -> tuple[Member, ...] | None:
        by_number, pairs = {member.member: member for member in members}, frozenset(avoided)
        if pairs:  # the order to return to, and one that does not depend on the detour
            for number in by_number:
                self._places.setdefault(number, len(self._places))
        last = len(self._places)
        preferred = tuple(sorted(by_number, key=lambda number: self._places.get(number, last)))
        ring = ring_avoiding(preferred, pairs) if pairs else preferred
        return None if ring is None else tuple(by_number[number] for number in ring)

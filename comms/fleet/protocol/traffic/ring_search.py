"""Finds a good ring of many members, by a deterministic local search.

The search has one move, the *exchange*, which swaps two adjacent sections of the ring::

    a [b .. p] [first .. last] q    becomes    a [first .. last] [b .. p] q

It replaces the links a-b, p-first and last-q with a-first, last-b and p-q, and the code uses these
names throughout.  It is the only 3-opt move that reverses no section, which matters because links
have directions.  A *floor* is a rate below which a link counts as slow.  The steps are:

1. Build a ring greedily, by joining chains of members over the fastest links first.
2. Find the highest floor that can be reached, by a binary search.  For each floor, remove the slow
   links one by one with exchanges.  If every exchange would bring in another slow link, make one of
   them and go on with that link, as in Posa's rotations.
3. Improve the sum of the scores (``ring_links.py``) with exchanges that stay above the floor.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Sequence

from ftrain.comms.fleet.protocol.traffic.ring_links import RingLinks, ring_pairs, score

# How many of a member's fastest links are considered in steps 1, 2 and 3.
_JOIN_CHOICES = 16
_REMOVE_CHOICES = 16
_POLISH_CHOICES = 8
_EXCHANGES_MAX = 60_000  # exchanges to consider for the removal of one slow link
_WALK_STEPS_MAX = 200  # exchanges in a row that only move a slow link elsewhere
_SLOW_LINKS = 32  # how many of the ring's slowest links step 3 tries to recombine
_SWEEPS_MAX = 20  # passes over the ring in step 3


class Nearest:
    """Lists the other members for each member, by the rate of their link, fastest first.

    ``out[a]`` ranks the links from member a, and ``back[a]`` the links to it.
    """

    __slots__ = ("back", "out")

    def __init__(self, rates: Sequence[Sequence[float]]) -> None:
        self.out = _by_rate(rates)
        self.back = _by_rate(list(zip(*rates, strict=True)))


def _by_rate(rates: Sequence[Sequence[float]]) -> list[list[int]]:
    """Return, for each row, the other members by falling rate."""
    members = range(len(rates))
    ranked = [sorted(members, key=row.__getitem__, reverse=True) for row in rates]
    for member, others in enumerate(ranked):
        others.remove(member)
    return ranked


def good_ring(links: RingLinks, nearest: Nearest, bound: float, slack: float) -> tuple[int, ...]:
    """Return a good order of three or more members, starting with member 0.

    ``bound`` is an upper bound on the slowest link's rate, in bytes/s.  Step 3 may make the slowest
    link slower by the fraction ``slack``.
    """
    ring = _Ring(_greedy_order(links.rates, nearest))
    slowest = _raise_slowest(ring, links, nearest, bound)
    _polish(ring, links, nearest, slowest * (1 - slack))
    start = ring.position[0]
    return (*ring.order[start:], *ring.order[:start])


def _greedy_order(rates: Sequence[Sequence[float]], nearest: Nearest) -> list[int]:
    """Return all members in one chain, made by always adding the fastest link that joins two."""
    count = len(rates)
    after = [-1] * count  # each member's successor in its chain; -1 at the end
    before = [-1] * count  # and its predecessor; -1 at the start
    chain_of = list(range(count))  # a union-find forest, so that no chain is closed into a cycle

    def root(member: int) -> int:
        while chain_of[member] != member:
            chain_of[member] = chain_of[chain_of[member]]
            member = chain_of[member]
        return member

    def join(pairs: Iterator[tuple[int, int]]) -> None:
        for a, b in sorted(pairs, key=lambda pair: -rates[pair[0]][pair[1]]):
            if after[a] < 0 and before[b] < 0 and root(a) != root(b):
                after[a] = b
                before[b] = a
                chain_of[root(b)] = root(a)

    # Try each member's fastest links first, then all links between the chains that remain.
    join((a, b) for a in range(count) for b in nearest.out[a][:_JOIN_CHOICES])
    heads = [member for member in range(count) if before[member] < 0]
    join((a, b) for a in range(count) if after[a] < 0 for b in heads if a != b)

    member = before.index(-1)
    order = []
    while member >= 0:
        order.append(member)
        member = after[member]
    return order


class _Ring:
    """A ring order that can be changed, with each member's position in it."""

    def __init__(self, order: list[int]) -> None:
        self.order = order
        self.position = [0] * len(order)
        self.set(order)

    def set(self, order: list[int]) -> None:
        self.order = order
        for position, member in enumerate(order):
            self.position[member] = position

    def after(self, member: int) -> int:
        position = self.position[member] + 1
        return self.order[position if position < len(self.order) else 0]

    def before(self, member: int) -> int:
        return self.order[self.position[member] - 1]

    def exchanges(
        self, a: int, firsts: Sequence[int], lasts: Sequence[int]
    ) -> Iterator[tuple[int, int, int, int]]:
        """Yield (first, last, p, q) for each exchange that puts a section right after ``a``.

        The section starts with one of ``firsts``, and ends with one of ``lasts``.
        """
        count = len(self.order)
        position = self.position
        # Offsets are counted along the ring from b, the successor of a.
        start = position[self.after(a)]
        ends = [((position[last] - start) % count, last) for last in lasts if last != a]
        for first in firsts:
            begin = (position[first] - start) % count
            if not begin or first == a:
                continue
            p = self.before(first)
            for end, last in ends:
                if end >= begin:
                    yield first, last, p, self.after(last)

    def exchange(self, a: int, first: int, last: int) -> None:
        """Move the section ``first .. last`` to right after ``a``."""
        start = self.position[a] + 1
        order = self.order[start:] + self.order[:start]
        begin = order.index(first)
        end = order.index(last) + 1
        self.set(order[begin:end] + order[:begin] + order[end:])


def _raise_slowest(ring: _Ring, links: RingLinks, nearest: Nearest, bound: float) -> float:
    """Make the ring's slowest link as fast as the search can, and return its bytes/s."""
    slowest = links.slowest(ring.order)
    floors = sorted({rate for row in links.rates for rate in row if slowest < rate <= bound})
    low = 0  # all floors below this index have been reached
    high = len(floors)  # the floor at this index could not be reached
    index = high - 1  # try the bound itself first, because it can often be reached
    while low < high:
        order = ring.order  # kept for undoing; an exchange builds a new list
        if _reach(ring, links, nearest, floors[index]):
            slowest = links.slowest(ring.order)
            low = index + 1
        else:
            ring.set(order)
            high = index
        index = (low + high) // 2
    return slowest


def _reach(ring: _Ring, links: RingLinks, nearest: Nearest, floor: float) -> bool:
    """Change the ring until no link is slower than ``floor``, and return whether that worked."""
    rates = links.rates
    slow = [pair for pair in ring_pairs(ring.order) if rates[pair[0]][pair[1]] < floor]
    for a, b in slow:
        # An earlier exchange may have removed this link already.
        if ring.after(a) == b and not _remove_slow_link(ring, links, nearest, floor, a):
            return False
    return True


def _remove_slow_link(
    ring: _Ring, links: RingLinks, nearest: Nearest, floor: float, a: int
) -> bool:
    """Remove the slow link out of ``a`` without adding another, and return whether that worked.

    If no exchange does so, take a *detour*: an exchange that adds exactly one slow link, which is
    then removed in turn.  The detour is chosen pseudo-randomly, so that the walk doesn't go in
    circles but is the same in every run.
    """
    rates = links.rates
    random_state = a
    considered = 0
    for _ in range(_WALK_STEPS_MAX):
        b = ring.after(a)
        row = rates[a]
        detours = []  # (first, last, the sender of the new slow link)
        for first, last, p, q in _candidates(ring, rates, nearest, floor, a):
            considered += 1
            is_fast = row[first] >= floor, rates[last][b] >= floor, rates[p][q] >= floor
            if all(is_fast):
                ring.exchange(a, first, last)
                return True
            if sum(is_fast) == 2:
                detours.append((first, last, (a, last, p)[is_fast.index(False)]))
        if not detours or considered > _EXCHANGES_MAX:
            return False

        # A linear congruential generator, with the constants of Numerical Recipes.
        random_state = (random_state * 1664525 + 1013904223) % (1 << 32)
        first, last, slow_sender = detours[(random_state >> 8) % len(detours)]
        ring.exchange(a, first, last)
        a = slow_sender
    return False


def _candidates(
    ring: _Ring, rates: Sequence[Sequence[float]], nearest: Nearest, floor: float, a: int
) -> Iterator[tuple[int, int, int, int]]:
    """Yield (first, last, p, q) for the exchanges that may remove the link from ``a`` to b.

    First come those that use the fastest links out of a and into b, then moves of single members.
    """
    b = ring.after(a)
    yield from ring.exchanges(
        a, nearest.out[a][:_REMOVE_CHOICES], nearest.back[b][:_REMOVE_CHOICES]
    )

    order = ring.order
    pairs = ring_pairs(order)
    # A member can move away if the link that closes its gap is fast enough.
    a_can_move = rates[ring.before(a)][b] >= floor
    b_can_move = rates[a][ring.after(b)] >= floor
    for x, y in pairs:
        if x in (a, b):
            continue
        yield x, x, ring.before(x), y  # x between a and b
        if b_can_move:
            yield ring.after(b), x, b, y  # b between x and y
        if a_can_move and y != a:
            yield y, ring.before(a), x, a  # a between x and y


def _polish(ring: _Ring, links: RingLinks, nearest: Nearest, floor: float) -> None:
    """Improve the sum of the scores by exchanges, without adding a link slower than ``floor``.

    Each sweep tries to give every member one of its fastest links.  It then recombines the ends of
    the ring's slowest links with each other, which reduces the number of links between hosts.
    """
    rates = links.rates
    for _ in range(_SWEEPS_MAX):
        slow = heapq.nsmallest(
            _SLOW_LINKS, ring_pairs(ring.order), key=lambda pair: rates[pair[0]][pair[1]]
        )
        slow_senders = [a for a, _ in slow]
        slow_receivers = [b for _, b in slow]
        changed = False
        for a in range(links.count):
            firsts = nearest.out[a][:_POLISH_CHOICES]
            lasts = nearest.back[ring.after(a)][:_POLISH_CHOICES]
            changed |= _improve_after(ring, rates, floor, a, firsts, lasts)
        for a in slow_senders:
            changed |= _improve_after(ring, rates, floor, a, slow_receivers, slow_senders)
        if not changed:
            return


def _improve_after(
    ring: _Ring,
    rates: Sequence[Sequence[float]],
    floor: float,
    a: int,
    firsts: Sequence[int],
    lasts: Sequence[int],
) -> bool:
    """Make the first exchange after ``a`` that raises the score, and return whether any did."""
    b = ring.after(a)
    old_score = score(rates[a][b])
    for first, last, p, q in ring.exchanges(a, firsts, lasts):
        if min(rates[a][first], rates[last][b], rates[p][q]) < floor:
            continue
        added = score(rates[a][first]) + score(rates[last][b]) + score(rates[p][q])
        removed = old_score + score(rates[p][first]) + score(rates[last][q])
        if added > removed:
            ring.exchange(a, first, last)
            return True
    return False

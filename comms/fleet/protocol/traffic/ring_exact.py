"""Finds the best ring of a few members exactly, by dynamic programming over subsets.

``ring_order.best_ring`` takes two steps:

1. :func:`best_slowest` finds the highest rate that a ring's slowest link can have.  It is a binary
   search over the distinct rates, which asks each time whether the links that are at least so fast
   contain a Hamiltonian cycle.
2. :func:`best_total` finds the best sum of scores among the rings that are nearly as fast (Held and
   Karp, "A dynamic programming approach to sequencing problems", 1962).

Every ring starts at member 0.  A subset of the other members is an integer, in which member v is
bit v - 1.  For n members, the time grows with 2^n n^2.
"""

from __future__ import annotations

from collections.abc import Sequence

from ftrain.comms.fleet.protocol.traffic.ring_links import RingLinks, score

_NO_PATH = -(1 << 80)  # the score of an impossible path, far below that of any real one


def best_slowest(links: RingLinks) -> float:
    """Return the best slowest-link rate of any ring of two or more members, in bytes/s."""
    off_diagonal = (row[:a] + row[a + 1 :] for a, row in enumerate(links.rates))
    rates = sorted({rate for row in off_diagonal for rate in row})
    low = 0  # a ring exists at rates[low]; the lowest rate admits every link
    high = len(rates)  # no ring exists from this index on
    while high - low > 1:
        middle = (low + high) // 2
        if has_ring(links.rates, rates[middle]):
            low = middle
        else:
            high = middle
    return rates[low]


def has_ring(rates: Sequence[Sequence[float]], floor: float) -> bool:
    """Return whether there is a ring whose links all have at least ``floor`` bytes/s."""
    others = range(1, len(rates))
    # For each member, the subset that can send to it.  Then the subset that member 0 can send to.
    senders_to = [
        sum(1 << (a - 1) for a in others if a != b and rates[a][b] >= floor)
        for b in range(len(rates))
    ]
    first_hops = sum(1 << (b - 1) for b in others if rates[0][b] >= floor)

    # ends[subset] has the members at which a path from 0 through exactly that subset can end.
    everybody = (1 << len(others)) - 1
    ends = [0] * (everybody + 1)
    for subset in range(1, everybody + 1):
        untried = subset
        while untried:
            bit = untried & -untried  # the lowest one, which is member bit.bit_length()
            untried ^= bit
            before = subset ^ bit
            can_end = ends[before] & senders_to[bit.bit_length()] if before else first_hops & bit
            if can_end:
                ends[subset] |= bit
    return bool(ends[everybody] & senders_to[0])


def best_total(links: RingLinks, floor: float) -> tuple[int, ...]:
    """Return the ring with the largest sum of scores, of links of at least ``floor`` bytes/s.

    Such a ring must exist.  Ties go to the smallest tuple that begins with 0.
    """
    count = links.count
    rates = links.rates
    # For each member: its usable links as (target, score), and the score of its link back to 0.
    hops = [
        [(b, score(rate)) for b, rate in enumerate(row) if b not in (0, a) and rate >= floor]
        for a, row in enumerate(rates)
    ]
    closing = [score(row[0]) if a and row[0] >= floor else _NO_PATH for a, row in enumerate(rates)]

    # best_rest[subset][a] is the best score of a path that starts at a, which is outside the
    # subset, visits the whole subset and ends at 0.
    everybody = (1 << (count - 1)) - 1
    best_rest = [closing]
    for subset in range(1, everybody + 1):
        row = [_NO_PATH] * count
        for a in range(count):
            if a and subset >> (a - 1) & 1:
                continue
            best = _NO_PATH
            for b, hop_score in hops[a]:
                if subset >> (b - 1) & 1:
                    total = hop_score + best_rest[subset ^ (1 << (b - 1))][b]
                    if total > best:
                        best = total
            row[a] = best
        best_rest.append(row)

    # Follow the table from member 0, always to the lowest member that achieves the best score.
    order = [0]
    subset = everybody
    while subset:
        here = order[-1]
        for b, hop_score in hops[here]:
            after = subset ^ (1 << (b - 1))
            is_unvisited = after < subset
            if is_unvisited and hop_score + best_rest[after][b] == best_rest[subset][here]:
                order.append(b)
                subset = after
                break
    return tuple(order)

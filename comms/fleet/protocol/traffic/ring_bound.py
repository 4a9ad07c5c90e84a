"""Upper bounds on the rate of a ring's slowest link, for fleets too large for the exact search.

``ring_order.py`` uses them to limit the heuristic search, and to say how far its result can be from
the optimum.  Each of three properties of a ring gives a bound:

1. A ring enters and leaves every member.  So it is no faster than any member's fastest link in, or
   its fastest link out.
2. A ring connects member 0 with every other, in both directions.  So it is no faster than the
   *widest path* between them, which is the path whose slowest link is fastest.
3. A ring gives each member a different successor.  So it is no faster than the best *cover*, which
   is any such assignment, even one that forms several rings (Gross, "The bottleneck assignment
   problem", 1959).
"""

from __future__ import annotations

import math
from collections.abc import Sequence

Rates = Sequence[Sequence[float]]  # bytes/s from row to column
Nearest = Sequence[Sequence[int]]  # for each member the others, by falling rate of the link to them


def quick_bound(rates: Rates) -> float:
    """Return the lower of bounds 1 and 2 in bytes/s, in time quadratic in the members."""
    inbound: list[tuple[float, ...]] = list(zip(*rates, strict=True))
    link_bound = min(min(map(max, rates)), min(map(max, inbound)))
    return min(link_bound, _widest(rates), _widest(inbound))


def _widest(rates: Rates) -> float:
    """Return the rate of the narrowest of the widest paths from member 0 (Dijkstra's algorithm)."""
    # For each member that has not been visited, the rate of the widest path found to it so far.
    widths = dict(enumerate(rates[0]))
    del widths[0]
    narrowest = math.inf
    while widths:
        member = max(widths, key=widths.__getitem__)
        narrowest = min(narrowest, widths.pop(member))
        row = rates[member]
        for other, rate in widths.items():
            if row[other] > rate:
                widths[other] = min(row[other], narrowest)
    return narrowest


def cover_bound(rates: Rates, nearest: Nearest, low: float, high: float) -> float:
    """Return bound 3 in bytes/s, or ``high`` if that is lower, by a binary search over the rates.

    ``low`` is the rate of a known ring, which is a cover too.  ``high`` is a known bound, and is
    the rate of some link.
    """
    candidates = sorted({rate for row in rates for rate in row if low < rate <= high})
    possible = -1  # the highest index known to have a cover; -1 stands for `low`
    impossible = len(candidates)  # the lowest index known to have none
    while impossible - possible > 1:
        middle = (possible + impossible) // 2
        if has_cover(rates, nearest, candidates[middle]):
            possible = middle
        else:
            impossible = middle
    return candidates[possible] if possible >= 0 else low


def has_cover(rates: Rates, nearest: Nearest, floor: float) -> bool:
    """Return whether there is a cover whose links all have at least ``floor`` bytes/s.

    A cover is a perfect matching of senders with targets.  This matches one sender after the other,
    each by a breadth-first search for an augmenting path.
    """
    count = len(rates)
    sender_of = [-1] * count  # for each target, its matched sender; -1 if it has none
    for root in range(count):
        reached_from = [-1] * count  # for each target, the sender from which the search reached it
        queue = [root]
        free_target = -1
        for member in queue:
            row = rates[member]
            for target in nearest[member]:
                if row[target] < floor:
                    break
                if reached_from[target] < 0:
                    reached_from[target] = member
                    if sender_of[target] < 0:
                        free_target = target
                        break
                    queue.append(sender_of[target])  # that sender would need another target
            if free_target >= 0:
                break
        if free_target < 0:
            return False
        _augment(root, free_target, reached_from, sender_of)
    return True


def _augment(root: int, free_target: int, reached_from: list[int], sender_of: list[int]) -> None:
    """Match ``root``, by moving each sender on the path to ``free_target`` to its next target."""
    target_of = {member: target for target, member in enumerate(sender_of) if member >= 0}
    target = free_target
    while True:
        member = reached_from[target]
        sender_of[target] = member
        if member == root:
            return
        target = target_of[member]

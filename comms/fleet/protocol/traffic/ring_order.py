"""Chooses the order of a ring's members from the measured rates of their links.

All chunks of a collective cross every link, so a ring is as fast as its slowest link.  The best
order is therefore chosen by these criteria:

1. The slowest link is as fast as possible.  This is the directed bottleneck travelling salesman
   problem.  PCCL (arXiv:2505.14065) minimises the sum of 1/rate instead, which may accept one very
   slow link in exchange for several good ones.
2. Measurements vary, so rings whose slowest links are within ``slack`` of the best are tied.  Among
   them, the largest sum of the logarithms of the rates wins.  That keeps the members of one host
   adjacent: every link between hosts is slow compared with one inside a host, and the logarithm
   penalises each such link, however wide the range of the rates is.
3. The members' numbers break the remaining ties, so the same rates always give the same ring.

``ring_exact.py`` solves this for a few members, and ``ring_search.py`` approximates it for many.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from ftrain.comms.errors import UsageError
from ftrain.comms.fleet.protocol.traffic.ring_bound import cover_bound, quick_bound
from ftrain.comms.fleet.protocol.traffic.ring_exact import best_slowest, best_total
from ftrain.comms.fleet.protocol.traffic.ring_links import Measured, RingLinks
from ftrain.comms.fleet.protocol.traffic.ring_search import Nearest, good_ring

EXACT_MAX = 13  # the most members for which the exact search takes less than a second
SLACK = 0.1  # the fraction by which two probes of the same link may differ
GAIN_MIN = 0.2  # the fraction by which the slowest link must get faster to justify a change


@dataclass(frozen=True, slots=True)
class Ring:
    """An order of members, and how good it is.

    Args:
        order: the members' numbers, starting with 0.  Each sends to the next, and the last to the
            first.
        slowest: the rate of its slowest link in bytes/s, or 0 if it has to use a broken link.
        bound: an upper bound on ``slowest`` for any order.
        unmeasured: how many of its links have not been measured.  They count as slow.
        exact: the order is known to be optimal, and is not just the best that was found.
    """

    order: tuple[int, ...]
    slowest: float
    bound: float
    unmeasured: int
    exact: bool

    @property
    def gap(self) -> float:
        """The fraction of ``bound`` by which the slowest link may fall short of the optimum."""
        return 1 - self.slowest / self.bound if 0 < self.bound < math.inf else 0.0


def best_ring(measured: Measured, slack: float = SLACK, exact_max: int = EXACT_MAX) -> Ring:
    """Return the order in which the slowest link is fastest.

    A broken link is used only if no ring without one is found.  A single member is a ring.

    Args:
        measured: a square matrix of bytes/s from row to column, with None for an unknown link and 0
            for a broken one.
        slack: the fraction of the slowest link's rate within which rings are tied.
        exact_max: the result is optimal for up to this many members, and heuristic for more.

    Raises:
        UsageError: ``slack`` or a rate is impossible.
    """
    if not 0 <= slack < 1:
        raise UsageError(f"slack is a part of a rate, from 0 to less than 1, not {slack}")
    links = RingLinks(measured)
    if links.count == 1:
        return Ring((0,), math.inf, math.inf, 0, True)

    exact = links.count <= max(exact_max, 2)
    if exact:
        bound = best_slowest(links)
        order = best_total(links, bound * (1 - slack))
    else:
        nearest = Nearest(links.rates)
        bound = quick_bound(links.rates)
        order = good_ring(links, nearest, bound, slack)
        # The search only needed a cheap bound.  A tighter one shows how good its result is.
        bound = cover_bound(links.rates, nearest.out, links.slowest(order), bound)
    return Ring(order, links.slowest(order), bound, links.unmeasured(order), exact)


@dataclass(frozen=True, slots=True)
class Decision:
    """Whether to change the ring's order, with the reason for the user."""

    change: bool
    why: str


def decide(
    measured: Measured, current: Sequence[int], better: Ring, gain_min: float = GAIN_MIN
) -> Decision:
    """Decide whether to replace the ``current`` order with ``better``, by the ``measured`` rates.

    A change costs new connections, so the slowest link has to get faster by at least the fraction
    ``gain_min``.  If the two orders have different members, the order always changes.  ``current``
    may visit a member (a host) more than once, and the visits then share its bandwidth.
    """
    if set(current) != set(better.order):
        return Decision(True, "the members are others")

    links = RingLinks(measured)
    current_rate = links.slowest(current)
    better_rate = links.slowest(better.order)
    current_rate /= max(Counter(current).values())
    if current_rate == 0:
        if better_rate > 0:
            return Decision(True, "a link of the ring is broken, and there is a way round it")
        return Decision(False, "a link of the ring is broken, and every ring has one")

    gain = better_rate / current_rate - 1 if math.isfinite(current_rate) else 0.0
    summary = f"the slowest link would be {gain:+.0%} at {better_rate / 1e6:,.1f} MB/s"
    # Without any gain, as in a ring of one member, the order stays even if `gain_min` is 0.
    if better_rate >= current_rate * (1 + gain_min) and gain:
        return Decision(True, summary)
    return Decision(False, f"{summary}, and {gain_min:+.0%} is worth a change")

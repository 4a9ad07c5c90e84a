"""The measured rates between a ring's members, in the form that the searches for an order use.

Members are numbered from 0.  In an *order*, each member sends to the next and the last to the
first.  A link's *score* is the logarithm of its rate; ``ring_order.py`` says how it breaks ties.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TypeVar

from ftrain.comms.errors import UsageError

# A square matrix of bytes/s from row to column.  None means unknown, and 0 means broken.
Measured = Sequence[Sequence[float | None]]
Member = TypeVar("Member")

_STEPS_PER_OCTAVE = 1 << 20  # what a doubling of the rate adds to a score
# This outweighs any sum of working links, so the ring with the fewest broken links scores best.
_BROKEN_SCORE = -(1 << 50)


def measured_rows[Member](
    members: Sequence[Member], rates: Mapping[tuple[Member, Member], float]
) -> list[list[float | None]]:
    """Return the matrix for ``members`` from bytes/s by (source, target), with None for gaps."""
    return [[rates.get((source, target)) for target in members] for source in members]


def score(rate: float) -> int:
    """Return an integer that grows like the logarithm of ``rate``.

    Every machine must find the same ring.  Sums of integers don't depend on their order, and the
    value is interpolated linearly between powers of two with exact operations only.  A library's
    logarithm could differ in the last bit.
    """
    if rate == 0:
        return _BROKEN_SCORE
    mantissa, exponent = math.frexp(rate)
    return int((exponent + 2 * mantissa) * _STEPS_PER_OCTAVE)


class RingLinks:
    """The directed links of ``count`` members: ``rates[a][b]`` is bytes/s from a to b, 0 if broken.

    A link that was not measured gets the rate ``assumed``, which is that of the slowest measured
    link that works.  So an unknown link never makes a ring look better, but is still preferred to a
    broken one.  A fast link has to be measured before it can change the order.

    Raises UsageError for a matrix that is not square, or rates that are negative or not finite.
    """

    __slots__ = ("assumed", "count", "measured", "rates")

    def __init__(self, measured: Measured) -> None:
        self.count = len(measured)
        self.measured = measured
        if not self.count or any(len(row) != self.count for row in measured):
            raise UsageError("a ring's links are one row of rates for each member, and as many in")

        known_rows = [
            [rate for b, rate in enumerate(row) if rate is not None and a != b]
            for a, row in enumerate(measured)
        ]
        if any(row and (min(row) < 0 or not math.isfinite(sum(row))) for row in known_rows):
            raise UsageError("a link's rate is neither negative nor infinite: 0 if it is broken")

        working = (rate for row in known_rows for rate in row if rate)
        self.assumed = min(working, default=1.0)
        assumed = self.assumed
        self.rates = [[assumed if rate is None else rate for rate in row] for row in measured]
        for member in range(self.count):
            self.rates[member][member] = 0.0

    def slowest(self, order: Sequence[int]) -> float:
        """Return the rate of a ring's slowest link in bytes/s, or infinity for a ring of one."""
        return min((self.rates[a][b] for a, b in ring_pairs(order)), default=math.inf)

    def total_score(self, order: Sequence[int]) -> int:
        """Return the sum of the scores of a ring's links."""
        return sum(score(self.rates[a][b]) for a, b in ring_pairs(order))

    def unmeasured(self, order: Sequence[int]) -> int:
        """Return how many links of a ring were not measured."""
        return sum(self.measured[a][b] is None for a, b in ring_pairs(order))


def ring_pairs(order: Sequence[int]) -> list[tuple[int, int]]:
    """Return the (sender, receiver) links of a ring.  A ring of one member has none."""
    if len(order) < 2:
        return []
    return list(zip(order, (*order[1:], order[0]), strict=True))

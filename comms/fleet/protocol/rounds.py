"""Operations that are numbered in rounds, so that a view can begin with a round and nowhere else.

The upper half of an operation's number is its round.  So whoever is in the middle of a round knows
the numbers with which the next one begins, however many operations are still to come, and says
these when it is asked where a new view may begin.  A round in which nothing was begun is none: it
is begun once more.  Numbers below the first round's are those of a fleet without rounds.
"""

from __future__ import annotations

from collections.abc import Mapping

from ftrain.comms.fleet.protocol.messages import Counts

ROUND = 1 << 32  # operations of each tag that there is room for


def next_round(counts: Mapping[int, int]) -> int:
    """Number of the first operations of the first round in which nothing has begun."""
    newest = max(counts.values(), default=0)
    return max(1, -(-newest // ROUND)) * ROUND


def first_of_tag(first: Counts, tag: int) -> int:
    """A view's first operation number for ``tag``; for an unused tag, that of its round."""
    return dict(first).get(tag, round_of(first))


def round_of(first: Counts) -> int:
    """Number of the first operations of the round in which a view begins; 0: there are none."""
    return min((number for _, number in first), default=0) // ROUND * ROUND


def steps(number: int) -> int:
    """A measure of how far an operation is, for whoever compares two members."""
    return number // ROUND + number % ROUND

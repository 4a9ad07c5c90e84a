"""Numbers operations in rounds, so that a group joins only at the start of a round.

A *round* is a sequence of operations that belong together, begun by ``Fleet.begin_round``.  A
joiner starts at the top of its training loop.  If it were admitted in the middle of a round, it
would begin a different operation than the others, and they would deadlock.

The upper 32 bits of an operation's number are its round, and the lower ones count the operations of
its tag within the round.  So a peer in the middle of a round knows the number with which the next
round starts, however many operations are still to come.  It reports that number when the
coordinator asks where a new view may begin, and rounds need no messages of their own.

A round in which no operation has begun does not count, and its number is used again.  A fleet that
uses no rounds stays in round 0.
"""

from __future__ import annotations

from collections.abc import Mapping

from ftrain.comms.fleet.protocol.messages import Counts

ROUND = 1 << 32  # the first number of round 1, and the room for each tag's operations in a round


def next_round(counts: Mapping[int, int]) -> int:
    """Return the first operation number of the earliest round in which nothing has begun.

    ``counts`` has the number of the next operation of each tag.  The result is never in round 0.
    """
    newest = max(counts.values(), default=0)
    return max(1, -(-newest // ROUND)) * ROUND


def first_of_tag(first: Counts, tag: int) -> int:
    """Return the number of the first operation with ``tag`` in a view that begins at ``first``.

    A tag that ``first`` does not list starts at the beginning of the view's round.
    """
    return dict(first).get(tag, round_of(first))


def round_of(first: Counts) -> int:
    """Return the first number of the round in which a view begins at ``first``, or 0 if none."""
    return min((number for _, number in first), default=0) // ROUND * ROUND


def steps(number: int) -> int:
    """Return an operation's round plus its index in the round, as a rough measure of progress.

    ``plausible.ahead`` compares peers by it, because raw numbers jump by ``ROUND`` with each round.
    """
    return number // ROUND + number % ROUND

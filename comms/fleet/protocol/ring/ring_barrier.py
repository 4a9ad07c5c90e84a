"""A barrier for the ranks of a ring, each of which can send only to its right neighbour.

Each message is a count ``n``, and means "the sender and the ``n - 1`` ranks to its left have
reached the barrier".

1. A rank that reaches the barrier sends ``h + 1``, where ``h`` is the highest count that it has
   received so far, or 0.
2. From then on it sends ``h + 1`` whenever ``h`` grows, up to the number of other ranks.
3. It has passed the barrier once ``h`` covers all other ranks.

With N ranks, all pass within N - 1 hops of the last one's arrival. A token that goes round the
ring would need twice as many.

If a rank dies, some survivors may pass while others never do. So passing proves that all ranks have
reached the barrier, but not that they will pass it. ``comms/fleet/protocol/verdicts.py`` relies on
just that when it decides about an interrupted operation.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class RingBarrier:
    """One rank's state of a single-use barrier.

    A ``Ring`` has one for the start of each part of an operation, and one for the operation's end,
    and uses them under its lock. After :meth:`reach` or :meth:`heard`, the owner must call
    :meth:`to_say` and send any count to the right neighbour.
    """

    ranks: int  # the size of the ring
    _reached: bool = False  # whether this rank has reached the barrier
    _heard: int = 0  # the highest count received from the left neighbour
    _said: int = 0  # the highest count sent to the right neighbour

    @property
    def passed(self) -> bool:
        """Whether this rank knows that all ranks have reached the barrier."""
        return self._reached and self._heard >= self.ranks - 1

    def reach(self) -> None:
        """Record that this rank has reached the barrier."""
        self._reached = True

    def heard(self, ranks: int) -> None:
        """Record the left neighbour's message that the nearest ``ranks`` have reached the barrier.

        Raises ValueError for a count that no neighbour in a ring of this size would send.
        """
        if not 0 < ranks < self.ranks:
            raise ValueError(f"{ranks} of {self.ranks} ranks can't have come there")
        self._heard = max(self._heard, ranks)

    def to_say(self) -> int:
        """Return the count to send to the right neighbour, or 0 if there is nothing new to send.

        The count is recorded as sent, so each is returned only once.
        """
        count = min(self._heard + 1, self.ranks - 1) if self._reached else 0
        if count <= self._said:
            return 0
        self._said = count
        return count

"""A barrier among the ranks of one replica group, without I/O.

A rank passes it before it tells its ring that it has an operation's whole result.  That makes the
operation complete in all lanes or in none (see ``verdicts.py``).  ``comms/fleet/group_peers.py``
keeps one barrier for each operation, and carries the messages.

This is the dissemination barrier of Hensgen, Finkel and Manber, "Two algorithms for barrier
synchronization", 1988.  In round ``k``, rank ``r`` notifies rank ``(r + 2**k) % ranks``, once it
has reached the barrier and received the messages of all earlier rounds.  After
``ceil(log2(ranks))`` rounds, each rank has heard from all others, directly or indirectly.
"""

from __future__ import annotations

from dataclasses import dataclass, field


def told_by(rank: int, ranks: int) -> tuple[int, ...]:
    """Return the ranks that ``rank`` notifies, one for each round."""
    return tuple((rank + (1 << k)) % ranks for k in range((ranks - 1).bit_length()))


@dataclass(slots=True)
class GroupBarrier:
    """One rank's state in one barrier.  It is not thread-safe.

    After each :meth:`reach` and :meth:`heard`, call :meth:`to_say` and send those messages.
    """

    ranks: int
    _reached: bool = False
    _received: set[int] = field(default_factory=set)  # the rounds whose message has arrived
    _sent: int = 0  # the number of rounds whose message has been handed out

    @property
    def _rounds(self) -> int:
        return (self.ranks - 1).bit_length()

    @property
    def passed(self) -> bool:
        """Whether this rank knows that all ranks have reached the barrier."""
        return self._reached and len(self._received) == self._rounds

    def reach(self) -> None:
        """Record that this rank has reached the barrier."""
        self._reached = True

    def heard(self, number: int) -> None:
        """Record the message of round ``number``.  Raise ValueError if there is no such round."""
        if not 0 <= number < self._rounds:
            raise ValueError(f"{self.ranks} ranks have no round {number}")
        self._received.add(number)

    def to_say(self) -> range:
        """Return the rounds whose messages have to be sent now.  Each round is returned once."""
        first = self._sent
        while (
            self._reached and self._sent < self._rounds and self._received >= {*range(self._sent)}
        ):
            self._sent += 1
        return range(first, self._sent)

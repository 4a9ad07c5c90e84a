"""All ranks of a replica group learn that each of them has come to the same point.

The dissemination barrier of Hensgen, Finkel and Manber, "Two algorithms for barrier
synchronization", 1988: in round ``k`` a rank tells the one that is ``2**k`` places on, once it has
come to the point and heard all rounds before.  After ``log2(ranks)`` rounds it has heard of all.
"""

from __future__ import annotations

from dataclasses import dataclass, field


def told_by(rank: int, ranks: int) -> tuple[int, ...]:
    """The ranks that ``rank`` notifies, one per round."""
    return tuple((rank + (1 << k)) % ranks for k in range((ranks - 1).bit_length()))


@dataclass(slots=True)
class GroupBarrier:
    """One rank's barrier state.  Call :meth:`to_say` after :meth:`reach` and :meth:`heard`."""

    ranks: int
    _reached: bool = False
    _heard: set[int] = field(default_factory=set)
    _said: int = 0  # rounds

    @property
    def _rounds(self) -> int:
        return (self.ranks - 1).bit_length()

    @property
    def passed(self) -> bool:
        """Whether all ranks have come to the point."""
        return self._reached and len(self._heard) == self._rounds

    def reach(self) -> None:
        """This rank has come to the point."""
        self._reached = True

    def heard(self, number: int) -> None:
        """The message of a round has come; ValueError for one that there is not."""
        if not 0 <= number < self._rounds:
            raise ValueError(f"{self.ranks} ranks have no round {number}")
        self._heard.add(number)

    def to_say(self) -> range:
        """Rounds whose message is due now, once."""
        first = self._said
        while self._reached and self._said < self._rounds and self._heard >= {*range(self._said)}:
            self._said += 1
        return range(first, self._said)

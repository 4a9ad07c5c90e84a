"""Spreads the news that some node has skipped a snapshot, so that all nodes can reuse its slots.

A snapshot (*version*) commits only if every rank takes it.  Until a node learns that one can't
commit, it has to keep it (``custody.py``).  So each node publishes its *standing*, a pair ``(floor,
possible)``: of the snapshots up to ``floor``, it can complete only those in ``possible``.

A node has two kinds of neighbours (``topology.py``).  Its holders get its own standing.  A
neighbour in the tree gets one merged standing for all nodes on the sender's side of their edge, so
news never returns to where it came from.
"""

from __future__ import annotations

from collections.abc import Iterable

from ftrain.comms.protocol.messages import VersionId
from ftrain.snapshot.protocol.custody import Custody
from ftrain.snapshot.protocol.messages import Standing
from ftrain.snapshot.protocol.topology import Neighbours

_Standing = tuple[VersionId, tuple[VersionId, ...]]  # (floor, possible)


class Standings:
    """Computes which :class:`Standing` one node sends to which neighbour, in one generation.

    ``snapshot/gossip.py`` owns it in the snapshot manager, and sends the ``(node, standing)`` pairs
    that the methods return.  Received standings are stored in ``custody``.  ``node`` and
    ``incarnation`` identify the sender in each message.
    """

    def __init__(
        self, custody: Custody, neighbours: Neighbours, node: int, incarnation: int
    ) -> None:
        self._custody = custody
        self._neighbours = neighbours
        self._node = node
        self._incarnation = incarnation
        self._last_sent: dict[int, _Standing] = {}  # by receiving node

    def tell(self, *, repeat: bool = True) -> list[tuple[int, Standing]]:
        """Return the standing for each neighbour; without ``repeat``, only the changed ones."""
        return self._messages(self._neighbours.nodes, repeat=repeat)

    def hear(self, standing: Standing) -> list[tuple[int, Standing]]:
        """Record a neighbour's standing, and return what that changes for the rest of the tree."""
        sender = standing.node
        tree = self._neighbours.tree
        previous = self._custody.standing_of(sender)
        self._custody.hear(sender, standing.floor, standing.possible)
        if sender not in tree or self._custody.standing_of(sender) == previous:
            return []
        return self._messages((node for node in tree if node != sender), repeat=False)

    def _messages(self, nodes: Iterable[int], *, repeat: bool) -> list[tuple[int, Standing]]:
        """Return the messages for ``nodes``, and remember them as sent."""
        own = self._custody.standing() if self._neighbours.nodes else None
        messages = []
        for node in nodes:
            others = map(self._custody.standing_of, self._neighbours_spoken_for(node))
            standing = _merged([own, *others])
            if standing is not None and (repeat or standing != self._last_sent.get(node)):
                self._last_sent[node] = standing
                messages.append((node, Standing(self._node, self._incarnation, *standing)))
        return messages

    def _neighbours_spoken_for(self, node: int) -> list[int]:
        """Return the neighbours whose standings are merged into the message for ``node``."""
        tree = self._neighbours.tree
        return [other for other in tree if other != node] if node in tree else []


def _merged(standings: Iterable[_Standing | None]) -> _Standing | None:
    """Return one standing that rules out exactly the snapshots that any of these rules out."""
    known = [standing for standing in standings if standing is not None]
    if not known:
        return None

    # The standing with the highest floor has already ruled out all that it does not list.
    floor, candidates = max(known)
    return floor, tuple(
        version
        for version in candidates
        if version <= floor
        and all(version > its_floor or version in possible for its_floor, possible in known)
    )

"""Announces that some node skipped a version, so that all nodes can reuse its slots.

Holders hear a node's own standing.  A neighbour in the tree hears one standing for all nodes on the
sender's side of their edge, so a standing never returns to where it came from.
"""

from __future__ import annotations

from collections.abc import Iterable

from ftrain.comms.protocol.messages import VersionId
from ftrain.snapshot.protocol.custody import Custody
from ftrain.snapshot.protocol.messages import Standing
from ftrain.snapshot.protocol.topology import Neighbours

_Standing = tuple[VersionId, tuple[VersionId, ...]]  # floor and possible, as in Standing


class Standings:
    """Says which :class:`Standing` one node sends to which neighbour, in one group."""

    def __init__(
        self, custody: Custody, neighbours: Neighbours, node: int, incarnation: int
    ) -> None:
        self._custody = custody
        self._neighbours = neighbours
        self._node = node
        self._incarnation = incarnation
        self._told: dict[int, _Standing] = {}

    def tell(self, *, repeat: bool = True) -> list[tuple[int, Standing]]:
        """The standing to send to each neighbour; without ``repeat``, only the changed ones."""
        return self._messages(self._neighbours.nodes, repeat=repeat)

    def hear(self, standing: Standing) -> list[tuple[int, Standing]]:
        """Take in a neighbour's standing; returns what is new to the rest of the tree."""
        sender, tree = standing.node, self._neighbours.tree
        before = self._custody.standing_of(sender)
        self._custody.hear(sender, standing.floor, standing.possible)
        if sender not in tree or self._custody.standing_of(sender) == before:
            return []
        return self._messages((node for node in tree if node != sender), repeat=False)

    def _messages(self, nodes: Iterable[int], *, repeat: bool) -> list[tuple[int, Standing]]:
        own = self._custody.standing() if self._neighbours.nodes else None
        messages = []
        for node in nodes:
            standing = _merged([own, *map(self._custody.standing_of, self._behind_me(node))])
            if standing is not None and (repeat or standing != self._told.get(node)):
                self._told[node] = standing
                messages.append((node, Standing(self._node, self._incarnation, *standing)))
        return messages

    def _behind_me(self, node: int) -> list[int]:
        tree = self._neighbours.tree
        return [other for other in tree if other != node] if node in tree else []


def _merged(standings: Iterable[_Standing | None]) -> _Standing | None:
    """One standing that rules out exactly the versions that any of these rules out."""
    known = [standing for standing in standings if standing is not None]
    if not known:
        return None
    floor, candidates = max(known)
    return floor, tuple(
        version
        for version in candidates
        if version <= floor and all(version > upto or version in left for upto, left in known)
    )

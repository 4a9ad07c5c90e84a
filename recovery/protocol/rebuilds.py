"""What parity is still good for: which lost nodes' images can be rebuilt, and from which round.

Everything here follows from what each node says it holds.  In a stripe each node of a group has
one part, a chunk of its images or a chunk of parity; whoever lacks any of them is lost to it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from ftrain.comms.protocol.messages import (
    Held,
    HeldParity,
    NodePlace,
    ProtectedNode,
    Rebuild,
    RoundId,
    VersionId,
)
from ftrain.recovery.protocol.holdings import of_version
from ftrain.snapshot.protocol.placement import ParityGroup


@dataclass(slots=True)
class Guarded:
    """One parity group in one round."""

    nodes: tuple[ProtectedNode, ...]
    parity: int
    holders: set[int] = field(default_factory=set)  # nodes that have all their parity

    def lost(self, data: Collection[int]) -> set[int]:
        """The nodes that lack images or parity, when those in ``data`` have their images."""
        return {n.node for n in self.nodes if n.node not in data or n.node not in self.holders}

    def enough(self, data: Collection[int]) -> bool:
        """Whether all snapshots can be rebuilt, if the nodes in ``data`` have theirs.

        A node without this round's parity does not count: its snapshots may not match the parity.
        """
        group = ParityGroup(tuple(node.node for node in self.nodes), self.parity)
        there = self.holders.intersection(data)
        return all(
            sum(node in there for node in group.contributors(stripe))
            + sum(node in self.holders for node in group.holders(stripe))
            >= group.data
            for stripe in range(len(group.nodes))
        )

    def stands(self, data: Collection[int]) -> int:
        """How many more nodes may be lost, whichever they are; -1: too many are lost already."""
        return max(0, self.parity - len(self.lost(data))) if self.enough(data) else -1


@dataclass(slots=True)
class Round:
    """What is left of a round of parity on all nodes."""

    id: RoundId
    version: VersionId
    groups: dict[tuple[int, ...], Guarded] = field(default_factory=dict)  # by their nodes


def rounds_of(parity: Mapping[int, Sequence[HeldParity]]) -> list[Round]:
    """Every round that some node has parity of, newest first."""
    found: dict[RoundId, Round] = {}
    for node, rounds in parity.items():
        for held in rounds:
            round_ = found.setdefault(held.round, Round(held.round, held.version))
            key = tuple(member.node for member in held.nodes)
            group = round_.groups.setdefault(key, Guarded(held.nodes, held.parity))
            if round_.version == held.version and group.nodes == held.nodes:
                group.holders.add(node)
    return [found[id_] for id_ in sorted(found, reverse=True)]


def with_images(
    held: Mapping[int, Sequence[Held]], version: VersionId
) -> dict[int, frozenset[int]]:
    """For each node, the ranks of which it has complete snapshots of ``version``."""
    return {
        node: frozenset([h.rank for h in of_version(records, version) if h.whole])
        for node, records in held.items()
    }


def rebuilds_for(
    round_: Round, places: Iterable[NodePlace], held: Mapping[int, Sequence[Held]]
) -> tuple[tuple[Rebuild, ...], str]:
    """The rebuilds that give every place its ranks' snapshots from this round, or why none can."""
    images = with_images(held, round_.version)
    protected: dict[tuple[int, ...], tuple[Guarded, ProtectedNode]] = {}  # by their ranks
    for group in round_.groups.values():
        for node in group.nodes:
            protected.setdefault(node.ranks, (group, node))
    rebuilds = []
    for place in places:
        ranks = range(place.first_rank, place.first_rank + place.local_world)
        if images.get(place.node, frozenset()).issuperset(ranks):
            continue
        if tuple(ranks) not in protected:
            return (), f"has no parity of ranks {ranks[0]} to {ranks[-1]}"
        group, node = protected[tuple(ranks)]
        if not group.enough(_data(group, images)):
            later = {
                n for n in held if any(h.whole and h.version > round_.version for h in held[n])
            }
            return (), _too_many(group, images, later)
        nodes = tuple(member.node for member in group.nodes)
        rebuilds.append(Rebuild(round_.id, node.node, place.node, nodes))
    return tuple(rebuilds), ""


def round_to_keep(
    rounds: Iterable[Round],
    places: Sequence[NodePlace],
    held: Mapping[int, Sequence[Held]],
    refused: Collection[VersionId] = (),
) -> RoundId | None:
    """The round whose parity is worth most until there is newer.

    First comes one that these places can be restored from, then the one that stands the most
    further losses of nodes, then the newest version: after a manager that leads was restarted, a
    later round may be of an older one.
    """
    best: tuple[bool, int, VersionId, RoundId] | None = None
    for round_ in rounds:
        if round_.version in refused:
            continue
        images = with_images(held, round_.version)
        stands = min(group.stands(_data(group, images)) for group in round_.groups.values())
        if stands < 0:
            continue
        fits = not rebuilds_for(round_, places, held)[1]
        worth = fits, stands, round_.version, round_.id
        if best is None or worth > best:
            best = worth
    return best[-1] if best is not None else None


def _data(group: Guarded, images: Mapping[int, frozenset[int]]) -> set[int]:
    """The nodes of a group that have all their images."""
    return {n.node for n in group.nodes if images.get(n.node, frozenset()).issuperset(n.ranks)}


def _too_many(group: Guarded, images: Mapping[int, frozenset[int]], later: set[int]) -> str:
    """Why a round can't be rebuilt from. ``later`` are the nodes that hold newer snapshots."""
    data = _data(group, images)
    # A node that holds this snapshot or a newer one is alive, with or without parity.
    lost = sorted(group.lost(data) - data - later)
    if len(lost) <= group.parity:
        unfinished = sorted(group.lost(data) - set(lost))
        nodes = ", ".join(f"node {node}" for node in unfinished)
        return f"can't be rebuilt: its parity is incomplete on {nodes}"
    nodes = ", ".join(map(str, lost))
    return (
        f"is lost with nodes {nodes}: {len(lost)} of {len(group.nodes)}, and its parity survives "
        f"the loss of {group.parity}"
    )

"""Which snapshot managers talk to each other: a fixed number each, however large the job is.

A node exchanges small states (RNG, data position) with its *holders*.  In a small job those are all
other nodes, and nothing more is needed.  In a larger one, votes and standings travel over a tree.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from ftrain.snapshot.protocol.placement import groups_of

FAN_OUT = 8
ALL_TO_ALL_NODES_MAX = 8
COPIES_MIN = 4  # nodes that have a rank's small state, its own included


def holders_of(node: int, racks: Mapping[int, str], parity: int) -> tuple[int, ...]:
    """The nodes that keep the small states of ``node``, and whose small states it keeps.

    ``racks``: of every node of the job.  The holders are in different racks where possible, and
    at least ``parity`` many.
    """
    size = max(COPIES_MIN, parity + 1) if len(racks) > ALL_TO_ALL_NODES_MAX else len(racks)
    group = next(group for group in groups_of(racks, size, 0) if node in group.nodes)
    return tuple(other for other in group.nodes if other != node)


def tree_of(me: int, nodes: Iterable[int], fan_out: int) -> tuple[int | None, tuple[int, ...]]:
    """The parent and the children of ``me`` in a tree whose root is the lowest of ``nodes``."""
    ordered = sorted(nodes)
    index = ordered.index(me)
    first_child = index * fan_out + 1
    parent = ordered[(index - 1) // fan_out] if index else None
    return parent, tuple(ordered[first_child : first_child + fan_out])


@dataclass(frozen=True, slots=True)
class Neighbours:
    """The nodes with which one node agrees on commits."""

    holders: tuple[int, ...] = ()
    tree: tuple[int, ...] = ()  # none if the holders are all other nodes

    @staticmethod
    def of(
        me: int, nodes: Collection[int], holders: Collection[int] | None, fan_out: int
    ) -> Neighbours:
        """The neighbours of ``me`` among ``nodes``, which include it; ``holders`` None: all."""
        if holders is None or len(holders) == len(nodes) - 1:
            return Neighbours(tuple(sorted(node for node in nodes if node != me)))
        parent, children = tree_of(me, nodes, fan_out)
        return Neighbours(tuple(holders), children if parent is None else (parent, *children))

    @property
    def nodes(self) -> tuple[int, ...]:
        """The holders and the neighbours in the tree, sorted."""
        return tuple(sorted({*self.holders, *self.tree}))

"""Decides which snapshot managers talk to each other: a fixed number each, however large the job.

A node exchanges its ranks' non-sharded state (RNG, data position) with its *holders*, so that this
state survives the node.  In a small job all other nodes are holders, and a commit needs nothing
more.  In a larger one, the votes on commits and the news of skipped snapshots (``standings.py``)
travel over a tree of all nodes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from ftrain.snapshot.protocol.placement import groups_of

# The most children that a node has in the tree.
FAN_OUT = 8
# In a job of up to this many nodes, all nodes are holders of each other.
ALL_TO_ALL_NODES_MAX = 8
# In a larger job, at least this many nodes have a rank's non-sharded state, including its own.
COPIES_MIN = 4


def holders_of(node: int, racks: Mapping[int, str], parity: int) -> tuple[int, ...]:
    """Return the nodes that keep the non-sharded state of ``node``.  It keeps theirs in turn.

    ``racks`` has the rack of every node of the job.  The holders are in different racks where
    possible.  There are at least ``parity`` of them, so that this state survives as many lost nodes
    as the sharded state does.
    """
    size = max(COPIES_MIN, parity + 1) if len(racks) > ALL_TO_ALL_NODES_MAX else len(racks)
    # Holders are spread over the racks in the same way as parity groups.
    group = next(group for group in groups_of(racks, size, 0) if node in group.nodes)
    return tuple(other for other in group.nodes if other != node)


def tree_of(me: int, nodes: Iterable[int], fan_out: int) -> tuple[int | None, tuple[int, ...]]:
    """Return the parent and the children of node ``me`` in the tree of ``nodes``.

    The tree is laid out like a heap over the sorted nodes.  The lowest is the root, whose parent is
    None.
    """
    ordered = sorted(nodes)
    index = ordered.index(me)
    first_child = index * fan_out + 1
    parent = ordered[(index - 1) // fan_out] if index else None
    return parent, tuple(ordered[first_child : first_child + fan_out])


@dataclass(frozen=True, slots=True)
class Neighbours:
    """The nodes with which one node agrees on commits."""

    holders: tuple[int, ...] = ()
    tree: tuple[int, ...] = ()  # the parent and the children; empty if all other nodes are holders

    @staticmethod
    def of(
        me: int, nodes: Collection[int], holders: Collection[int] | None, fan_out: int
    ) -> Neighbours:
        """Return the neighbours of ``me``, which is among ``nodes``.

        If ``holders`` is None, all other nodes are holders.
        """
        if holders is None or len(holders) == len(nodes) - 1:
            return Neighbours(tuple(sorted(node for node in nodes if node != me)))
        parent, children = tree_of(me, nodes, fan_out)
        return Neighbours(tuple(holders), children if parent is None else (parent, *children))

    @property
    def nodes(self) -> tuple[int, ...]:
        """The holders and the neighbours in the tree, sorted."""
        return tuple(sorted({*self.holders, *self.tree}))

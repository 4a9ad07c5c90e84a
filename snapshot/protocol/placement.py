"""Decides which nodes protect each other, and where each chunk of a snapshot's parity lies.

The layout is like that of RAID 5, and follows REFT's RAIM.  In a *group* of ``n`` nodes that
tolerates ``m`` losses, every node cuts its own bytes into ``n - m`` *chunks*.  A *stripe* has one
chunk from each of ``n - m`` nodes, and ``m`` chunks of parity, its *rows*, on the other nodes.
There are ``n`` stripes, and the parity rotates over the nodes.  With ``n = 3`` and ``m = 1``::

                node A     node B     node C
    stripe 0    parity     chunk 0    chunk 0
    stripe 1    chunk 0    parity     chunk 1
    stripe 2    chunk 1    chunk 1    parity

So whichever ``m`` nodes are lost, each stripe has lost only ``m`` chunks, and can be decoded.
Every node sends, receives and stores as much as any other.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache

from ftrain.comms.errors import StateError


@dataclass(frozen=True, slots=True)
class ParityGroup:
    """Nodes that protect each other: any ``parity`` of them may be lost at once.

    With ``parity`` 0 there is no protection, as in a group of one node.
    """

    nodes: tuple[int, ...]
    parity: int

    @property
    def data(self) -> int:
        """The number of data chunks in a stripe, which is also the number of chunks per node."""
        return len(self.nodes) - self.parity

    def holders(self, stripe: int) -> tuple[int, ...]:
        """Return the nodes that store the parity of a stripe, in the order of its rows."""
        count = len(self.nodes)
        return tuple(self.nodes[(stripe + row) % count] for row in range(self.parity))

    def contributors(self, stripe: int) -> tuple[int, ...]:
        """Return the nodes whose data are in a stripe, in the order of its chunks."""
        holders = self.holders(stripe)
        return tuple(node for node in self.nodes if node not in holders)

    def stripes_of(self, node: int) -> tuple[int, ...]:
        """Return the stripe of each of a node's chunks, in the order of the chunks."""
        return _stripes_of(self, node)

    def held_by(self, node: int) -> tuple[tuple[int, int], ...]:
        """Return ``(stripe, row)`` for each chunk of parity that a node stores."""
        stripes = range(len(self.nodes))
        all_holders = [(stripe, self.holders(stripe)) for stripe in stripes]
        return tuple(
            (stripe, holders.index(node)) for stripe, holders in all_holders if node in holders
        )


@lru_cache(1024)
def _stripes_of(group: ParityGroup, node: int) -> tuple[int, ...]:
    return tuple(stripe for stripe in range(len(group.nodes)) if node not in group.holders(stripe))


def groups_of(racks: Mapping[int, str], size: int, parity: int) -> tuple[ParityGroup, ...]:
    """Divide the job's nodes into groups, each spread over the racks as evenly as possible.

    Args:
        racks: each node's rack; "" if it is unknown.
        size: the nodes per group.  Leftover nodes make some groups larger, and a group is smaller
            only if the whole job is.
        parity: how many lost nodes a group survives.  A smaller group may get less.

    Raises:
        StateError: ``parity`` leaves no room for data in a group of ``size``.
    """
    if not 0 <= parity < size:
        raise StateError(
            f"a group of {size} nodes can't survive the loss of {parity}: make "
            "snapshot.group larger or snapshot.parity smaller"
        )
    group_count = max(1, len(racks) // size)

    # Sort the nodes by rack, the largest first, and assign them to the groups in turn.  So the
    # nodes of one rack go to different groups.
    rack_sizes = Counter(rack for rack in racks.values() if rack)
    ordered = sorted(racks, key=lambda node: (-rack_sizes[racks[node]], racks[node], node))
    assigned = [tuple(sorted(ordered[number::group_count])) for number in range(group_count)]
    return tuple(ParityGroup(nodes, min(parity, len(nodes) - 1)) for nodes in assigned if nodes)


def chunk_bytes(node_bytes: Sequence[int], data: int, alignment: int) -> int:
    """Return the chunk size of a group whose nodes have ``node_bytes`` each.

    It is the least multiple of ``alignment`` at which the largest node fits into ``data`` chunks.
    Nodes with fewer bytes count as padded with zeros.
    """
    largest = max(node_bytes, default=0)
    return -(-largest // (data * alignment)) * alignment

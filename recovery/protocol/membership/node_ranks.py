"""Assigns node ranks ("seats") to nodes when a replica group has spares.

Global ranks follow from the node rank, whichever node has it.  A node keeps its node rank while it
is present, so ranks find their snapshots locally.  A replaced node that returns becomes a spare.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

NOBODY = -1


def assign_node_ranks(
    last: Sequence[int],
    seats: int,
    present: Collection[int],
    expected: Collection[int] = (),
    first: Collection[int] = (),
) -> tuple[int, ...]:
    """The node of each seat, in the order of ranks; ``NOBODY`` where there is none.

    ``last``: who had them in the last formation; empty before the first one, when the nodes with
    the lowest numbers have a right to them.  ``present``: nodes that can take one.  The seat of a
    node that is ``expected`` to be present soon is kept free for it.  Spares among ``first``
    are preferred.
    """
    owners = tuple(last) or tuple(range(seats))
    present, expected = set(present), set(expected)
    spares = iter(sorted(present.difference(owners), key=lambda node: (node not in first, node)))
    taken = []
    for owner in owners:
        if owner not in present:
            owner = NOBODY if owner in expected else next(spares, NOBODY)
        taken.append(owner)
    return tuple(taken)


def vacant_node_ranks(
    last: Sequence[int], seats: int, present: Collection[int], expected: Collection[int] = ()
) -> tuple[int, ...]:
    """The nodes that had the seats which nobody can take: those are waited for, or a spare is."""
    owners = tuple(last) or tuple(range(seats))
    taken = assign_node_ranks(last, seats, present, expected)
    return tuple(owner for owner, node in zip(owners, taken, strict=True) if node == NOBODY)


def describe_changes(last: Sequence[int], now: Sequence[int]) -> str:
    """Describe which nodes replace which; empty if none is replaced."""
    pairs = zip(last or range(len(now)), now, strict=True)
    moved = [f"node {new} takes the place of node {old}" for old, new in pairs if old != new]
    return ", ".join(moved)

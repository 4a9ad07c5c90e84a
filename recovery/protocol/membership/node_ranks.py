"""Assigns node ranks ("seats") to nodes when a replica group has spares.

Global ranks follow from the node rank, whichever node has it.  A node keeps its node rank while it
is present, so ranks find their snapshots locally.  A replaced node that returns becomes a spare.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence

from ftrain.comms.protocol.messages import NodeReport

NOBODY = -1


def node_ranks_of_survivors(reports: Sequence[NodeReport], seats: int) -> tuple[int, ...]:
    """Who had each seat before node 0 was launched again, as the newest snapshots show.

    The other seats go to low node numbers.  The result is empty if node N has seat N for all N.
    """
    own = [(held, report) for report in reports for held in report.held if held.whole]
    newest = max((held.version.epoch for held, _ in own), default=0)
    owners = list(range(seats))
    for held, report in own:
        seat = held.rank // report.local_world
        if held.version.epoch == newest and seat < seats:
            if report.node in owners:
                owners[owners.index(report.node)] = owners[seat]
            owners[seat] = report.node
    return () if owners == list(range(seats)) else tuple(owners)


def assign_node_ranks(
    last: Sequence[int],
    seats: int,
    present: Collection[int],
    expected: Collection[int] = (),
    first: Collection[int] = (),
    racks: Mapping[int, str] | None = None,
) -> tuple[int, ...]:
    """The node of each seat, in the order of ranks; ``NOBODY`` where there is none.

    ``last``: who had them in the last formation; empty before the first one, when the nodes with
    the lowest numbers have a right to them.  ``present``: nodes that can take one.  The seat of a
    node that is ``expected`` to be present soon is kept free for it.  A spare from the lost node's
    rack, according to ``racks``, is preferred.  After that, spares among ``first`` are.
    """
    owners = tuple(last) or tuple(range(seats))
    present, expected = set(present), set(expected)
    racks = racks or {}
    spares = sorted(present.difference(owners), key=lambda node: (node not in first, node))
    lost = [owner for owner in owners if owner not in present and owner not in expected]
    # Every rack gets its own spares before any spare goes to another one.
    replacements: dict[int, int] = {}
    for owner in filter(racks.get, lost):
        if near := [spare for spare in spares if racks.get(spare) == racks[owner]]:
            replacements[owner] = near[0]
            spares.remove(near[0])
    left = [owner for owner in lost if owner not in replacements]
    replacements.update(zip(left, spares, strict=False))
    return tuple(owner if owner in present else replacements.get(owner, NOBODY) for owner in owners)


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


def describe_rack_changes(
    last: Sequence[int], before: Mapping[int, str], now: Sequence[int], racks: Mapping[int, str]
) -> list[str]:
    """Describe each node rank that leaves the other members of its rack.

    ``before`` has the racks of the ``last`` members, and ``racks`` those of the present ones.
    """
    sizes = Counter(before.values())
    return [
        f"node {new} is in rack {racks[new]}, but its ranks were in rack {before[old]}"
        for old, new in zip(last, now, strict=False)
        if old in before and sizes[before[old]] > 1 and racks.get(new, before[old]) != before[old]
    ]

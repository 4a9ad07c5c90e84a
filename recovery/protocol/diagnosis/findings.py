"""The types in which the diagnosis rules state their conclusions, and helpers to fill them.

``docs/reference/diagnosis.md`` lists what each syndrome means, and the keys of its evidence.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from ftrain.comms.protocol.messages import FailureKind, RankFailure

STACKS_MAX = 3  # the most suspects whose stacks a verdict asks for
_NAMES_MAX = 8  # the most ranks that a message lists


class Syndrome(StrEnum):
    """The kind of a verdict.  The first four are C4's, and the others are our additions."""

    COMMUNICATION_HANG = "communication_hang"  # all ranks have entered a collective that is stuck
    NONCOMMUNICATION_HANG = "noncommunication_hang"  # a rank, its GPU or its data loader is stuck
    COMMUNICATION_SLOW = "communication_slow"  # transfers are slow, or a link flaps
    NONCOMMUNICATION_SLOW = "noncommunication_slow"  # a rank loads or computes slowly
    MISMATCH = "mismatched_collectives"  # ranks make different calls, skip one, or deadlock
    CORRUPTION = "silent_corruption"  # replicas differ
    UNEQUAL_RANDOM = "unequal_random_numbers"  # they differ because of their random numbers
    UNEVEN_LOAD = "uneven_load"  # a rank is slow because all-to-alls bring it more work


class Location(StrEnum):
    """Where a fault is."""

    RANK = "rank"
    SENDER = "sender"  # all links from a node
    RECEIVER = "receiver"  # all links to a node
    NODE = "node"  # all links from and to a node
    LINK = "link"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True, kw_only=True)
class Diagnosis:
    """One verdict.  The coordinator logs it, and restarts the ranks if it has ``failures``."""

    syndrome: Syndrome
    text: str  # the message for the user
    location: Location = Location.RANK
    ranks: tuple[int, ...] = ()  # the suspects
    nodes: tuple[int, ...] = ()  # the suspects' nodes
    links: tuple[tuple[int, int], ...] = ()  # each is a sending and a receiving node
    step: int = 0  # the first affected step
    evidence: dict[str, object] = field(default_factory=dict)  # figures for the event log
    failures: tuple[RankFailure, ...] = ()  # for the agents to report, which restarts the ranks
    stacks_of: tuple[int, ...] = ()  # the ranks whose stacks to collect, a healthy one first
    notify: bool = True  # False: the verdict is printed and logged, but no notification is sent


@dataclass(frozen=True, slots=True)
class TimeLost:
    """The time that a slow rank or link has cost since the previous such report."""

    diagnosis: Diagnosis
    lost_s: float
    ended: bool  # the slowdown is over, so this is its last report


def name_ranks(ranks: Collection[int], node_of: Mapping[int, int]) -> str:
    """Name ranks for a message, as in "rank 5 (node 1)" or "ranks 0, 1 and 6 more"."""
    ordered = sorted(ranks)
    if len(ordered) == 1:
        where = f" (node {node_of[ordered[0]]})" if ordered[0] in node_of else ""
        return f"rank {ordered[0]}{where}"
    more = f" and {len(ordered) - _NAMES_MAX} more" if len(ordered) > _NAMES_MAX else ""
    return f"ranks {', '.join(map(str, ordered[:_NAMES_MAX]))}{more}"


def failures_of(
    kind: FailureKind, ranks: Collection[int], text: str, node_of: Mapping[int, int]
) -> tuple[RankFailure, ...]:
    """Return a failure for the lowest of ``ranks`` on each of at most two nodes.

    One failure is enough to restart all ranks.  The second shows that no single node is to blame.
    """
    lowest_by_node = {node_of[rank]: rank for rank in sorted(ranks, reverse=True)}
    failed_ranks = sorted(lowest_by_node.values())[:2]
    return tuple(RankFailure(rank, kind, text, 0, job_wide=True) for rank in failed_ranks)


def nodes_of(ranks: Collection[int], node_of: Mapping[int, int]) -> tuple[int, ...]:
    """Return the nodes that hold ``ranks``, leaving out ranks whose node is not known."""
    return tuple(sorted({node_of[rank] for rank in ranks if rank in node_of}))

"""What the diagnosis rules conclude."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from ftrain.comms.protocol.messages import FailureKind, RankFailure

STACKS_MAX = 3  # of suspects
_NAMES_MAX = 8


class Syndrome(StrEnum):
    """C4's four syndromes, and four findings that are no hung or slow hardware."""

    COMMUNICATION_HANG = "communication_hang"
    NONCOMMUNICATION_HANG = "noncommunication_hang"
    COMMUNICATION_SLOW = "communication_slow"
    NONCOMMUNICATION_SLOW = "noncommunication_slow"
    MISMATCH = "mismatched_collectives"
    CORRUPTION = "silent_corruption"
    UNEQUAL_RANDOM = "unequal_random_numbers"
    UNEVEN_LOAD = "uneven_load"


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
    """One verdict."""

    syndrome: Syndrome
    text: str
    location: Location = Location.RANK
    ranks: tuple[int, ...] = ()
    nodes: tuple[int, ...] = ()
    links: tuple[tuple[int, int], ...] = ()  # sending node, receiving node
    step: int = 0  # since which it holds
    evidence: dict[str, object] = field(default_factory=dict)
    failures: tuple[RankFailure, ...] = ()  # not empty: the ranks have to be restarted
    stacks_of: tuple[int, ...] = ()  # ranks whose stacks explain it, a healthy one first
    notify: bool = True  # False: it is only printed and logged


@dataclass(frozen=True, slots=True)
class TimeLost:
    """What the cause of a slow verdict has cost since it was last reported."""

    diagnosis: Diagnosis
    lost_s: float
    ended: bool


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
    """Failures on up to two nodes: one restarts all ranks, and two blame no single node."""
    first = {node_of[rank]: rank for rank in sorted(ranks, reverse=True)}
    return tuple(
        RankFailure(rank, kind, text, 0, job_wide=True) for rank in sorted(first.values())[:2]
    )


def nodes_of(ranks: Collection[int], node_of: Mapping[int, int]) -> tuple[int, ...]:
    """The nodes that hold ``ranks``."""
    return tuple(sorted({node_of[rank] for rank in ranks if rank in node_of}))

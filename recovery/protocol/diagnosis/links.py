"""Locates a network fault in the delay matrix that the agents' probe has measured.

In a *probe*, each agent sends ``PROBE_BYTES`` to its neighbours (``launch/agent/link_probe.py``).
The *delay matrix* has the seconds that this took, or ``CUT``, with a row for each sending node and
a column for each receiving node.  As in C4, the shape of its slow cells locates the fault.

An agent's *lag* is the longest time for which it did not run during the probe.  On a busy host,
that looks like a slow link.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from ftrain.comms.protocol.diagnosis_messages import CUT, PROBE_BYTES, PROBE_S, ProbeResult
from ftrain.recovery.protocol.diagnosis.findings import Location

Link = tuple[int, int]  # sending node, receiving node

_NEIGHBOURS = 4  # probed on each side of a node; with up to 9 nodes, that is every pair
_TIMES_LAG = 4.0  # a slow delay counts only if it is this many times the lag of both agents
# A link is slow if its delay is at least `_SLOW_S` (17 MB/s) and `_TIMES_HEALTHY` times that of the
# fastest link.  From `_VERY_SLOW_S` on, it needs no healthy link to compare with.
_SLOW_S = 0.06
_VERY_SLOW_S = 0.25
_TIMES_HEALTHY = 4.0
_SHARE_OF_WORST = 1 / 3  # a link with less of the worst delay only queues behind the fault


def probe_peers(nodes: Sequence[int], node: int) -> list[int]:
    """Return the nodes that ``node`` probes: its neighbours, with ``nodes`` taken as a ring."""
    index = nodes.index(node)
    near = {nodes[(index + offset) % len(nodes)] for offset in range(-_NEIGHBOURS, _NEIGHBOURS + 1)}
    return sorted(near - {node})


def delay_matrix(results: Iterable[ProbeResult]) -> dict[Link, float]:
    """Return the delays between agents that both answered, without those that a lag explains."""
    by_node = {result.node: result for result in results}
    matrix = {}
    for node, result in sorted(by_node.items()):
        for peer, delay in result.delays:
            if peer not in by_node:
                continue
            # A delay beyond the time limit is extrapolated, so the limit is what was measured.
            measured_s = _limit_s(result) if _timed_out(result, delay) else delay
            lag_s = max(result.lag_s, by_node[peer].lag_s)
            if measured_s < _SLOW_S or measured_s >= _TIMES_LAG * lag_s:
                matrix[node, peer] = delay
    return matrix


def needs_more_time(results: Collection[ProbeResult], matrix: dict[Link, float]) -> bool:
    """Whether a transfer has timed out, but was left out of ``matrix`` because of a lag.

    A longer probe can then tell a cut link from a busy host.
    """
    answered = {result.node for result in results}
    return any(
        _timed_out(result, delay) and peer in answered and (result.node, peer) not in matrix
        for result in results
        for peer, delay in result.delays
    )


def _limit_s(result: ProbeResult) -> float:
    """Return the time that the probe has allowed for one transfer."""
    return result.time_factor * PROBE_S


def _timed_out(result: ProbeResult, delay: float) -> bool:
    return delay == CUT or delay > _limit_s(result)


@dataclass(frozen=True, slots=True)
class LinkFault:
    """The links that stand out of a delay matrix, and what they have in common."""

    location: Location
    links: tuple[Link, ...]
    nodes: tuple[int, ...]  # the node at fault, or both ends of each link
    delay_s: float  # the worst delay; infinite if a link is cut

    @property
    def cut(self) -> bool:
        """Whether nothing got through."""
        return math.isinf(self.delay_s)

    @property
    def bytes_per_s(self) -> float:
        """The rate of the slowest link."""
        return PROBE_BYTES / self.delay_s

    @property
    def name(self) -> str:
        """The fault's location, as the singular subject of a sentence."""
        node = self.nodes[0]
        if self.location is Location.SENDER:
            return f"the sending side of node {node}"
        if self.location is Location.RECEIVER:
            return f"the receiving side of node {node}"
        if self.location is Location.NODE:
            return f"the network connection of node {node}"
        if len(self.links) == 1:
            return f"the link from node {self.links[0][0]} to node {self.links[0][1]}"
        if len(self.nodes) == 2:
            return f"the link between nodes {node} and {self.nodes[1]}"
        return f"the network between nodes {', '.join(map(str, self.nodes))}"


def locate(matrix: dict[Link, float]) -> LinkFault | None:
    """Return the fault that a delay matrix shows; None if no link is slow.

    A slow row is a sender's fault, a slow column a receiver's, and both together a node's.  Any
    other slow cells are faults of their links.
    """
    delays = {link: math.inf if delay == CUT else delay for link, delay in matrix.items()}
    if not delays:
        return None
    worst_s = max(delays.values())
    if worst_s < min(_VERY_SLOW_S, max(_SLOW_S, _TIMES_HEALTHY * min(delays.values()))):
        return None

    threshold_s = _VERY_SLOW_S if math.isinf(worst_s) else worst_s * _SHARE_OF_WORST
    slow = {link for link, delay in delays.items() if delay >= threshold_s}
    # Acknowledgements queue behind a slow link's data, so its other direction may look even slower.
    slow |= {(b, a) for a, b in slow if delays.get((b, a), 0.0) >= _VERY_SLOW_S}
    ends = sorted({node for link in slow for node in link})

    # A node at fault is in every slow link, so the two ends of any one are the only candidates.
    # If just two nodes are involved, nothing tells which of them it is.
    candidates = sorted(min(slow)) if len(ends) > 2 else []
    for node in candidates:
        row = {link for link in delays if link[0] == node}
        column = {link for link in delays if link[1] == node}
        sides = {Location.SENDER: row, Location.RECEIVER: column, Location.NODE: row | column}
        for location, links in sides.items():
            # All slow links must be on this side, and most links of this side must be slow.
            if slow <= links and 2 * len(slow) > len(links):
                return LinkFault(location, tuple(sorted(slow)), (node,), worst_s)
    return LinkFault(Location.LINK, tuple(sorted(slow)), tuple(ends), worst_s)

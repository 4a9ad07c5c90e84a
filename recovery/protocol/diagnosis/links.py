"""Locates a network fault in the delay matrix that the agents' probe has measured."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from ftrain.comms.protocol.diagnosis_messages import CUT, PROBE_BYTES, PROBE_S, ProbeResult
from ftrain.recovery.protocol.diagnosis.findings import Location

Link = tuple[int, int]  # sending node, receiving node

_NEIGHBOURS = 4  # on each side; up to 9 nodes that is every pair
_TIMES_LAG = 4.0  # a shorter delay may be that of an agent without a core, not of the link
_SLOW_S = 0.06  # for PROBE_BYTES: 17 MB/s
_VERY_SLOW_S = 0.25  # needs no healthy link to compare with
_TIMES_HEALTHY = 4.0
_SHARE_OF_WORST = 1 / 3  # links that are less slow only queue behind the fault


def probe_peers(nodes: Sequence[int], node: int) -> list[int]:
    """The nodes to which ``node`` measures its links: its neighbours in the order of ``nodes``."""
    index = nodes.index(node)
    near = {nodes[(index + step) % len(nodes)] for step in range(-_NEIGHBOURS, _NEIGHBOURS + 1)}
    return sorted(near - {node})


def delay_matrix(results: Iterable[ProbeResult]) -> dict[Link, float]:
    """The delays between agents that both answered, but for those that a busy host explains."""
    by_node = {result.node: result for result in results}
    matrix = {}
    for node, result in sorted(by_node.items()):
        for peer, delay in (cell for cell in result.delays if cell[0] in by_node):
            # A longer delay is extrapolated, and the lag must be compared with the time measured.
            seconds = _limit_s(result) if _timed_out(result, delay) else delay
            if seconds < _SLOW_S or seconds >= _TIMES_LAG * max(result.lag_s, by_node[peer].lag_s):
                matrix[node, peer] = delay
    return matrix


def needs_more_time(results: Collection[ProbeResult], matrix: dict[Link, float]) -> bool:
    """Whether ``matrix`` lacks a transfer that timed out, because a busy host may explain that."""
    answered = {result.node for result in results}
    return any(
        _timed_out(result, delay) and peer in answered and (result.node, peer) not in matrix
        for result in results
        for peer, delay in result.delays
    )


def _limit_s(result: ProbeResult) -> float:
    return result.time_factor * PROBE_S


def _timed_out(result: ProbeResult, delay: float) -> bool:
    return delay == CUT or delay > _limit_s(result)


@dataclass(frozen=True, slots=True)
class LinkFault:
    """The links that stand out of a delay matrix, and what they have in common."""

    location: Location
    links: tuple[Link, ...]
    nodes: tuple[int, ...]  # the node at fault, or both ends of each link
    delay_s: float  # the worst; infinite if a link is cut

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
    """A hot row is a sender, a hot column a receiver, and a hot cell a link; None: all is well."""
    delays = {link: math.inf if delay == CUT else delay for link, delay in matrix.items()}
    if not delays:
        return None
    worst = max(delays.values())
    if worst < min(_VERY_SLOW_S, max(_SLOW_S, _TIMES_HEALTHY * min(delays.values()))):
        return None
    least = _VERY_SLOW_S if math.isinf(worst) else worst * _SHARE_OF_WORST
    hot = {link for link, delay in delays.items() if delay >= least}
    # Acknowledgements queue behind a slow link's data, so its other direction may look even slower.
    hot |= {(b, a) for a, b in hot if delays.get((b, a), 0.0) >= _VERY_SLOW_S}
    ends = sorted({node for link in hot for node in link})
    for node in sorted(min(hot)) if len(ends) > 2 else ():  # it would be in every hot link
        row = {link for link in delays if link[0] == node}
        column = {link for link in delays if link[1] == node}
        sides = {Location.SENDER: row, Location.RECEIVER: column, Location.NODE: row | column}
        for location, links in sides.items():
            if hot <= links and 2 * len(hot) > len(links):
                return LinkFault(location, tuple(sorted(hot)), (node,), worst)
    return LinkFault(Location.LINK, tuple(sorted(hot)), tuple(ends), worst)

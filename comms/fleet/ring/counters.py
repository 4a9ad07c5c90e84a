"""Counters of the traffic on a rank's two ring links.

The ``Ring`` updates them. The fleet reads them to report a slow or silent link to its coordinator
(``comms/fleet/link_reporter.py``), and to publish how many bytes its collectives have moved.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, field

from ftrain.comms.protocol.handshake import Identity


@dataclass(slots=True)
class Count:
    """A byte count that only grows, and the time at which it last did."""

    nbytes: int = 0
    at_s: float = 0.0  # by `time.monotonic`; 0.0 until the first byte

    def add(self, nbytes: int) -> None:
        """Add ``nbytes`` to the count."""
        if nbytes:
            self.nbytes += nbytes
            self.at_s = time.monotonic()

    def reach(self, nbytes: int) -> None:
        """Raise the count to ``nbytes``, a total that was counted elsewhere, if it is lower."""
        if nbytes > self.nbytes:
            self.nbytes = nbytes
            self.at_s = time.monotonic()


@dataclass(slots=True)
class TcpState:
    """The kernel's view of the sending side of a link, which ``lanes.read_tcp_state`` updates.

    Attributes:
        connections: the number of established connections. It is 0 for a link in shared memory,
            and for a closed one.
        busy_s: the total time for which data was in flight and the receiver's window was open,
            averaged over the connections. Bytes sent over this time give the link's rate.
        unacknowledged: whether every connection has timed out waiting for an acknowledgement.
        readings: each connection's ``tcp_info`` fields at the last update, for the next difference.
    """

    connections: int = 0
    busy_s: float = 0.0
    unacknowledged: bool = False
    readings: tuple[tuple[int, ...], ...] = ()


@dataclass(frozen=True, slots=True)
class LinkTraffic:
    """The traffic of one rank's two links since its ring was made.

    Attributes:
        right: the neighbour to which this rank sends.
        left: the neighbour from which it receives.
        posted: the payload bytes that the ring has handed to the outgoing link. The right
            neighbour counts the same bytes as ``received``.
        sent: the bytes that the right neighbour's kernel has acknowledged, including headers, or
            that were written to shared memory. The fleet polls this on its ticks, so ``sent.at_s``
            is only as exact as a tick.
        received: the payload bytes from the left neighbour that the ring has finished processing.
        tcp: the state of the link to the right neighbour.
    """

    right: Identity
    left: Identity
    posted: Count = field(default_factory=Count)
    sent: Count = field(default_factory=Count)
    received: Count = field(default_factory=Count)
    tcp: TcpState = field(default_factory=TcpState)


class TrafficTotals:
    """Adds up a peer's bytes of tensor data, after quantisation, over its successive rings.

    The ``Fleet`` owns one, and uses it under its lock.
    """

    def __init__(self) -> None:
        self._earlier_totals = 0, 0  # bytes sent and received in all earlier rings
        self._links: LinkTraffic | None = None  # the counters of the current ring

    def follow(self, links: LinkTraffic) -> None:
        """Switch to the counters of a new ring. The previous ring must carry no more chunks."""
        self._earlier_totals = self.read()
        self._links = links

    def read(self) -> tuple[int, int]:
        """Return the bytes sent and the bytes received so far."""
        sent, received = self._earlier_totals
        links = self._links
        if links is None:
            return sent, received
        return sent + links.posted.nbytes, received + links.received.nbytes

"""What has gone over a ring's links, for whoever looks for the one that is slow or stands still."""

from __future__ import annotations

import time
from dataclasses import dataclass, field

from ftrain.comms.protocol.handshake import Identity


@dataclass(slots=True)
class Count:
    """Bytes so far, and when the last of them were counted (``time.monotonic``; 0.0: never)."""

    nbytes: int = 0
    at_s: float = 0.0

    def add(self, nbytes: int) -> None:
        """Add ``nbytes`` to the count."""
        if nbytes:
            self.nbytes += nbytes
            self.at_s = time.monotonic()

    def reach(self, nbytes: int) -> None:
        """Raise the count to ``nbytes`` if it is lower."""
        if nbytes > self.nbytes:
            self.nbytes, self.at_s = nbytes, time.monotonic()


@dataclass(slots=True)
class TcpState:
    """What the kernel knows about the sending side of a link."""

    connections: int = 0  # 0: the link is shared memory, or closed
    busy_s: float = 0.0  # with data in flight and the receiver's window open; mean of connections
    unacknowledged: bool = False  # every connection has timed out waiting for an acknowledgement
    readings: tuple[tuple[int, ...], ...] = ()  # the newest counters of each connection


@dataclass(frozen=True, slots=True)
class LinkTraffic:
    """One rank's links, since its ring was made.

    What it has ``posted`` to its right neighbour, that one counts as ``received`` once it has made
    use of it.  ``sent`` is what that one's kernel has taken, headers included; it is looked up in
    every tick while operations are under way, so its time is as exact as that.
    """

    right: Identity
    left: Identity
    posted: Count = field(default_factory=Count)
    sent: Count = field(default_factory=Count)
    received: Count = field(default_factory=Count)
    tcp: TcpState = field(default_factory=TcpState)  # of the link to the right neighbour


class TrafficTotals:
    """Bytes of tensor data, after quantisation, over a peer's successive rings."""

    def __init__(self) -> None:
        self._before = 0, 0
        self._links: LinkTraffic | None = None

    def follow(self, links: LinkTraffic) -> None:
        """The previous ring carries nothing more; count this one from now on."""
        self._before, self._links = self.read(), links

    def read(self) -> tuple[int, int]:
        """Bytes sent and received so far."""
        (sent, received), links = self._before, self._links
        if links is None:
            return sent, received
        return sent + links.posted.nbytes, received + links.received.nbytes

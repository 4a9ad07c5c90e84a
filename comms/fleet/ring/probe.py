"""Measures the rate and latency of a link between two hosts, with a short transfer of zeros.

The fleet's coordinator orders its ring by such *probes* (``comms/fleet/link_probe.py``), and checks
with them that a joining site is reachable (``comms/fleet/site_check.py``).

1. The sender opens a connection of its own, and announces the number of bytes in a PROBE frame.
2. It sends until that many have arrived or its time is up. The receiver discards them.
3. The sender times the transfer by TCP's acknowledgements, so the receiver sends no reply.

A rank receives probes in its ``RingRendezvous``. A process without one uses :class:`ProbeListener`.
"""

from __future__ import annotations

import fcntl
import select
import socket
import struct
import termios
import threading
import time
from contextlib import suppress

from ftrain.comms.errors import PeerLostError
from ftrain.comms.fleet.access import Access
from ftrain.comms.fleet.listener import GREETING_S, Connection, Listener
from ftrain.comms.fleet.protocol.place import Place
from ftrain.comms.fleet.protocol.ring.chunk_frames import (
    HEADER_BYTES,
    FrameKind,
    Head,
    HeadReceiver,
    HeadSender,
)
from ftrain.comms.protocol.handshake import Agreement
from ftrain.comms.transport.addresses import host_id, set_congestion
from ftrain.comms.transport.bulk import round_trip_s, send_unpaced
from ftrain.comms.transport.strangers import source_of

# Both ends limit a probe to this size and duration, whatever was requested.
PROBE_BYTES_MAX = 1 << 30
PROBE_S_MAX = 5.0

_SOURCES_MAX = 1024  # the number of probers whose IP address is remembered
_BUFFER_BYTES = 64 * 1024  # the most that one call sends or receives
_SAMPLE_INTERVAL_S = 0.002  # the longest wait between two readings of the bytes delivered
_ZEROS = memoryview(bytes(_BUFFER_BYTES))


class ProbeListener:
    """Receives probes in place of a rank, for the check of a site.

    It listens at the kind of address that a rank with the same ``access`` would announce, and
    ``place`` is what a prober needs to reach it. Unlike a rank's rendezvous, it does not import
    torch. Each connection is served in a thread of its own. Raises UsageError if it can't listen.
    """

    def __init__(self, access: Access) -> None:
        # The IP address of each prober, by (node, incarnation). The oldest entry is first.
        self._sources: dict[tuple[int, int], str] = {}
        self._lock = threading.Lock()
        self._listener = Listener(access, self._serve)
        own = access.identity
        listener = self._listener
        self.place = Place(
            own.node, own.incarnation, listener.address, host_id(), listener.local_name
        )

    def source(self, prober: Place) -> str:
        """Return the IP address from which ``prober`` has connected, or "" if it has not."""
        return self._sources.get((prober.node, prober.incarnation), "")

    def close(self) -> None:
        """Stop listening, and cut off the probes in progress."""
        self._listener.close()

    def _serve(self, connection: Connection, agreement: Agreement) -> None:
        """Note where an authenticated connection comes from, and receive its probe."""
        sock = connection.sock
        peer = agreement.peer
        with self._lock:
            self._sources[peer.node, peer.incarnation] = source_of(sock)
            if len(self._sources) > _SOURCES_MAX:
                del self._sources[next(iter(self._sources))]

        header = connection.receive_exactly(HEADER_BYTES)
        head = HeadReceiver(agreement.receive_key).open(header)
        if head.word is FrameKind.PROBE:
            take_probe(sock, min(head.value, PROBE_BYTES_MAX), PROBE_S_MAX)


def probe(
    access: Access, target: Place, nbytes: int, seconds: float, congestion: str = ""
) -> tuple[int, float, float]:
    """Connect to ``target`` over TCP and measure the link, blocking until that is done.

    Args:
        access: this process's identity and credentials.
        target: the rank or :class:`ProbeListener` to send to.
        nbytes: the most bytes to send. With 0, only the connection is tested.
        seconds: the longest time to send for.
        congestion: the TCP congestion control to use, or "" for the default.

    Returns:
        The bytes and seconds from :func:`send_probe`, whose quotient is the rate, and the latency
        in seconds, which is half of the shortest round trip.

    Raises:
        PeerLostError: another process has answered at the target's address.
        OSError: the transfer failed. The errors of :meth:`Access.open` are passed on too.
    """
    nbytes = min(nbytes, PROBE_BYTES_MAX)
    seconds = min(seconds, PROBE_S_MAX)
    sock, agreement = access.open(target.address, time.monotonic() + GREETING_S)
    with sock:
        peer = agreement.peer
        if (peer.node, peer.incarnation) != (target.node, target.incarnation):
            raise PeerLostError(f"{peer} (incarnation {peer.incarnation}) answered in its place")

        # Use the congestion control that a ring's connection would.
        send_unpaced(sock)
        if congestion:
            set_congestion(sock, congestion)

        sock.settimeout(GREETING_S)
        sock.sendall(HeadSender(agreement.send_key).seal(Head(FrameKind.PROBE, value=nbytes)))
        timed_bytes, timed_s = send_probe(sock, nbytes, seconds)
        latency_s = (round_trip_s(sock) or 0.0) / 2
        return timed_bytes, timed_s, latency_s


def send_probe(sock: socket.socket, nbytes: int, seconds: float) -> tuple[int, float]:
    """Send up to ``nbytes`` for up to ``seconds``, and return a byte count and the time it took.

    The result covers only about the second half of the delivered bytes, to leave out TCP's slow
    start. A count of 0 means that nothing was delivered. Raises OSError.
    """
    sock.setblocking(False)
    poll = select.poll()
    poll.register(sock, select.POLLOUT)
    sent = 0
    began_s = time.monotonic()
    delivered = 0
    now_s = began_s
    samples = [(delivered, now_s)]

    while delivered < nbytes and now_s < began_s + seconds:
        if sent < nbytes:
            poll.poll(_SAMPLE_INTERVAL_S * 1e3)
            with suppress(BlockingIOError):
                sent += sock.send(_ZEROS[: nbytes - sent])
        else:
            time.sleep(_SAMPLE_INTERVAL_S)  # no event signals an acknowledgement

        # TIOCOUTQ gives the bytes that the kernel has taken and the receiver has not acknowledged.
        # With TLS, these include record headers and data that `sent` does not count yet, so the
        # difference can go down.
        queued = struct.unpack("=i", fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4)))[0]
        delivered = max(delivered, sent - queued)
        now_s = time.monotonic()
        samples.append((delivered, now_s))

    half_bytes, half_s = next(sample for sample in reversed(samples) if sample[0] <= delivered // 2)
    return delivered - half_bytes, now_s - half_s


def take_probe(sock: socket.socket, nbytes: int, seconds: float) -> None:
    """Receive and discard up to ``nbytes``, for up to ``seconds``. Raises OSError."""
    buffer = bytearray(_BUFFER_BYTES)
    deadline_s = time.monotonic() + seconds
    while nbytes > 0 and (left_s := deadline_s - time.monotonic()) > 0:
        sock.settimeout(left_s)
        count = sock.recv_into(buffer)
        if not count:
            return
        nbytes -= count

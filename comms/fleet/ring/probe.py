"""How fast a link is: a short transfer that nobody needs, timed by whoever sends it."""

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

PROBE_BYTES_MAX = 1 << 30
PROBE_S_MAX = 5.0
_SOURCES_MAX = 1024
_PART_BYTES = 64 * 1024
_LOOK_S = 0.002
_TRASH = memoryview(bytes(_PART_BYTES))


class ProbeListener:
    """Takes probes at an address such as a rank with this ``access`` would announce.

    It stands in for ranks where there are none, and needs no torch.  Raises UsageError.
    """

    def __init__(self, access: Access) -> None:
        self._sources: dict[tuple[int, int], str] = {}  # oldest first
        self._lock = threading.Lock()
        self._listener = Listener(access, self._serve)
        own, listener = access.identity, self._listener
        self.place = Place(
            own.node, own.incarnation, listener.address, host_id(), listener.local_name
        )

    def source(self, prober: Place) -> str:
        """The IP address from which a peer's probe came; empty if none has."""
        return self._sources.get((prober.node, prober.incarnation), "")

    def close(self) -> None:
        """Stop listening, and end the probes."""
        self._listener.close()

    def _serve(self, connection: Connection, agreement: Agreement) -> None:
        sock, peer = connection.sock, agreement.peer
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
    """Connect to ``target`` over TCP, and return the bytes and seconds of :func:`send_probe` and
    the latency in seconds (half the shortest round trip).  Raises as :meth:`Access.open`."""
    nbytes, seconds = min(nbytes, PROBE_BYTES_MAX), min(seconds, PROBE_S_MAX)
    sock, agreement = access.open(target.address, time.monotonic() + GREETING_S)
    with sock:
        peer = agreement.peer
        if (peer.node, peer.incarnation) != (target.node, target.incarnation):
            raise PeerLostError(f"{peer} (incarnation {peer.incarnation}) answered in its place")
        send_unpaced(sock)
        if congestion:
            set_congestion(sock, congestion)
        sock.settimeout(GREETING_S)
        sock.sendall(HeadSender(agreement.send_key).seal(Head(FrameKind.PROBE, value=nbytes)))
        return *send_probe(sock, nbytes, seconds), (round_trip_s(sock) or 0.0) / 2


def send_probe(sock: socket.socket, nbytes: int, seconds: float) -> tuple[int, float]:
    """Send up to ``nbytes`` for up to ``seconds``; return the bytes delivered and their time.

    Only the second half counts, because TCP begins slowly; 0 bytes: nothing came through.
    Raises OSError.
    """
    sock.setblocking(False)
    poll = select.poll()
    poll.register(sock, select.POLLOUT)
    sent, began_s = 0, time.monotonic()
    seen: list[tuple[int, float]] = [(0, began_s)]  # bytes that have arrived, and when
    while seen[-1][0] < nbytes and seen[-1][1] < began_s + seconds:
        if sent < nbytes:
            poll.poll(_LOOK_S * 1e3)
            with suppress(BlockingIOError):
                sent += sock.send(_TRASH[: nbytes - sent])
        else:
            time.sleep(_LOOK_S)  # nothing tells when bytes have arrived
        queued = struct.unpack("=i", fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4)))[0]
        # With TLS the queue also holds record headers, and parts of what is not counted as sent.
        seen.append((max(seen[-1][0], sent - queued), time.monotonic()))
    arrived, ended_s = seen[-1]
    half, since_s = next(one for one in reversed(seen) if one[0] <= arrived // 2)
    return arrived - half, ended_s - since_s


def take_probe(sock: socket.socket, nbytes: int, seconds: float) -> None:
    """Receive and discard up to ``nbytes``, for up to ``seconds``.  Raises OSError."""
    room = bytearray(_PART_BYTES)
    deadline_s = time.monotonic() + seconds
    while nbytes > 0 and (left_s := deadline_s - time.monotonic()) > 0:
        sock.settimeout(left_s)
        count = sock.recv_into(room)
        if not count:
            return
        nbytes -= count

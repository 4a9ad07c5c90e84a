"""What a ring needs of the link to each neighbour.

A ring's chunks come in through one lane and leave through another.  A lane raises PeerLostError
when its other end is gone or it was shut here, and RemoteProtocolError for garbage; it is of no
use after that.  One thread uses a lane; any may shut it.
"""

from __future__ import annotations

import os
import socket
import struct
import sys
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple, Protocol
from weakref import WeakSet

import numpy as np

from ftrain.comms.errors import PeerGarbledError, PeerLostError
from ftrain.comms.fleet.protocol.ring.chunk_frames import Head
from ftrain.comms.fleet.ring.counters import TcpState
from ftrain.comms.protocol.handshake import Identity

_TCP_INFO_BYTES = 232  # of Linux 4.1 and newer: tcpi_bytes_acked at 120, tcpi_bytes_received at 128
_TCP_SENDING = struct.Struct("=BxBB20xI92xQ12xI24xQQ44xI")
_SEGMENT_BYTES = 1400
_ACK_BYTES_MAX = 128 * 1024  # a receiver that keeps up acknowledges less at a time
_ESTABLISHED = 1


class OutLane(Protocol):
    """The link that sends frames to the right neighbour."""

    @property
    def peer(self) -> Identity:
        """The neighbour's identity."""
        ...

    def traffic(self) -> int:
        """Bytes that the neighbour's kernel, or memory that it shares, has taken."""
        ...

    def sockets(self) -> Sequence[socket.socket]:
        """The lane's TCP connections; none for shared memory."""
        ...

    @property
    def behind(self) -> bool:
        """Whether unsent data awaits :meth:`catch_up` once :meth:`fileno` is writable."""
        ...

    def fileno(self) -> int:
        """A descriptor that reports a hang-up when the neighbour is gone."""
        ...

    def catch_up(self) -> None:
        """Send what could not be sent before; does not wait."""

    def say(self, head: Head) -> None:
        """Send a control frame; does not wait."""

    def room(self) -> memoryview:
        """A buffer to put the next chunk into; waits until there is one."""
        ...

    def send_room(self, head: Head, room: memoryview) -> None:
        """Send what :meth:`room` gave, which is the lane's again.

        ``head.value`` is its checksum, or 0: then the lane makes it, if it needs one.
        """

    def send(self, head: Head, chunk: memoryview) -> None:
        """Send a chunk from the caller's buffer, which must last until the operation ends."""

    def shut(self) -> None:
        """Shut the lane down, so that a thread blocked on it raises."""

    def close(self, in_order: bool) -> None:
        """End the link; ``in_order`` once all that was said has left, within a second."""


class InLane(Protocol):
    """The link that receives frames from the left neighbour."""

    @property
    def peer(self) -> Identity:
        """The neighbour's identity."""
        ...

    def traffic(self) -> int:
        """Bytes that have come."""
        ...

    def fileno(self) -> int:
        """A descriptor that is readable when a frame arrives or the link ends."""
        ...

    @property
    def buffered(self) -> bool:
        """Whether a frame has begun to arrive although :meth:`fileno` may not be readable."""
        ...

    def attend(self, out: OutLane) -> None:
        """Keep sending the backlog of ``out`` while this lane waits for data."""

    def next(self) -> Head:
        """The next frame; if it announces a chunk, take that before asking again."""
        ...

    def take(self, target: memoryview) -> None:
        """Receive the announced chunk into ``target``, which has the same length."""

    def borrow(self) -> memoryview:
        """The announced chunk, until :meth:`give_back`."""
        ...

    def give_back(self) -> None:
        """Release the chunk that :meth:`borrow` returned."""

    def shut(self) -> None:
        """Shut the lane down, so that a thread blocked on it raises."""

    def close(self) -> None:
        """End the link."""


class BorrowedIn(ABC):
    """Base class of incoming lanes that hold chunks in their own memory."""

    buffered = False

    @abstractmethod
    def borrow(self) -> memoryview:
        """See :class:`InLane`."""

    @abstractmethod
    def give_back(self) -> None:
        """See :class:`InLane`."""

    def attend(self, out: OutLane) -> None:  # noqa: B027 - it does not have to
        """See :class:`InLane`."""

    def take(self, target: memoryview) -> None:
        """See :class:`InLane`."""
        if target.nbytes:
            copy(self.borrow(), target)
            self.give_back()


def copy(source: memoryview, target: memoryview) -> None:
    """Copy between equally long buffers.  Unlike memoryview assignment, this releases the GIL."""
    np.copyto(np.frombuffer(target, np.uint8), np.frombuffer(source, np.uint8))


def lost(peer: Identity, why: str | None) -> PeerLostError:
    """The error for a lost connection to ``peer``."""
    return PeerLostError(f"lost {peer}: {why}", node=peer.node)


def garbled(peer: Identity, why: str) -> PeerGarbledError:
    """The error for a protocol violation by ``peer``."""
    return PeerGarbledError(f"{peer} broke the protocol: {why}", node=peer.node)


def tcp_bytes(sock: socket.socket, *, received: bool) -> int:
    """Bytes that a TCP connection received, or that its peer has acknowledged."""
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_BYTES)
    except OSError:
        return 0  # it is over
    return int.from_bytes(info[128:136] if received else info[120:128], sys.byteorder)


class _Sending(NamedTuple):
    """Fields of Linux's ``tcp_info``; 0 in kernels that lack them."""

    state: int
    retransmits: int
    probes: int
    unacked: int  # segments
    bytes_acked: int
    segs_in: int
    busy_us: int  # since 4.10
    rwnd_limited_us: int
    snd_wnd: int  # since 5.4


def read_tcp_state(sockets: Sequence[socket.socket], state: TcpState) -> None:
    """Update ``state`` from a link's connections.

    The kernel of a stopped or busy process still acknowledges data and answers window probes, so
    only the network or a dead host leaves them unanswered.
    """
    found = []
    for sock in sockets:
        with suppress(OSError):  # it is closed
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_SENDING.size)
            found.append(_Sending(*_TCP_SENDING.unpack(info.ljust(_TCP_SENDING.size, b"\0"))))
    timed_out = [c.retransmits > 0 or c.probes > 1 for c in found if c.state == _ESTABLISHED]
    state.connections = len(timed_out)
    state.unacknowledged = bool(timed_out) and all(timed_out)
    if found and len(found) == len(state.readings):
        before = map(_Sending._make, state.readings)
        state.busy_s += sum(map(_busy_s, before, found)) / len(found)
    state.readings = tuple(found)


def _busy_s(before: _Sending, now: _Sending) -> float:
    """The time in flight between two readings, unless it went into delayed acknowledgements.

    The receiver's kernel delays them by 40 ms or more for a lone segment, and for everything while
    its process does not read.  Each then covers a whole flight, and shrinks the window.
    """
    acked_bytes, acks = now.bytes_acked - before.bytes_acked, now.segs_in - before.segs_in
    lone = acked_bytes < _SEGMENT_BYTES and now.unacked <= 1 and not now.retransmits
    unread = now.snd_wnd < before.snd_wnd and acked_bytes > acks * _ACK_BYTES_MAX
    busy_us = now.busy_us - before.busy_us - (now.rwnd_limited_us - before.rwnd_limited_us)
    return 0.0 if lone or unread else max(0, busy_us) / 1e6


def shut(sock: socket.socket) -> None:
    """Shut a connection down to wake threads blocked on it; its descriptor stays open."""
    with suppress(OSError):  # it has ended
        sock.shutdown(socket.SHUT_RDWR)


_open: WeakSet[socket.socket] = WeakSet()


def not_in_children(sock: socket.socket) -> None:
    """Close ``sock`` in forked children (data loaders), which would hide this process's death."""
    _open.add(sock)


def _close_in_child() -> None:
    for sock in list(_open):
        sock.close()


os.register_at_fork(after_in_child=_close_in_child)

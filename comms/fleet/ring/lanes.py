"""The interface between a ring and its links, and the helpers that all implementations share.

A *lane* is here one end of the transport of a link between two neighbours. (Elsewhere in the fleet,
a lane is the same-numbered ranks of all replica groups.) A ring receives frames from its left
neighbour through an :class:`InLane`, and sends to its right neighbour through an :class:`OutLane`.
``shared_lane.py``, ``stream_lane.py`` and ``striped_lane.py`` each implement such a pair.

Only the ring's thread sends and receives, but any thread may shut a lane or read its counters.
A lane raises PeerLostError if its other end is gone or it has been shut, and RemoteProtocolError
for invalid data. It is unusable after either.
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

# How much of Linux's `struct tcp_info` is requested. Since Linux 4.1, it has tcpi_bytes_acked at
# offset 120 and tcpi_bytes_received at 128.
_TCP_INFO_BYTES = 232
_TCP_SENDING = struct.Struct("=BxBB20xI92xQ12xI24xQQ44xI")  # picks `_Sending` out of that struct
_SEGMENT_BYTES = 1400  # about the payload of one TCP segment on Ethernet
_ACK_BYTES_MAX = 128 * 1024  # a receiver that keeps up acknowledges less than this at a time
_ESTABLISHED = 1  # TCP_ESTABLISHED, as a value of tcpi_state


class OutLane(Protocol):
    """Sends frames to the right neighbour.

    A chunk is sent either from the caller's memory, with :meth:`send`, or from one of the lane's
    fixed number of send buffers, called *rooms*: take one with :meth:`room`, fill it, and pass it
    to :meth:`send_room`. Chunks arrive in order, but a control frame may overtake them.
    """

    @property
    def peer(self) -> Identity:
        """The neighbour's identity."""
        ...

    def traffic(self) -> int:
        """Return the bytes that the neighbour has acknowledged or been given in shared memory."""
        ...

    def sockets(self) -> Sequence[socket.socket]:
        """Return the lane's TCP connections, of which a lane in shared memory has none."""
        ...

    @property
    def behind(self) -> bool:
        """Whether the lane has a backlog, for :meth:`catch_up` once :meth:`fileno` is writable."""
        ...

    def fileno(self) -> int:
        """Return a descriptor for ``poll``, which reports a hang-up when the neighbour is gone."""
        ...

    def catch_up(self) -> None:
        """Send as much of the backlog as is possible without blocking."""

    def say(self, head: Head) -> None:
        """Send or queue a frame that has no payload, without blocking."""

    def room(self) -> memoryview:
        """Return a send buffer for the next chunk, blocking until one is free."""
        ...

    def send_room(self, head: Head, room: memoryview) -> None:
        """Send the first ``head.nbytes`` of a buffer from :meth:`room`, which the lane takes back.

        ``head.value`` is the chunk's checksum. If it is 0, a lane that uses checksums computes it.
        """

    def send(self, head: Head, chunk: memoryview) -> None:
        """Send a chunk from the caller's memory, which must stay valid until the operation ends.

        ``head.value`` is treated as in :meth:`send_room`.
        """

    def shut(self) -> None:
        """Shut the lane down, so that a thread blocked on it raises."""

    def close(self, in_order: bool) -> None:
        """Close the link. With ``in_order``, first spend up to a second sending the backlog."""


class InLane(Protocol):
    """Receives frames from the left neighbour.

    :meth:`next` returns a header. If that announces a payload, the caller must consume it before
    the next header: either with :meth:`take`, or with :meth:`borrow` and then :meth:`give_back`.
    """

    @property
    def peer(self) -> Identity:
        """The neighbour's identity."""
        ...

    def traffic(self) -> int:
        """Return the bytes received so far."""
        ...

    def fileno(self) -> int:
        """Return a descriptor for ``poll``, readable when a frame arrives or the link ends."""
        ...

    @property
    def buffered(self) -> bool:
        """Whether a frame has begun to arrive although :meth:`fileno` may not be readable."""
        ...

    def attend(self, out: OutLane) -> None:
        """Make this lane send the backlog of ``out`` whenever it waits in the middle of a frame.

        The ring calls this once, with its outgoing lane. Otherwise all ranks could wait for the
        rest of a chunk that their left neighbours have sent only in part.
        """

    def next(self) -> Head:
        """Return the next frame's header, blocking until it has arrived."""
        ...

    def take(self, target: memoryview) -> None:
        """Receive the announced chunk into ``target``, which has the same length."""

    def borrow(self) -> memoryview:
        """Return the announced chunk in the lane's own memory, valid until :meth:`give_back`."""
        ...

    def give_back(self) -> None:
        """Release the chunk that :meth:`borrow` returned."""

    def shut(self) -> None:
        """Shut the lane down, so that a thread blocked on it raises."""

    def close(self) -> None:
        """Close the link, and free the lane's descriptors."""


class BorrowedIn(ABC):
    """Base class of an :class:`InLane` whose chunks are complete in its own memory on arrival."""

    buffered = False  # the descriptor reports every frame

    @abstractmethod
    def borrow(self) -> memoryview:
        """Return the announced chunk in the lane's memory, valid until :meth:`give_back`."""

    @abstractmethod
    def give_back(self) -> None:
        """Release the borrowed chunk, so that its memory can receive another."""

    def attend(self, out: OutLane) -> None:  # noqa: B027 - empty on purpose
        """Do nothing, because such a lane never waits in the middle of a chunk."""

    def take(self, target: memoryview) -> None:
        """Copy the announced chunk into ``target``, and release it."""
        if target.nbytes:
            copy(self.borrow(), target)
            self.give_back()


def copy(source: memoryview, target: memoryview) -> None:
    """Copy between equally long buffers. Unlike memoryview assignment, this releases the GIL."""
    np.copyto(np.frombuffer(target, np.uint8), np.frombuffer(source, np.uint8))


def lost(peer: Identity, why: str | None) -> PeerLostError:
    """Return the error for a lost connection to ``peer``."""
    return PeerLostError(f"lost {peer}: {why}", node=peer.node)


def garbled(peer: Identity, why: str) -> PeerGarbledError:
    """Return the error for a protocol violation by ``peer``."""
    return PeerGarbledError(f"{peer} broke the protocol: {why}", node=peer.node)


def tcp_bytes(sock: socket.socket, *, received: bool) -> int:
    """Return the bytes that a TCP socket has ``received``, or else sent and had acknowledged."""
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_BYTES)
    except OSError:
        return 0  # the socket is closed
    return int.from_bytes(info[128:136] if received else info[120:128], sys.byteorder)


class _Sending(NamedTuple):
    """The fields of Linux's ``tcp_info`` that describe a sender. Those a kernel lacks are 0."""

    state: int
    retransmits: int  # retransmission timeouts since the last acknowledgement
    probes: int  # unanswered probes of the receiver's window
    unacked: int  # segments in flight
    bytes_acked: int
    segs_in: int  # segments received; data flows in one direction, so these are acknowledgements
    busy_us: int  # the total time with data to deliver (since Linux 4.10)
    rwnd_limited_us: int  # the part of that time in which the receiver's window was the limit
    snd_wnd: int  # the receiver's window in bytes (since Linux 5.4)


def read_tcp_state(sockets: Sequence[socket.socket], state: TcpState) -> None:
    """Update ``state`` from the kernel's counters for the connections of an outgoing link.

    ``Ring.links`` calls this on every tick of the fleet. ``state.unacknowledged`` can't be caused
    by a stopped or busy neighbour, whose kernel still acknowledges data and answers window probes.
    Only the network or a dead host leaves them unanswered.
    """
    readings = []
    for sock in sockets:
        with suppress(OSError):  # the socket is closed
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_SENDING.size)
            padded = info.ljust(_TCP_SENDING.size, b"\0")  # an older kernel returns fewer fields
            readings.append(_Sending(*_TCP_SENDING.unpack(padded)))

    # One unanswered probe may still be in flight, so only a second one counts as a timeout.
    timed_out = [
        reading.retransmits > 0 or reading.probes > 1
        for reading in readings
        if reading.state == _ESTABLISHED
    ]
    state.connections = len(timed_out)
    state.unacknowledged = bool(timed_out) and all(timed_out)

    if readings and len(readings) == len(state.readings):
        previous = map(_Sending._make, state.readings)
        state.busy_s += sum(map(_busy_s, previous, readings, strict=False)) / len(readings)
    state.readings = tuple(readings)


def _busy_s(before: _Sending, after: _Sending) -> float:
    """Return for how long the network was carrying a connection's data between two readings.

    The receiver's kernel delays acknowledgements by 40 ms or more in two cases, which would make a
    sound link look slow. In both, the whole interval counts as 0:

    - Only a single segment was sent, such as a control frame.
    - The receiving process is not reading. Each acknowledgement then covers all that was in
      flight, and shrinks the window.
    """
    acked_bytes = after.bytes_acked - before.bytes_acked
    acks = after.segs_in - before.segs_in
    is_lone_segment = acked_bytes < _SEGMENT_BYTES and after.unacked <= 1 and not after.retransmits
    is_unread = after.snd_wnd < before.snd_wnd and acked_bytes > acks * _ACK_BYTES_MAX

    window_limited_us = after.rwnd_limited_us - before.rwnd_limited_us
    busy_us = after.busy_us - before.busy_us - window_limited_us
    return 0.0 if is_lone_segment or is_unread else max(0, busy_us) / 1e6


def shut(sock: socket.socket) -> None:
    """Shut a connection down to wake threads blocked on it; its descriptor stays open."""
    with suppress(OSError):  # the connection has ended already
        sock.shutdown(socket.SHUT_RDWR)


_parent_only_sockets: WeakSet[socket.socket] = WeakSet()


def not_in_children(sock: socket.socket) -> None:
    """Have every child that this process forks close its copy of ``sock``.

    A child such as a data loader's worker would otherwise keep the connection open after this
    process has died, and the neighbour would not notice the death.
    """
    _parent_only_sockets.add(sock)


def _close_in_child() -> None:
    for sock in list(_parent_only_sockets):
        sock.close()


os.register_at_fork(after_in_child=_close_in_child)

"""Lanes over stream sockets: TCP between hosts.

What can't be sent at once is sent while its user waits for something else, so that no thread has to
be woken for it.  A chunk's checksum is in its frame's header.
"""

from __future__ import annotations

import select
import socket
from collections import deque
from collections.abc import Sequence
from contextlib import suppress

import xxhash

from ftrain.comms.errors import FtrainError, RemoteProtocolError
from ftrain.comms.fleet.protocol.ring.chunk_frames import (
    HEADER_BYTES,
    FrameKind,
    Head,
    HeadReceiver,
    HeadSender,
)
from ftrain.comms.fleet.ring.lanes import OutLane, lost, not_in_children, shut, tcp_bytes
from ftrain.comms.protocol.handshake import Identity
from ftrain.comms.transport.tls import is_buffered

_LEAVE_S = 1.0


class StreamOut:
    """An :class:`OutLane` that sends as much as its socket takes, control frames first.

    It has ``rooms`` chunk buffers of ``nbytes``.  ``key`` authenticates this direction.
    """

    def __init__(
        self, sock: socket.socket, key: bytes, peer: Identity, rooms: int, nbytes: int
    ) -> None:
        self._socket = sock
        self._sender = HeadSender(key)
        self.peer = peer
        self.behind = False
        self._rooms = [memoryview(bytearray(nbytes)) for _ in range(rooms)]
        self._controls: deque[Head] = deque()
        self._chunks: deque[tuple[Head, memoryview, memoryview | None]] = deque()
        self._parts: list[memoryview] = []  # what the socket takes next
        self._room: memoryview | None = None  # the buffer that holds those parts
        not_in_children(sock)
        sock.setblocking(False)

    def fileno(self) -> int:
        """See :class:`~ftrain.comms.fleet.ring.lanes.OutLane`."""
        return self._socket.fileno()

    def traffic(self) -> int:
        """See :class:`~ftrain.comms.fleet.ring.lanes.OutLane`."""
        return tcp_bytes(self._socket, received=False)

    def sockets(self) -> Sequence[socket.socket]:
        """See :class:`~ftrain.comms.fleet.ring.lanes.OutLane`."""
        return (self._socket,)

    def catch_up(self) -> None:
        """See :class:`~ftrain.comms.fleet.ring.lanes.OutLane`."""
        parts = self._parts
        try:
            while parts or self._next():
                sent = self._socket.sendmsg(parts)
                while parts and sent >= parts[0].nbytes:
                    sent -= parts.pop(0).nbytes
                if sent:
                    parts[0] = parts[0][sent:]
        except BlockingIOError:
            self.behind = True
            return
        except OSError as error:
            raise lost(self.peer, error.strerror) from None
        self.behind = False

    def say(self, head: Head) -> None:
        """See :class:`~ftrain.comms.fleet.ring.lanes.OutLane`."""
        self._controls.append(head)
        self.catch_up()

    def room(self) -> memoryview:
        """See :class:`~ftrain.comms.fleet.ring.lanes.OutLane`."""
        while not self._rooms:
            wait_for(None, self)
        return self._rooms.pop()

    def send_room(self, head: Head, room: memoryview) -> None:
        """See :class:`~ftrain.comms.fleet.ring.lanes.OutLane`."""
        self._send(head, room[: head.nbytes], room)

    def send(self, head: Head, chunk: memoryview) -> None:
        """See :class:`~ftrain.comms.fleet.ring.lanes.OutLane`."""
        self._send(head, chunk, None)

    def shut(self) -> None:
        """See :class:`~ftrain.comms.fleet.ring.lanes.OutLane`."""
        shut(self._socket)

    def close(self, in_order: bool) -> None:
        """See :class:`~ftrain.comms.fleet.ring.lanes.OutLane`."""
        if in_order and self.behind:
            with suppress(OSError, FtrainError):
                self._socket.settimeout(_LEAVE_S)
                self.catch_up()
        self._socket.close()

    def _send(self, head: Head, chunk: memoryview, room: memoryview | None) -> None:
        if head.nbytes and not head.value:
            head = head._replace(value=xxhash.xxh3_64_intdigest(chunk))
        self._chunks.append((head, chunk, room))
        self.catch_up()

    def _next(self) -> bool:
        """Whether there are parts to send: a control frame, or a chunk."""
        if self._room is not None:
            self._rooms.append(self._room)
            self._room = None
        if self._controls:
            self._parts.append(memoryview(self._sender.seal(self._controls.popleft())))
        elif self._chunks:
            head, chunk, self._room = self._chunks.popleft()
            self._parts.append(memoryview(self._sender.seal(head)))
            if head.nbytes:
                self._parts.append(chunk)
        else:
            return False
        return True


class StreamIn:
    """An :class:`InLane` on a stream socket, from which ``frames`` were already received."""

    def __init__(
        self, sock: socket.socket, key: bytes, peer: Identity, nbytes: int, frames: int = 0
    ) -> None:
        self._socket = sock
        self._receiver = HeadReceiver(key, frames)
        self.peer = peer
        self._header = memoryview(bytearray(HEADER_BYTES))
        self._room = memoryview(bytearray(nbytes))
        self._head = Head(FrameKind.LEAVE)
        self._beside: OutLane | None = None
        self._wakes_at = 1  # bytes
        not_in_children(sock)
        sock.setblocking(False)

    def fileno(self) -> int:
        """See :class:`~ftrain.comms.fleet.ring.lanes.InLane`."""
        return self._socket.fileno()

    def traffic(self) -> int:
        """See :class:`~ftrain.comms.fleet.ring.lanes.InLane`."""
        return tcp_bytes(self._socket, received=True)

    @property
    def buffered(self) -> bool:
        """See :class:`~ftrain.comms.fleet.ring.lanes.InLane`."""
        return is_buffered(self._socket)

    def attend(self, out: OutLane) -> None:
        """See :class:`~ftrain.comms.fleet.ring.lanes.InLane`."""
        self._beside = out

    def next(self) -> Head:
        """See :class:`~ftrain.comms.fleet.ring.lanes.InLane`."""
        self._fill(self._header)
        self._head = self._receiver.open(self._header)
        if self._head.nbytes > self._room.nbytes:
            raise RemoteProtocolError(
                f"{self.peer} announces a chunk of {self._head.nbytes} bytes, at most "
                f"{self._room.nbytes} are agreed on"
            )
        return self._head

    def take(self, target: memoryview) -> None:
        """See :class:`~ftrain.comms.fleet.ring.lanes.InLane`."""
        if not target.nbytes:
            return
        self._fill(target)
        self._wake_at(HEADER_BYTES)  # nothing that follows is shorter
        if xxhash.xxh3_64_intdigest(target) != self._head.value:
            raise RemoteProtocolError(f"a chunk from {self.peer} does not match its checksum")

    def borrow(self) -> memoryview:
        """See :class:`~ftrain.comms.fleet.ring.lanes.InLane`."""
        room = self._room[: self._head.nbytes]
        self.take(room)
        return room

    def give_back(self) -> None:
        """See :class:`~ftrain.comms.fleet.ring.lanes.InLane`."""

    def shut(self) -> None:
        """See :class:`~ftrain.comms.fleet.ring.lanes.InLane`."""
        shut(self._socket)

    def close(self) -> None:
        """See :class:`~ftrain.comms.fleet.ring.lanes.InLane`."""
        self._socket.close()

    def _wake_at(self, nbytes: int) -> None:
        """Make the socket readable only at ``nbytes``, since each early wake-up costs CPU time."""
        if nbytes != self._wakes_at:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, nbytes)
            self._wakes_at = nbytes

    def _fill(self, target: memoryview) -> None:
        while target:
            try:
                count = self._socket.recv_into(target)
            except BlockingIOError:
                self._wake_at(target.nbytes)
                wait_for(self._socket, self._beside)
                continue
            except OSError as error:
                raise lost(self.peer, error.strerror) from None
            if not count:
                raise lost(self.peer, "it closed the connection")
            target = target[count:]


def wait_for(sock: socket.socket | None, out: OutLane | None) -> None:
    """Wait until ``sock`` is readable or ``out`` has sent more of its backlog.

    Without the sending, ranks that each have half a chunk would deadlock.
    """
    poll = select.poll()
    if sock is not None:
        poll.register(sock, select.POLLIN)
    if out is not None and out.behind:
        poll.register(out, select.POLLOUT)
    if any(sock is None or fd != sock.fileno() for fd, _ in poll.poll()):
        assert out is not None
        out.catch_up()

"""The transport of a ring's link between two hosts, over one TCP connection.

The two ends implement the interfaces of :mod:`.lanes`. The connection may be encrypted, and a
chunk's checksum travels in its frame's header.

There is no sender thread, which would have to be woken for every chunk. The sockets don't block,
and whatever the kernel does not take at once stays in a *backlog*. The ring's thread sends that
whenever it waits for something else: in its event loop, for a send buffer, or for the rest of an
incoming frame (:func:`wait_for`).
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

_CLOSE_TIMEOUT_S = 1.0  # for sending the backlog when the lane is closed in order


class StreamOut:
    """The sending end: an :class:`OutLane` whose control frames overtake waiting chunks.

    ``RingRendezvous`` makes it, and the ring's thread uses it.

    Args:
        sock: an authenticated connection to the right neighbour.
        key: the key that authenticates the headers.
        peer: the right neighbour.
        rooms: the number of send buffers.
        nbytes: the size of a send buffer.
    """

    def __init__(
        self, sock: socket.socket, key: bytes, peer: Identity, rooms: int, nbytes: int
    ) -> None:
        self._socket = sock
        self._sender = HeadSender(key)
        self.peer = peer
        self.behind = False  # whether there is a backlog
        self._free_rooms = [memoryview(bytearray(nbytes)) for _ in range(rooms)]

        # The backlog. A chunk is (header, payload, its room or None for the caller's memory).
        self._control_frames: deque[Head] = deque()
        self._chunks: deque[tuple[Head, memoryview, memoryview | None]] = deque()
        # The rest of the frame that is being sent, and the room that holds its payload, if any.
        self._unsent: list[memoryview] = []
        self._sending_room: memoryview | None = None

        not_in_children(sock)
        sock.setblocking(False)

    def fileno(self) -> int:
        """Return the socket's descriptor."""
        return self._socket.fileno()

    def traffic(self) -> int:
        """Return the bytes that the neighbour's kernel has acknowledged."""
        return tcp_bytes(self._socket, received=False)

    def sockets(self) -> Sequence[socket.socket]:
        """Return the lane's only connection."""
        return (self._socket,)

    def catch_up(self) -> None:
        """Send the backlog until it is empty or the socket is full, and update ``behind``."""
        unsent = self._unsent
        try:
            while unsent or self._begin_next_frame():
                sent = self._socket.sendmsg(unsent)
                # The kernel may have stopped in the middle of the header or of the payload.
                while unsent and sent >= unsent[0].nbytes:
                    sent -= unsent.pop(0).nbytes
                if sent:
                    unsent[0] = unsent[0][sent:]
        except BlockingIOError:
            self.behind = True
            return
        except OSError as error:
            raise lost(self.peer, error.strerror) from None
        self.behind = False

    def say(self, head: Head) -> None:
        """Queue a frame without payload ahead of waiting chunks, and send what is possible."""
        self._control_frames.append(head)
        self.catch_up()

    def room(self) -> memoryview:
        """Return a send buffer. While none is free, block and send the backlog."""
        while not self._free_rooms:
            wait_for(None, self)
        return self._free_rooms.pop()

    def send_room(self, head: Head, room: memoryview) -> None:
        """Send a chunk from ``room``, which is free again once the kernel has taken it."""
        self._queue_chunk(head, room[: head.nbytes], room)

    def send(self, head: Head, chunk: memoryview) -> None:
        """Send a chunk straight from the caller's memory, without copying it to a buffer."""
        self._queue_chunk(head, chunk, None)

    def shut(self) -> None:
        """Shut the socket down, so that a thread blocked on it raises."""
        shut(self._socket)

    def close(self, in_order: bool) -> None:
        """Close the socket. With ``in_order``, first try to send the backlog."""
        if in_order and self.behind:
            with suppress(OSError, FtrainError):
                self._socket.settimeout(_CLOSE_TIMEOUT_S)
                self.catch_up()
        self._socket.close()

    def _queue_chunk(self, head: Head, chunk: memoryview, room: memoryview | None) -> None:
        """Add a chunk to the backlog, with a checksum if it has none, and try to send it."""
        if head.nbytes and not head.value:
            head = head._replace(value=xxhash.xxh3_64_intdigest(chunk))
        self._chunks.append((head, chunk, room))
        self.catch_up()

    def _begin_next_frame(self) -> bool:
        """Free the finished frame's room, and move the next frame into ``_unsent``.

        Returns False if the backlog is empty. Headers are sealed only here, because their sequence
        numbers must follow the order on the wire.
        """
        if self._sending_room is not None:
            self._free_rooms.append(self._sending_room)
            self._sending_room = None

        if self._control_frames:
            self._unsent.append(memoryview(self._sender.seal(self._control_frames.popleft())))
        elif self._chunks:
            head, chunk, self._sending_room = self._chunks.popleft()
            self._unsent.append(memoryview(self._sender.seal(head)))
            if head.nbytes:
                self._unsent.append(chunk)
        else:
            return False
        return True


class StreamIn:
    """The receiving end: an :class:`InLane` that reads a payload only when the ring asks for it.

    ``RingRendezvous`` makes it, and the ring's thread uses it.

    Args:
        sock: an authenticated connection from the left neighbour.
        key: the key that authenticates the headers.
        peer: the left neighbour.
        nbytes: the size limit of a chunk.
        frames: the number of frames that the caller has read from ``sock`` already.
    """

    def __init__(
        self, sock: socket.socket, key: bytes, peer: Identity, nbytes: int, frames: int = 0
    ) -> None:
        self._socket = sock
        self._receiver = HeadReceiver(key, frames)
        self.peer = peer
        self._header = memoryview(bytearray(HEADER_BYTES))
        self._buffer = memoryview(bytearray(nbytes))  # for `borrow`
        self._head = Head(FrameKind.LEAVE)  # the newest header; at first, one without a payload
        self._lane_out: OutLane | None = None  # set by `attend`
        self._low_water_bytes = 1  # the socket's SO_RCVLOWAT
        not_in_children(sock)
        sock.setblocking(False)

    def fileno(self) -> int:
        """Return the socket's descriptor."""
        return self._socket.fileno()

    def traffic(self) -> int:
        """Return the bytes that the kernel has received."""
        return tcp_bytes(self._socket, received=True)

    @property
    def buffered(self) -> bool:
        """Whether TLS holds received data, which ``poll`` does not report."""
        return is_buffered(self._socket)

    def attend(self, out: OutLane) -> None:
        """Make this lane send the backlog of ``out`` whenever it waits for data."""
        self._lane_out = out

    def next(self) -> Head:
        """Read and return the next header, blocking until it has arrived."""
        self._fill(self._header)
        self._head = self._receiver.open(self._header)
        if self._head.nbytes > self._buffer.nbytes:
            raise RemoteProtocolError(
                f"{self.peer} announces a chunk of {self._head.nbytes} bytes, at most "
                f"{self._buffer.nbytes} are agreed on"
            )
        return self._head

    def take(self, target: memoryview) -> None:
        """Read the announced chunk straight into ``target``, and then verify its checksum.

        If this raises, ``target`` may hold partial or corrupt data.
        """
        if not target.nbytes:
            return
        self._fill(target)
        # `_fill` may have raised the mark, and `poll` must report even a frame without payload.
        self._set_low_water(HEADER_BYTES)
        if xxhash.xxh3_64_intdigest(target) != self._head.value:
            raise RemoteProtocolError(f"a chunk from {self.peer} does not match its checksum")

    def borrow(self) -> memoryview:
        """Read and verify the announced chunk in the lane's own buffer, and return that."""
        chunk = self._buffer[: self._head.nbytes]
        self.take(chunk)
        return chunk

    def give_back(self) -> None:
        """Do nothing, because the next :meth:`borrow` just overwrites the buffer."""

    def shut(self) -> None:
        """Shut the socket down, so that a thread blocked on it raises."""
        shut(self._socket)

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def _set_low_water(self, nbytes: int) -> None:
        """Make ``poll`` wait until ``nbytes`` have arrived, since early wake-ups cost CPU time."""
        if nbytes != self._low_water_bytes:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, nbytes)
            self._low_water_bytes = nbytes

    def _fill(self, target: memoryview) -> None:
        """Read until ``target`` is full, and send the outgoing lane's backlog while waiting."""
        while target:
            try:
                count = self._socket.recv_into(target)
            except BlockingIOError:
                self._set_low_water(target.nbytes)
                wait_for(self._socket, self._lane_out)
                continue
            except OSError as error:
                raise lost(self.peer, error.strerror) from None
            if not count:
                raise lost(self.peer, "it closed the connection")
            target = target[count:]


def wait_for(sock: socket.socket | None, out: OutLane | None) -> None:
    """Block until ``sock`` is readable or ``out`` has sent more of its backlog.

    Either may be None. If a waiting rank did not send, all ranks could have received half a chunk
    and sent half a chunk, and would wait for each other for ever.
    """
    poll = select.poll()
    if sock is not None:
        poll.register(sock, select.POLLIN)
    if out is not None and out.behind:
        poll.register(out, select.POLLOUT)

    out_is_ready = any(sock is None or fd != sock.fileno() for fd, _ in poll.poll())
    if out_is_ready:
        assert out is not None
        out.catch_up()

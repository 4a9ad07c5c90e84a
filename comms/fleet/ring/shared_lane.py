"""The transport of a ring's link between two ranks of one host, in shared memory.

The two ends implement the interfaces of :mod:`.lanes`. They map the same memfd, which is divided
into a few *slots* of one chunk each, and use the slots in rotation. A unix socket carries the rest:

1. The sender writes a chunk into the next slot, and sends the frame's header over the socket.
2. The receiver reads the header, and uses the chunk where it lies.
3. The receiver sends one byte back, which tells the sender that a slot is free again.

So the kernel copies no payload. Frames without a payload use no slot, and chunks have no checksum.
If either process dies, the socket closes, and the other end raises PeerLostError.
"""

from __future__ import annotations

import mmap
import select
import socket
from collections import deque
from collections.abc import Sequence
from contextlib import suppress

from ftrain.comms.errors import RemoteProtocolError
from ftrain.comms.fleet.protocol.ring.chunk_frames import (
    HEADER_BYTES,
    FrameKind,
    Head,
    HeadReceiver,
    HeadSender,
)
from ftrain.comms.fleet.ring.lanes import (
    BorrowedIn,
    copy,
    garbled,
    lost,
    not_in_children,
    shut,
)
from ftrain.comms.protocol.handshake import Identity

_FREED = b"\0"  # the receiver sends this byte for each slot that it has finished with
_CLOSE_TIMEOUT_S = 1.0  # for sending the last headers when the lane is closed in order


class _Slots:
    """One end's mapping of the shared slots, and its position in their rotation."""

    def __init__(self, fd: int, slots: int, nbytes: int) -> None:
        self._map = mmap.mmap(fd, slots * nbytes)
        memory = memoryview(self._map)
        self._views = [memory[n * nbytes : (n + 1) * nbytes] for n in range(slots)]
        self._index = 0
        self.used_bytes = 0  # the total size of all chunks so far

    @property
    def current(self) -> memoryview:
        """The slot for the next chunk."""
        return self._views[self._index]

    def advance(self, nbytes: int) -> None:
        """Count ``nbytes`` as used and move to the next slot."""
        self.used_bytes += nbytes
        self._index = (self._index + 1) % len(self._views)

    def close(self) -> None:
        """Unmap the memory, or leave that to garbage collection if it is still referenced."""
        for view in self._views:
            view.release()
        with suppress(BufferError):  # somebody still has a view of a chunk
            self._map.close()


class SharedOut:
    """The sending end: an :class:`~ftrain.comms.fleet.ring.lanes.OutLane` that fills the slots.

    ``RingRendezvous`` makes it, and the ring's thread uses it.

    Args:
        sock: an authenticated unix stream socket to the right neighbour.
        key: the key that authenticates the headers.
        peer: the right neighbour.
        fd: the memfd of the slots. The caller still owns it, and may close it afterwards.
        slots: the number of slots.
        nbytes: the size of a slot.
        first: the JOIN frame, which is sent at once and passes ``fd`` to the neighbour.
    """

    def __init__(
        self,
        sock: socket.socket,
        key: bytes,
        peer: Identity,
        fd: int,
        slots: int,
        nbytes: int,
        first: Head,
    ) -> None:
        self._socket = sock
        self._sender = HeadSender(key)
        self.peer = peer
        self._slots = _Slots(fd, slots, nbytes)
        self._free_slots = slots
        self._freed_buffer = bytearray(slots)  # receives the `_FREED` bytes
        self._unsent_headers: deque[memoryview] = deque()  # the first may be partly sent
        not_in_children(sock)
        socket.send_fds(sock, [self._sender.seal(first)], [fd])
        sock.setblocking(False)

    @property
    def behind(self) -> bool:
        """Whether some headers are waiting for space in the socket."""
        return bool(self._unsent_headers)

    def fileno(self) -> int:
        """Return the socket's descriptor."""
        return self._socket.fileno()

    def traffic(self) -> int:
        """Return the payload bytes written to slots so far."""
        return self._slots.used_bytes

    def sockets(self) -> Sequence[socket.socket]:
        """Return nothing, because this lane has no TCP connection."""
        return ()

    def catch_up(self) -> None:
        """Send as many waiting headers as the socket takes without blocking."""
        try:
            while self._unsent_headers:
                sent = self._socket.send(self._unsent_headers[0])
                if sent < self._unsent_headers[0].nbytes:
                    self._unsent_headers[0] = self._unsent_headers[0][sent:]
                else:
                    self._unsent_headers.popleft()
        except BlockingIOError:
            return
        except OSError as error:
            raise lost(self.peer, error.strerror) from None

    def say(self, head: Head) -> None:
        """Queue a header behind the earlier ones, and send what the socket takes."""
        self._unsent_headers.append(memoryview(self._sender.seal(head)))
        self.catch_up()

    def room(self) -> memoryview:
        """Return the next slot, blocking until the neighbour has freed it."""
        poll = select.poll()
        while not self._free_slots:
            # Keep sending, because the neighbour can't free a slot before it has the header.
            self.catch_up()
            events = select.POLLIN | (select.POLLOUT if self._unsent_headers else 0)
            poll.register(self._socket, events)
            poll.poll()
            with suppress(BlockingIOError):
                self._count_freed()
        return self._slots.current

    def send_room(self, head: Head, room: memoryview) -> None:
        """Announce the chunk that the caller has written into the slot from :meth:`room`."""
        self._free_slots -= 1
        self._slots.advance(head.nbytes)
        self.say(head)

    def send(self, head: Head, chunk: memoryview) -> None:
        """Copy ``chunk`` into the next slot, blocking until that is free, and announce it."""
        if not chunk.nbytes:
            self.say(head)
            return
        room = self.room()
        copy(chunk, room[: chunk.nbytes])
        self.send_room(head, room)

    def shut(self) -> None:
        """Shut the socket down, so that a thread blocked in :meth:`room` raises."""
        shut(self._socket)

    def close(self, in_order: bool) -> None:
        """Close the socket and unmap the slots. With ``in_order``, first send waiting headers."""
        if in_order and self._unsent_headers:
            with suppress(OSError):
                self._socket.settimeout(_CLOSE_TIMEOUT_S)
                for header in self._unsent_headers:
                    self._socket.sendall(header)
        self._socket.close()
        self._slots.close()

    def _count_freed(self) -> None:
        """Read how many slots the neighbour has freed. Raises BlockingIOError if none."""
        try:
            count = self._socket.recv_into(self._freed_buffer)
        except BlockingIOError:
            raise
        except OSError as error:
            raise lost(self.peer, error.strerror) from None
        if not count:
            raise lost(self.peer, "it closed the connection")

        self._free_slots += count
        if self._free_slots > len(self._freed_buffer):
            raise garbled(self.peer, "it has emptied more slots than there are")


class SharedIn(BorrowedIn):
    """The receiving end: an :class:`~ftrain.comms.fleet.ring.lanes.InLane` that reads the slots.

    ``RingRendezvous`` makes it, and the ring's thread uses it.

    Args:
        sock: a blocking, authenticated unix stream socket from the left neighbour.
        key: the key that authenticates the headers.
        peer: the left neighbour.
        fd: the memfd that the neighbour has passed. The caller still owns it, and must have
            checked that it is sealed against shrinking.
        slots: the number of slots.
        nbytes: the size of a slot.
        frames: the number of frames that the caller has read from ``sock`` already.
    """

    def __init__(
        self,
        sock: socket.socket,
        key: bytes,
        peer: Identity,
        fd: int,
        slots: int,
        nbytes: int,
        frames: int,
    ) -> None:
        self._socket = sock
        self._receiver = HeadReceiver(key, frames)
        self.peer = peer
        self._slots = _Slots(fd, slots, nbytes)
        self._slot_bytes = nbytes
        self._header = memoryview(bytearray(HEADER_BYTES))
        self._head = Head(FrameKind.LEAVE)  # the newest header; at first, one without a payload
        not_in_children(sock)

    def fileno(self) -> int:
        """Return the socket's descriptor."""
        return self._socket.fileno()

    def traffic(self) -> int:
        """Return the payload bytes consumed so far."""
        return self._slots.used_bytes

    def next(self) -> Head:
        """Read and return the next header, blocking until it has arrived."""
        try:
            count = self._socket.recv_into(self._header, HEADER_BYTES, socket.MSG_WAITALL)
        except OSError as error:
            raise lost(self.peer, error.strerror) from None
        if count != HEADER_BYTES:
            raise lost(self.peer, "it closed the connection")

        self._head = self._receiver.open(self._header)
        if self._head.nbytes > self._slot_bytes:
            raise RemoteProtocolError(f"{self.peer} announces more than a slot holds")
        return self._head

    def borrow(self) -> memoryview:
        """Return the announced chunk, as a view of its slot."""
        return self._slots.current[: self._head.nbytes]

    def give_back(self) -> None:
        """Move on to the next slot, and tell the sender that this one is free."""
        if self._head.nbytes:
            self._slots.advance(self._head.nbytes)
            with suppress(OSError):  # if the sender is gone, `next` reports that
                self._socket.send(_FREED)

    def shut(self) -> None:
        """Shut the socket down, so that a thread blocked in :meth:`next` raises."""
        shut(self._socket)

    def close(self) -> None:
        """Close the socket and unmap the slots."""
        self._socket.close()
        self._slots.close()

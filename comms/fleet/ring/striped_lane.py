"""A lane of several TCP connections, maybe by several ways, for which it stands in as one.

Chunks are cut into pieces, and each connection carries as many as it can
(:mod:`..protocol.traffic.striping`).  What comes is put together in memory of the lane,
so a ring sees whole frames in the order in which they were sent.  A connection that ends or stands
still takes nothing along while there is another.
"""

from __future__ import annotations

import errno
import fcntl
import heapq
import os
import select
import socket
import struct
import termios
import threading
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count

import xxhash

from ftrain.comms.errors import FtrainError, PeerLostError, RemoteProtocolError, StateError
from ftrain.comms.fleet.protocol.ring.chunk_frames import FrameKind, Head
from ftrain.comms.fleet.protocol.ring.piece_frames import (
    PIECE_HEADER_BYTES,
    PieceHead,
    PieceReceiver,
    PieceSender,
)
from ftrain.comms.fleet.protocol.traffic.striping import Striping
from ftrain.comms.fleet.ring.lanes import BorrowedIn, lost, not_in_children, shut, tcp_bytes
from ftrain.comms.protocol.handshake import Identity
from ftrain.comms.transport.tls import is_buffered

_CONTROL_FIRST, _CHUNK, _CONTROL_LAST = range(3)
_LEAVE_S = 1.0
_UNSENT_BYTES = 64 * 1024  # in a connection's buffer: what is there can't go another way
_TCP_NOTSENT_LOWAT = 25  # of Linux; the module socket names it from Python 3.12 on
_LOOK_S_MIN, _LOOK_S_MAX = 0.001, 0.01  # between looks at what has arrived
_WAKE_BYTES_MAX = 64 * 1024
_FRAMES_MAX = 8192  # that a neighbour may be ahead
_PIECES_MAX = 1024  # of a frame

Connection = tuple[socket.socket, bytes]
"""A socket, and the key of the direction in which it is used."""


def window_bytes(rooms: int, nbytes: int) -> int:
    """Room for what is under way, equal at both ends: ``rooms`` chunks, two at least."""
    return max(2, rooms) * nbytes


@dataclass(slots=True, eq=False)
class _Way:
    """A connection to the right neighbour."""

    number: int
    sock: socket.socket
    sender: PieceSender
    rest: list[memoryview] = field(default_factory=list)  # of a piece that is sent in part
    frame: int = -1  # the frame of that piece
    wants: bool = True  # another piece, if there is one

    def write(self) -> None:
        """Write as much of the current piece as the kernel takes."""
        with suppress(BlockingIOError):
            sent = self.sock.sendmsg(self.rest)
            while self.rest and sent >= self.rest[0].nbytes:
                sent -= self.rest.pop(0).nbytes
            if sent:
                self.rest[0] = self.rest[0][sent:]

    def waiting_bytes(self) -> int:
        """Bytes that the neighbour's kernel has not taken yet."""
        queued = fcntl.ioctl(self.sock, termios.TIOCOUTQ, bytes(4))
        return sum(part.nbytes for part in self.rest) + int(struct.unpack("=i", queued)[0])


class StripedOut:
    """An :class:`OutLane` with a sender thread and ``2 * rooms`` chunk buffers of ``nbytes``.

    Control frames go first.
    """

    behind = False

    def __init__(
        self, connections: Sequence[Connection], peer: Identity, rooms: int, nbytes: int
    ) -> None:
        self.peer = peer
        self._ways = [
            _Way(number, sock, PieceSender(key)) for number, (sock, key) in enumerate(connections)
        ]
        self._all = tuple(self._ways)
        self._striping = Striping(
            len(connections), window_bytes(2 * rooms, nbytes), PIECE_HEADER_BYTES
        )
        self._frames: dict[int, tuple[Head, int, memoryview | None, memoryview | None]] = {}
        # A room is free again when its chunk has arrived, not when it was sent: so there are twice
        # as many.
        self._rooms = [memoryview(bytearray(nbytes)) for _ in range(2 * rooms)]
        self._changed = threading.Condition()
        self._order = count()
        self._queue: list[tuple[int, int, Head, memoryview | None, memoryview | None]] = []
        self._why: str | None = None
        self._leaving = False
        self._looked_s = 0.0
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._sign, self._end = socket.socketpair()  # hung up when the last connection is
        for sock in (self._sign, self._end, *(way.sock for way in self._ways)):
            not_in_children(sock)
        for way in self._ways:
            way.sock.setblocking(False)
            way.sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, _UNSENT_BYTES)
        self._thread = threading.Thread(target=self._run, name="ftrain-ring-out", daemon=True)
        self._thread.start()

    def fileno(self) -> int:
        """See :class:`~ftrain.comms.fleet.ring.lanes.OutLane`."""
        return self._sign.fileno()

    def traffic(self) -> int:
        """See :class:`~ftrain.comms.fleet.ring.lanes.OutLane`."""
        return sum(tcp_bytes(way.sock, received=False) for way in self._all)

    def sockets(self) -> Sequence[socket.socket]:
        """See :class:`~ftrain.comms.fleet.ring.lanes.OutLane`."""
        return [way.sock for way in self._all]

    def catch_up(self) -> None:
        """See :class:`~ftrain.comms.fleet.ring.lanes.OutLane`."""

    def say(self, head: Head) -> None:
        """See :class:`~ftrain.comms.fleet.ring.lanes.OutLane`."""
        urgency = _CONTROL_LAST if head.word is FrameKind.LEAVE else _CONTROL_FIRST
        self._put(urgency, head, None, None)

    def room(self) -> memoryview:
        """See :class:`~ftrain.comms.fleet.ring.lanes.OutLane`."""
        with self._changed:
            while not self._rooms and self._why is None:
                self._changed.wait()
            self._raise_if_lost()
            return self._rooms.pop()

    def send_room(self, head: Head, room: memoryview) -> None:
        """See :class:`~ftrain.comms.fleet.ring.lanes.OutLane`."""
        self._put(_CHUNK, head, room[: head.nbytes], room)

    def send(self, head: Head, chunk: memoryview) -> None:
        """See :class:`~ftrain.comms.fleet.ring.lanes.OutLane`."""
        self._put(_CHUNK, head, chunk, None)

    def shut(self) -> None:
        """See :class:`~ftrain.comms.fleet.ring.lanes.OutLane`."""
        self._lose("it was closed here")

    def close(self, in_order: bool) -> None:
        """See :class:`~ftrain.comms.fleet.ring.lanes.OutLane`."""
        with self._changed:
            self._leaving = True
        os.eventfd_write(self._wake, 1)
        if in_order:
            self._thread.join(_LEAVE_S)
        self.shut()
        self._thread.join()
        for sock in (self._sign, self._end, *(way.sock for way in self._all)):
            sock.close()
        os.close(self._wake)

    def _put(
        self, urgency: int, head: Head, chunk: memoryview | None, room: memoryview | None
    ) -> None:
        with self._changed:
            self._raise_if_lost()
            heapq.heappush(self._queue, (urgency, next(self._order), head, chunk, room))
        os.eventfd_write(self._wake, 1)

    # ------------------------------------------------------------ the thread

    def _run(self) -> None:
        try:
            while self._ways and not self._over():
                for way in self._wait():
                    self._write(way)
            self._lose("it closed the connection")
        except BaseException as error:  # whatever it is, the ring must hear of it
            self._lose(repr(error))

    def _over(self) -> bool:
        with self._changed:
            busy = self._queue or self._striping.busy
            return self._why is not None or (self._leaving and not busy)

    def _wait(self) -> list[_Way]:
        """Connections that can take something, if there is something for them."""
        poll = select.poll()
        poll.register(self._wake, select.POLLIN)
        ways = {way.sock.fileno(): way for way in self._ways}
        for fd, way in ways.items():
            poll.register(fd, select.POLLRDHUP | (select.POLLOUT if way.rest or way.wants else 0))
        timeout_ms = None
        if any(self._striping.carries(way.number) for way in self._ways):
            look_s = min(max(self._striping.late_s / 16, _LOOK_S_MIN), _LOOK_S_MAX)
            timeout_ms = look_s * 1e3
        ready = dict(poll.poll(timeout_ms))
        if ready.pop(self._wake, None):
            with suppress(BlockingIOError):
                os.eventfd_read(self._wake)
            for way in self._ways:
                way.wants = True
        now_s = time.monotonic()
        if not ready or now_s >= self._looked_s + _LOOK_S_MIN:
            self._looked_s = now_s
            for way in list(self._ways):
                self._look(way, now_s)
        for fd, event in ready.items():
            if event & ~select.POLLOUT:
                self._drop(ways[fd])
        return [ways[fd] for fd in ready if ways[fd] in self._ways]

    def _write(self, way: _Way) -> None:
        """Go on with a piece, or begin the next one."""
        if not way.rest:
            if self._striping.hungry:
                self._take_frame()
            piece = self._striping.give(way.number, time.monotonic())
            if piece is None:
                way.wants = False
                return
            head, start, chunk, _ = self._frames[piece.frame]
            about = PieceHead(head, piece.frame, start, piece.offset, piece.size)
            way.rest, way.frame = [memoryview(way.sender.seal(about))], piece.frame
            if chunk is not None and piece.size:
                way.rest.append(chunk[piece.offset : piece.offset + piece.size])
        try:
            way.write()
        except OSError:
            self._drop(way)

    def _take_frame(self) -> None:
        """Schedule the next frame, if there is room for it."""
        with self._changed:
            if not self._queue:
                return
            _, _, head, chunk, room = self._queue[0]
            placed = self._striping.put(head.nbytes)
            if placed is None:
                return
            heapq.heappop(self._queue)
        if chunk is not None and chunk.nbytes and not head.value:
            head = head._replace(value=xxhash.xxh3_64_intdigest(chunk))
        self._frames[placed[0]] = head, placed[1], chunk, room

    def _look(self, way: _Way, now_s: float) -> None:
        """Record what a connection has delivered, and let it take another piece."""
        way.wants = True
        if not self._striping.carries(way.number):
            return
        try:
            whole = self._striping.arrived(way.number, way.waiting_bytes(), now_s)
        except OSError:
            self._drop(way)
            return
        for number in whole:
            for other in self._ways:  # a copy is under way, whose bytes may be changed from now on
                if other.rest and other.frame == number:
                    other.rest = [memoryview(bytes(part)) for part in other.rest]
            _, _, _, room = self._frames.pop(number)
            if room is not None:
                with self._changed:
                    self._rooms.append(room)
                    self._changed.notify_all()

    def _drop(self, way: _Way) -> None:
        if way in self._ways:
            self._ways.remove(way)
            self._striping.gone(way.number)
            for other in self._ways:  # to take over what it carried
                other.wants = True

    def _lose(self, why: str) -> None:
        """Fail the link, which the ring sees as a hang-up of the socket."""
        with self._changed:
            self._why = self._why or why
            self._queue.clear()
            self._changed.notify_all()
        for sock in (self._end, *(way.sock for way in self._all)):
            shut(sock)

    def _raise_if_lost(self) -> None:
        if self._why is not None:
            raise lost(self.peer, self._why)


@dataclass(slots=True, eq=False)
class _Source:
    """A connection from the left neighbour."""

    sock: socket.socket
    receiver: PieceReceiver
    header: memoryview = field(default_factory=lambda: memoryview(bytearray(PIECE_HEADER_BYTES)))
    got: int = 0  # bytes of the header
    piece: PieceHead | None = None
    target: memoryview | None = None  # where the rest of the piece goes; None: it is not wanted
    left: int = 0  # bytes of the piece that have yet to come
    waits: bool = False  # for room

    def wait_for(self, nbytes: int) -> None:
        """Wake up only once ``nbytes`` have arrived, not for every packet."""
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, min(nbytes, _WAKE_BYTES_MAX))


@dataclass(slots=True)
class _Arriving:
    """A partly received frame."""

    head: Head
    start: int
    missing: int
    offsets: set[int] = field(default_factory=set)  # of whole pieces


class StripedIn(BorrowedIn):
    """An :class:`InLane` with a receiver thread and room for ``2 * rooms`` chunks."""

    def __init__(
        self, connections: Sequence[Connection], peer: Identity, rooms: int, nbytes: int
    ) -> None:
        self.peer = peer
        self._sources = [_Source(sock, PieceReceiver(key)) for sock, key in connections]
        self._all = tuple(source.sock for source in self._sources)
        self._chunk_bytes = nbytes
        self._room = memoryview(bytearray(window_bytes(2 * rooms, nbytes)))
        self._trash = memoryview(bytearray(64 * 1024))
        self._arriving: dict[int, _Arriving] = {}
        self._next = 0  # frame that is handed over next
        self._full = False  # a connection waits for room
        self._released = 0  # end of what the ring needs no more
        self._whole: deque[tuple[Head, int]] = deque()  # in order
        self._error: FtrainError | None = None
        self._closed = False
        self._current = Head(FrameKind.LEAVE), 0
        self._ready = os.eventfd(0, os.EFD_SEMAPHORE | os.EFD_CLOEXEC)
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        for source in self._sources:
            not_in_children(source.sock)
            source.sock.setblocking(False)
        self._thread = threading.Thread(target=self._run, name="ftrain-ring-in", daemon=True)
        self._thread.start()

    def fileno(self) -> int:
        """See :class:`~ftrain.comms.fleet.ring.lanes.InLane`."""
        return self._ready

    def traffic(self) -> int:
        """See :class:`~ftrain.comms.fleet.ring.lanes.InLane`."""
        return sum(tcp_bytes(sock, received=True) for sock in self._all)

    def next(self) -> Head:
        """See :class:`~ftrain.comms.fleet.ring.lanes.InLane`."""
        os.eventfd_read(self._ready)
        if not self._whole:
            assert self._error is not None
            raise self._error
        self._current = self._whole.popleft()
        return self._current[0]

    def borrow(self) -> memoryview:
        """See :class:`~ftrain.comms.fleet.ring.lanes.InLane`."""
        head, start = self._current
        start %= self._room.nbytes
        return self._room[start : start + head.nbytes]

    def give_back(self) -> None:
        """See :class:`~ftrain.comms.fleet.ring.lanes.InLane`."""
        head, start = self._current
        self._released = start + head.nbytes
        if self._full:
            os.eventfd_write(self._wake, 1)

    def shut(self) -> None:
        """See :class:`~ftrain.comms.fleet.ring.lanes.InLane`."""
        for sock in self._all:
            shut(sock)

    def close(self) -> None:
        """See :class:`~ftrain.comms.fleet.ring.lanes.InLane`."""
        if self._closed:
            return
        self._closed = True
        self.shut()
        os.eventfd_write(self._wake, 1)
        self._thread.join()
        for sock in self._all:
            sock.close()
        os.close(self._ready)
        os.close(self._wake)

    # ------------------------------------------------------------ the thread

    def _run(self) -> None:
        error: FtrainError
        try:
            while self._sources and not self._closed:
                for source in self._wait():
                    if not self._read(source):
                        self._sources.remove(source)
            error = lost(self.peer, "it closed the connection")
        except (PeerLostError, RemoteProtocolError) as raised:
            error = raised
        except BaseException as raised:  # whatever it is, the ring must hear of it
            error = StateError(f"a transport thread failed: {raised!r}")
        self._error = error
        os.eventfd_write(self._ready, _FRAMES_MAX)

    def _wait(self) -> list[_Source]:
        """Connections from which something can be taken."""
        poll = select.poll()
        poll.register(self._wake, select.POLLIN)
        self._full = any(source.waits for source in self._sources)
        again = [source for source in self._sources if source.waits and self._aim(source)]
        if again:
            return again
        sources = {source.sock.fileno(): source for source in self._sources if not source.waits}
        for fd in sources:
            poll.register(fd, select.POLLIN)
        found = {fd for fd, source in sources.items() if is_buffered(source.sock)}
        found.update(fd for fd, _ in poll.poll(0 if found else None))
        if self._wake in found:
            found.remove(self._wake)
            with suppress(BlockingIOError):
                os.eventfd_read(self._wake)
        return [sources[fd] for fd in found]

    def _read(self, source: _Source) -> bool:
        """Take what has come of a piece; False when the connection is over."""
        try:
            while source.piece is None:
                count = source.sock.recv_into(source.header[source.got :])
                source.got += count
                if not count:
                    return False
                if source.got == PIECE_HEADER_BYTES:
                    source.piece, source.got = source.receiver.open(source.header), 0
                    source.left = source.piece.nbytes
                    source.wait_for(source.left)
                    if not self._aim(source):
                        return True
            while source.left:
                into = self._trash if source.target is None else source.target
                count = source.sock.recv_into(into[: source.left])
                if not count:
                    return False
                source.left -= count
                if source.target is not None:
                    source.target = source.target[count:]
                if 0 < source.left < _WAKE_BYTES_MAX:
                    source.wait_for(source.left)
            source.wait_for(PIECE_HEADER_BYTES)
        except BlockingIOError:
            return True
        except OSError as error:
            if error.errno == errno.EBADMSG:
                # The sender counts what has reached the kernel as delivered, and won't repeat it.
                raise lost(self.peer, error.strerror) from None
            return False
        self._end_piece(source, source.piece)
        return True

    def _aim(self, source: _Source) -> bool:
        """Find where a piece goes; False: there is no room yet."""
        piece = source.piece
        assert piece is not None
        size, start, room = piece.head.nbytes, piece.start, self._room.nbytes
        source.target, source.waits = None, False
        if piece.frame < self._next:
            return True
        arriving = self._arriving.get(piece.frame)
        if arriving is None:
            if piece.frame >= self._next + _FRAMES_MAX or start % room + size > room:
                raise RemoteProtocolError(
                    f"{self.peer} sends a frame for which no room is agreed on"
                )
            if size and start + size > self._released + room:
                source.waits = True
                return False
            arriving = self._arriving[piece.frame] = _Arriving(piece.head, start, size)
        if (arriving.head, arriving.start) != (piece.head, start):
            raise RemoteProtocolError(f"{self.peer} says two things of one frame")
        if piece.offset not in arriving.offsets:
            place = start % room + piece.offset
            source.target = self._room[place : place + piece.nbytes]
        return True

    def _end_piece(self, source: _Source, piece: PieceHead) -> None:
        wanted, source.piece, source.target = source.target is not None, None, None
        arriving = self._arriving.get(piece.frame)
        if not wanted or arriving is None or piece.offset in arriving.offsets:
            return
        arriving.offsets.add(piece.offset)
        if len(arriving.offsets) > _PIECES_MAX:
            raise RemoteProtocolError(f"{self.peer} sends a frame in too many pieces")
        arriving.missing -= piece.nbytes
        if arriving.missing:
            return
        for other in self._sources:  # what they still bring of it is not wanted any more
            if other.piece is not None and other.piece.frame == piece.frame:
                other.target = None
        if piece.head.nbytes:
            place = arriving.start % self._room.nbytes
            chunk = self._room[place : place + piece.head.nbytes]
            if xxhash.xxh3_64_intdigest(chunk) != piece.head.value:
                raise RemoteProtocolError(f"a chunk from {self.peer} does not match its checksum")
        while (first := self._arriving.get(self._next)) is not None and not first.missing:
            del self._arriving[self._next]
            self._next += 1
            self._whole.append((first.head, first.start))
            os.eventfd_write(self._ready, 1)

"""The transport of a ring's link over several TCP connections and perhaps several network paths.

The two ends implement the interfaces of :mod:`.lanes`, so the ring sees one link with whole frames
in order. Each end has a thread of its own.

1. The ring's thread queues a frame in :class:`StripedOut`.
2. The sender thread cuts it into *pieces* (``comms/fleet/protocol/ring/piece_frames.py``), and
   writes each to whichever connection can take more. ``comms/fleet/protocol/traffic/striping.py``
   makes these decisions, and has late pieces sent again on another connection.
3. The receiver thread of :class:`StripedIn` reads each piece to its place in a circular buffer,
   the *window*, and discards duplicates. It verifies each complete frame's checksum, and hands the
   frames to the ring's thread in the order of their numbers.
4. The receiver sends nothing back. The sender counts a piece as delivered once TCP has had it
   acknowledged, and frees a frame's buffer when all of its pieces are delivered.

A connection that stalls or breaks loses no data while another one works. The link fails when the
last connection has ended, as all of them do when the neighbour dies.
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

# The order in which queued frames are sent. Control frames overtake chunks, except for LEAVE, which
# must be the last frame.
_CONTROL_FIRST, _CHUNK, _CONTROL_LAST = range(3)

_CLOSE_TIMEOUT_S = 1.0  # for delivering the last frames when the lane is closed in order
# A connection is writable only while the kernel has less unsent data than this. The limit is small,
# because data in one connection's buffer can't be moved to a faster one.
_UNSENT_BYTES = 64 * 1024
_TCP_NOTSENT_LOWAT = 25  # Linux's option for that limit, which conda's `socket` module lacks
# The bounds of the interval at which the sender checks what its connections have delivered.
_CHECK_S_MIN = 0.001
_CHECK_S_MAX = 0.01
_LOW_WATER_BYTES_MAX = 64 * 1024  # the receiver wakes at the latest when this much has arrived

# These bound the bookkeeping that a faulty sender can cause in the receiver.
_FRAMES_MAX = 8192  # how far a piece's frame may be ahead of the next one to be handed over
_PIECES_MAX = 1024  # the pieces of one frame

Connection = tuple[socket.socket, bytes]
"""A socket, and the key that authenticates the pieces on it."""


def window_bytes(rooms: int, nbytes: int) -> int:
    """Return the size of a window for ``rooms`` chunks of ``nbytes``, and for at least two.

    Both ends of a link must compute the same size.
    """
    return max(2, rooms) * nbytes


@dataclass(slots=True, eq=False)
class _OutConnection:
    """One connection to the right neighbour, and the piece that is being written to it."""

    number: int  # its index as a path of `Striping`
    sock: socket.socket
    sender: PieceSender
    unsent: list[memoryview] = field(default_factory=list)  # the rest of the current piece
    frame: int = -1  # the number of that piece's frame; -1 before the first piece
    # Whether to poll for writability between pieces. This is off after `Striping` had nothing for
    # the connection, or else the thread would spin.
    wants_piece: bool = True

    def write(self) -> None:
        """Write as much of the current piece as the kernel takes."""
        with suppress(BlockingIOError):
            sent = self.sock.sendmsg(self.unsent)
            while self.unsent and sent >= self.unsent[0].nbytes:
                sent -= self.unsent.pop(0).nbytes
            if sent:
                self.unsent[0] = self.unsent[0][sent:]

    def waiting_bytes(self) -> int:
        """Return the bytes that are unwritten, or that the neighbour has not acknowledged."""
        queued = fcntl.ioctl(self.sock, termios.TIOCOUTQ, bytes(4))
        return sum(view.nbytes for view in self.unsent) + int(struct.unpack("=i", queued)[0])


class StripedOut:
    """The sending end: an :class:`~ftrain.comms.fleet.ring.lanes.OutLane` with a sender thread.

    ``RingRendezvous`` makes it, and the ring's thread queues frames in it.

    Args:
        connections: the authenticated connections to the right neighbour.
        peer: the right neighbour.
        rooms: the number of send buffers that a lane of one connection would have. This lane has
            twice as many, because it keeps each until its chunk is delivered and not just sent.
        nbytes: the size of a send buffer.
    """

    behind = False  # the sender thread takes care of any backlog

    def __init__(
        self, connections: Sequence[Connection], peer: Identity, rooms: int, nbytes: int
    ) -> None:
        self.peer = peer

        # Only the sender thread changes these.
        self._live = [
            _OutConnection(number, sock, PieceSender(key))
            for number, (sock, key) in enumerate(connections)
        ]
        self._connections = tuple(self._live)  # including those that have broken
        self._striping = Striping(
            len(connections), window_bytes(2 * rooms, nbytes), PIECE_HEADER_BYTES
        )
        # The frames in flight, by number, as (header, stream offset, payload, room). A control
        # frame has no payload, and a chunk in the caller's memory has no room.
        self._frames: dict[int, tuple[Head, int, memoryview | None, memoryview | None]] = {}
        self._checked_s = 0.0  # when the deliveries were last checked

        # The ring's thread and the sender thread share these, under the condition's lock.
        self._changed = threading.Condition()
        self._free_rooms = [memoryview(bytearray(nbytes)) for _ in range(2 * rooms)]
        # A heap of (urgency, sequence number, header, payload, room).
        self._queue: list[tuple[int, int, Head, memoryview | None, memoryview | None]] = []
        self._sequence = count()
        self._failure: str | None = None  # why the link has ended, if it has
        self._closing = False

        self._wake_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)  # ends the thread's poll
        # The ring polls one descriptor for a hang-up, but the link outlives any one connection. So
        # the ring polls one end of this pair, and the other end is shut when the link fails.
        self._polled_end, self._hangup_end = socket.socketpair()
        sockets = (connection.sock for connection in self._live)
        for sock in (self._polled_end, self._hangup_end, *sockets):
            not_in_children(sock)
        for connection in self._live:
            connection.sock.setblocking(False)
            connection.sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, _UNSENT_BYTES)
        self._thread = threading.Thread(target=self._run, name="ftrain-ring-out", daemon=True)
        self._thread.start()

    def fileno(self) -> int:
        """Return a descriptor that reports a hang-up once the whole link has failed."""
        return self._polled_end.fileno()

    def traffic(self) -> int:
        """Return the bytes that the neighbour has acknowledged on all connections."""
        return sum(tcp_bytes(connection.sock, received=False) for connection in self._connections)

    def sockets(self) -> Sequence[socket.socket]:
        """Return the sockets of all connections, including broken ones."""
        return [connection.sock for connection in self._connections]

    def catch_up(self) -> None:
        """Do nothing, because the sender thread sends the backlog."""

    def say(self, head: Head) -> None:
        """Queue a frame without payload: ahead of the waiting chunks, unless it is LEAVE."""
        urgency = _CONTROL_LAST if head.word is FrameKind.LEAVE else _CONTROL_FIRST
        self._enqueue(urgency, head, None, None)

    def room(self) -> memoryview:
        """Return a send buffer, blocking until one is free or the link has failed."""
        with self._changed:
            while not self._free_rooms and self._failure is None:
                self._changed.wait()
            self._raise_if_failed()
            return self._free_rooms.pop()

    def send_room(self, head: Head, room: memoryview) -> None:
        """Queue a chunk in ``room``, which is free again once the chunk has been delivered."""
        self._enqueue(_CHUNK, head, room[: head.nbytes], room)

    def send(self, head: Head, chunk: memoryview) -> None:
        """Queue a chunk that is sent straight from the caller's memory."""
        self._enqueue(_CHUNK, head, chunk, None)

    def shut(self) -> None:
        """Fail the link, so that a thread blocked in :meth:`room` raises."""
        self._fail("it was closed here")

    def close(self, in_order: bool) -> None:
        """Stop the thread and close all sockets. ``in_order`` gives it a second to finish."""
        with self._changed:
            self._closing = True
        os.eventfd_write(self._wake_fd, 1)
        if in_order:
            self._thread.join(_CLOSE_TIMEOUT_S)
        self.shut()
        self._thread.join()

        sockets = (connection.sock for connection in self._connections)
        for sock in (self._polled_end, self._hangup_end, *sockets):
            sock.close()
        os.close(self._wake_fd)

    def _enqueue(
        self, urgency: int, head: Head, chunk: memoryview | None, room: memoryview | None
    ) -> None:
        """Hand a frame to the sender thread. Raises PeerLostError if the link has failed."""
        with self._changed:
            self._raise_if_failed()
            heapq.heappush(self._queue, (urgency, next(self._sequence), head, chunk, room))
        os.eventfd_write(self._wake_fd, 1)

    def _fail(self, why: str) -> None:
        """End the link from any thread. The ring sees a hang-up on :meth:`fileno`."""
        with self._changed:
            self._failure = self._failure or why
            self._queue.clear()
            self._changed.notify_all()
        for sock in (self._hangup_end, *(connection.sock for connection in self._connections)):
            shut(sock)

    def _raise_if_failed(self) -> None:
        if self._failure is not None:
            raise lost(self.peer, self._failure)

    # ------------------------------------------------------------ the sender thread

    def _run(self) -> None:
        """Write pieces until the lane is closed or no connection is left."""
        try:
            while self._live and not self._should_stop():
                for connection in self._wait_for_writable():
                    self._write(connection)
            self._fail("it closed the connection")
        except BaseException as error:  # even after a bug, the ring must not be left waiting
            self._fail(repr(error))

    def _should_stop(self) -> bool:
        """Return whether the link has failed, or is closing and has delivered everything."""
        with self._changed:
            has_frames = self._queue or self._striping.busy
            return self._failure is not None or (self._closing and not has_frames)

    def _wait_for_writable(self) -> list[_OutConnection]:
        """Wait for an event, and return the connections that can take data, which may be none.

        This also records deliveries, and drops the connections that have ended.
        """
        poll = select.poll()
        poll.register(self._wake_fd, select.POLLIN)
        by_fd = {connection.sock.fileno(): connection for connection in self._live}
        for fd, connection in by_fd.items():
            may_write = connection.unsent or connection.wants_piece
            poll.register(fd, select.POLLRDHUP | (select.POLLOUT if may_write else 0))

        # No event signals an acknowledgement. So while pieces are in flight, wake up many times
        # within the time after which they would be late.
        timeout_ms = None
        if any(self._striping.carries(connection.number) for connection in self._live):
            interval_s = min(max(self._striping.late_s / 16, _CHECK_S_MIN), _CHECK_S_MAX)
            timeout_ms = interval_s * 1e3
        ready = dict(poll.poll(timeout_ms))

        if ready.pop(self._wake_fd, None):
            with suppress(BlockingIOError):
                os.eventfd_read(self._wake_fd)
            for connection in self._live:
                connection.wants_piece = True

        now_s = time.monotonic()
        if not ready or now_s >= self._checked_s + _CHECK_S_MIN:
            self._checked_s = now_s
            for connection in list(self._live):
                self._check_deliveries(connection, now_s)

        for fd, event in ready.items():
            if event & ~select.POLLOUT:  # a hang-up or an error
                self._drop(by_fd[fd])
        return [by_fd[fd] for fd in ready if by_fd[fd] in self._live]

    def _write(self, connection: _OutConnection) -> None:
        """Write more of a connection's current piece, or else begin its next one."""
        if not connection.unsent:
            if self._striping.hungry:
                self._schedule_next_frame()
            piece = self._striping.give(connection.number, time.monotonic())
            if piece is None:
                connection.wants_piece = False
                return
            head, start, chunk, _ = self._frames[piece.frame]
            piece_head = PieceHead(head, piece.frame, start, piece.offset, piece.size)
            connection.unsent = [memoryview(connection.sender.seal(piece_head))]
            connection.frame = piece.frame
            if chunk is not None and piece.size:
                connection.unsent.append(chunk[piece.offset : piece.offset + piece.size])

        try:
            connection.write()
        except OSError:
            self._drop(connection)

    def _schedule_next_frame(self) -> None:
        """Move the most urgent queued frame to ``Striping``, if the window has room for it."""
        with self._changed:
            if not self._queue:
                return
            _, _, head, chunk, room = self._queue[0]
            placement = self._striping.put(head.nbytes)
            if placement is None:
                return
            heapq.heappop(self._queue)

        # `head.value` is the chunk's checksum, or 0 if the caller has not computed it.
        if chunk is not None and chunk.nbytes and not head.value:
            head = head._replace(value=xxhash.xxh3_64_intdigest(chunk))
        frame, start = placement
        self._frames[frame] = head, start, chunk, room

    def _check_deliveries(self, connection: _OutConnection, now_s: float) -> None:
        """Record what a connection has delivered, and free the frames that this completes."""
        connection.wants_piece = True  # a piece may have become late, or the window has moved
        if not self._striping.carries(connection.number):
            return
        try:
            completed = self._striping.arrived(connection.number, connection.waiting_bytes(), now_s)
        except OSError:
            self._drop(connection)
            return

        for frame in completed:
            # Another connection may be in the middle of a duplicate piece of this frame. The
            # frame's memory can be overwritten from here on, so that connection needs a copy.
            for other in self._live:
                if other.unsent and other.frame == frame:
                    other.unsent = [memoryview(bytes(view)) for view in other.unsent]
            _, _, _, room = self._frames.pop(frame)
            if room is not None:
                with self._changed:
                    self._free_rooms.append(room)
                    self._changed.notify_all()

    def _drop(self, connection: _OutConnection) -> None:
        """Stop using a broken connection, and let the others resend its undelivered pieces."""
        if connection in self._live:
            self._live.remove(connection)
            self._striping.gone(connection.number)
            for other in self._live:
                other.wants_piece = True


@dataclass(slots=True, eq=False)
class _InConnection:
    """One connection from the left neighbour, and the piece that is being read from it."""

    sock: socket.socket
    receiver: PieceReceiver
    header: memoryview = field(default_factory=lambda: memoryview(bytearray(PIECE_HEADER_BYTES)))
    header_bytes_read: int = 0
    piece: PieceHead | None = None  # None until its header is complete
    target: memoryview | None = None  # where the rest of the piece goes; None to discard it
    remaining_bytes: int = 0  # how much of the piece's payload has not been read
    waits_for_room: bool = False  # the piece's place in the window is still in use

    def set_low_water(self, nbytes: int) -> None:
        """Make ``poll`` wait until ``nbytes`` have arrived, instead of waking for every packet."""
        low_water_bytes = min(nbytes, _LOW_WATER_BYTES_MAX)
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, low_water_bytes)


@dataclass(slots=True)
class _ArrivingFrame:
    """A frame that is being assembled, or is complete and waits for an earlier one."""

    head: Head
    start: int  # its stream offset; modulo the window's size, its place in the window
    missing_bytes: int
    offsets: set[int] = field(default_factory=set)  # identify the pieces that were read in full


class StripedIn(BorrowedIn):
    """The receiving end: an :class:`~ftrain.comms.fleet.ring.lanes.InLane` with a receiver thread.

    ``RingRendezvous`` makes it, and the ring's thread takes complete frames from it. The two
    threads use no lock: they share a deque, and fields that only one of them writes.

    Args:
        connections: the authenticated connections from the left neighbour.
        peer: the left neighbour.
        rooms: as for the neighbour's :class:`StripedOut`. The window holds twice as many chunks.
        nbytes: the size limit of a chunk.
    """

    def __init__(
        self, connections: Sequence[Connection], peer: Identity, rooms: int, nbytes: int
    ) -> None:
        self.peer = peer

        # The receiver thread writes these.
        self._live = [_InConnection(sock, PieceReceiver(key)) for sock, key in connections]
        self._window = memoryview(bytearray(window_bytes(2 * rooms, nbytes)))
        self._discard_buffer = memoryview(bytearray(64 * 1024))  # receives duplicate pieces
        self._arriving: dict[int, _ArrivingFrame] = {}  # by frame number
        self._next_frame = 0  # the number of the next frame to hand over
        self._window_full = False  # whether a connection waits for room in the window
        self._error: FtrainError | None = None  # why the thread has stopped

        # The ring's side writes these. LEAVE is only a placeholder until the first `next`.
        self._current = Head(FrameKind.LEAVE), 0  # the frame from `next`, and its stream offset
        self._released_end = 0  # the stream offset up to which the window may be reused
        self._closed = False

        # The frames that are handed over, in order, as (header, stream offset). The semaphore
        # counts them, and is the descriptor that the ring polls.
        self._complete_frames: deque[tuple[Head, int]] = deque()
        self._ready_fd = os.eventfd(0, os.EFD_SEMAPHORE | os.EFD_CLOEXEC)
        self._wake_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)  # ends the thread's poll

        self._sockets = tuple(connection.sock for connection in self._live)
        for connection in self._live:
            not_in_children(connection.sock)
            connection.sock.setblocking(False)
        self._thread = threading.Thread(target=self._run, name="ftrain-ring-in", daemon=True)
        self._thread.start()

    def fileno(self) -> int:
        """Return a descriptor that is readable when a frame is complete or the link has failed."""
        return self._ready_fd

    def traffic(self) -> int:
        """Return the bytes that the kernel has received on all connections."""
        return sum(tcp_bytes(sock, received=True) for sock in self._sockets)

    def next(self) -> Head:
        """Return the next frame's header, blocking until the whole frame has arrived.

        After a failure, the frames that were complete are still returned before the error is
        raised.
        """
        os.eventfd_read(self._ready_fd)
        if not self._complete_frames:
            assert self._error is not None
            raise self._error
        self._current = self._complete_frames.popleft()
        return self._current[0]

    def borrow(self) -> memoryview:
        """Return the announced chunk, as a view of the window."""
        head, start = self._current
        start %= self._window.nbytes
        return self._window[start : start + head.nbytes]

    def give_back(self) -> None:
        """Release the window up to the end of this chunk, and wake the thread if it needs room."""
        head, start = self._current
        self._released_end = start + head.nbytes
        if self._window_full:
            os.eventfd_write(self._wake_fd, 1)

    def shut(self) -> None:
        """Shut all connections down, which ends the receiver thread and makes the lane fail."""
        for sock in self._sockets:
            shut(sock)

    def close(self) -> None:
        """Stop the receiver thread, and close all descriptors. Further calls do nothing."""
        if self._closed:
            return
        self._closed = True
        self.shut()
        os.eventfd_write(self._wake_fd, 1)
        self._thread.join()

        for sock in self._sockets:
            sock.close()
        os.close(self._ready_fd)
        os.close(self._wake_fd)

    # ------------------------------------------------------------ the receiver thread

    def _run(self) -> None:
        """Read pieces until the lane is closed or fails, and leave the error for :meth:`next`."""
        error: FtrainError
        try:
            while self._live and not self._closed:
                for connection in self._wait_for_readable():
                    if not self._read(connection):
                        self._live.remove(connection)
            error = lost(self.peer, "it closed the connection")
        except (PeerLostError, RemoteProtocolError) as raised:
            error = raised
        except BaseException as raised:  # even after a bug, the ring must not be left waiting
            error = StateError(f"a transport thread failed: {raised!r}")

        self._error = error
        # Raise the semaphore far above the number of frames, so that `next` finds the error.
        os.eventfd_write(self._ready_fd, _FRAMES_MAX)

    def _wait_for_readable(self) -> list[_InConnection]:
        """Wait for an event, and return the connections to read from, which may be none."""
        poll = select.poll()
        poll.register(self._wake_fd, select.POLLIN)

        # Set the flag before looking for room. `give_back` releases room before it reads the flag,
        # so either this thread sees the room, or `give_back` sees the flag and wakes it.
        self._window_full = any(connection.waits_for_room for connection in self._live)
        unblocked = [
            connection
            for connection in self._live
            if connection.waits_for_room and self._place_piece(connection)
        ]
        if unblocked:
            return unblocked

        by_fd = {
            connection.sock.fileno(): connection
            for connection in self._live
            if not connection.waits_for_room
        }
        for fd in by_fd:
            poll.register(fd, select.POLLIN)
        # Poll can't see data that TLS has buffered, so don't block if there is any.
        ready = {fd for fd, connection in by_fd.items() if is_buffered(connection.sock)}
        ready.update(fd for fd, _ in poll.poll(0 if ready else None))
        if self._wake_fd in ready:
            ready.remove(self._wake_fd)
            with suppress(BlockingIOError):
                os.eventfd_read(self._wake_fd)
        return [by_fd[fd] for fd in ready]

    def _read(self, connection: _InConnection) -> bool:
        """Read what has arrived of one piece, and return False if the connection has ended."""
        try:
            # Read the header, and find the piece's place.
            while connection.piece is None:
                count = connection.sock.recv_into(connection.header[connection.header_bytes_read :])
                connection.header_bytes_read += count
                if not count:
                    return False
                if connection.header_bytes_read == PIECE_HEADER_BYTES:
                    connection.piece = connection.receiver.open(connection.header)
                    connection.header_bytes_read = 0
                    connection.remaining_bytes = connection.piece.nbytes
                    connection.set_low_water(connection.remaining_bytes)
                    if not self._place_piece(connection):
                        return True

            # Read the payload. A low-water mark above the remaining bytes would block the poll.
            while connection.remaining_bytes:
                buffer = self._discard_buffer if connection.target is None else connection.target
                count = connection.sock.recv_into(buffer[: connection.remaining_bytes])
                if not count:
                    return False
                connection.remaining_bytes -= count
                if connection.target is not None:
                    connection.target = connection.target[count:]
                if 0 < connection.remaining_bytes < _LOW_WATER_BYTES_MAX:
                    connection.set_low_water(connection.remaining_bytes)
            connection.set_low_water(PIECE_HEADER_BYTES)
        except BlockingIOError:
            return True
        except OSError as error:
            # EBADMSG means that TLS has found altered data. The sender counts what has reached this
            # kernel as delivered and won't send it again, so the whole link must fail.
            if error.errno == errno.EBADMSG:
                raise lost(self.peer, error.strerror) from None
            return False

        self._finish_piece(connection, connection.piece)
        return True

    def _place_piece(self, connection: _InConnection) -> bool:
        """Set ``connection.target`` to its piece's place in the window, or to None for a duplicate.

        Returns False if the ring has not released that place yet. The connection is then not read
        until a later call succeeds.
        """
        piece = connection.piece
        assert piece is not None
        frame_bytes = piece.head.nbytes
        start = piece.start
        window_size = self._window.nbytes
        connection.target = None
        connection.waits_for_room = False
        if piece.frame < self._next_frame:  # its frame has been handed over already
            return True

        arriving = self._arriving.get(piece.frame)
        if arriving is None:
            is_too_far_ahead = piece.frame >= self._next_frame + _FRAMES_MAX
            wraps = start % window_size + frame_bytes > window_size
            if is_too_far_ahead or wraps:
                raise RemoteProtocolError(
                    f"{self.peer} sends a frame for which no room is agreed on"
                )
            if frame_bytes and start + frame_bytes > self._released_end + window_size:
                connection.waits_for_room = True
                return False
            arriving = _ArrivingFrame(piece.head, start, frame_bytes)
            self._arriving[piece.frame] = arriving

        if (arriving.head, arriving.start) != (piece.head, start):
            raise RemoteProtocolError(f"{self.peer} says two things of one frame")
        if piece.offset not in arriving.offsets:
            place = start % window_size + piece.offset
            connection.target = self._window[place : place + piece.nbytes]
        return True

    def _finish_piece(self, connection: _InConnection, piece: PieceHead) -> None:
        """Count a fully read piece. If that completes its frame, hand the frame over."""
        was_stored = connection.target is not None
        connection.piece = None
        connection.target = None
        arriving = self._arriving.get(piece.frame)
        if not was_stored or arriving is None or piece.offset in arriving.offsets:
            return  # a duplicate

        arriving.offsets.add(piece.offset)
        if len(arriving.offsets) > _PIECES_MAX:
            raise RemoteProtocolError(f"{self.peer} sends a frame in too many pieces")
        arriving.missing_bytes -= piece.nbytes
        if arriving.missing_bytes:
            return

        # The frame is complete. Other connections may be in the middle of duplicates, which must
        # not write into the window any more, because this place will be reused.
        for other in self._live:
            if other.piece is not None and other.piece.frame == piece.frame:
                other.target = None
        if piece.head.nbytes:
            place = arriving.start % self._window.nbytes
            chunk = self._window[place : place + piece.head.nbytes]
            if xxhash.xxh3_64_intdigest(chunk) != piece.head.value:
                raise RemoteProtocolError(f"a chunk from {self.peer} does not match its checksum")

        # Hand over all frames that are complete and have no incomplete one before them.
        while True:
            oldest = self._arriving.get(self._next_frame)
            if oldest is None or oldest.missing_bytes:
                return
            del self._arriving[self._next_frame]
            self._next_frame += 1
            self._complete_frames.append((oldest.head, oldest.start))
            os.eventfd_write(self._ready_fd, 1)

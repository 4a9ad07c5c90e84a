"""Decides which of a link's connections carries which piece of the data, without I/O.

``comms/fleet/ring/striped_lane.py`` uses this to send a ring's frames to one neighbour. A *path* is
here one TCP connection, whether or not it has a network path to itself.

Frames are cut into *pieces*, and whichever path can take more data is given the next piece. So each
path carries as much as its rate allows, and no rates have to be measured. What remains is a piece
that is stuck on a path that has just gone bad. Three rules handle that:

* A piece is *late* if it has been in flight for over twice the median time of recent pieces. The
  next path that can take data sends it again, before anything new.
* A path on which a piece was late is *doubted*. It gets only copies of what other paths send, one
  at a time, so nothing waits for it, and its recovery is still noticed. It is trusted again once
  enough pieces have arrived in time: 2 at first, and up to 32 if it keeps relapsing. If all paths
  are doubted, the receiver must be the cause, and all are used as usual.
* A control frame, which has no payload, goes on two paths at once, so that a lost packet does not
  delay it.

C4P (C4, HPCA 2025) also moves load between paths by the time that messages take. Resending on a
good path what holds up the rest is opportunistic retransmission (Raiciu et al., "How hard can it
be?", NSDI 2012).

**The window.** The receiver assembles frames in a circular buffer of ``window_bytes``, and the
sender chooses their places. Each frame gets a *stream offset*, which only grows, and lies at that
offset modulo the window. A frame never wraps round the buffer's end. It is not begun while it
would overlap the oldest frame that has not arrived. So a resent piece never queues behind one for
which the receiver has no room.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from statistics import median

_RECENT_PIECES = 15  # the usual time in flight is the median of this many pieces
_LATE_FACTOR = 2.0  # a piece is late after this multiple of the usual time, plus the margin
_LATE_MARGIN_S = 0.03  # allows for a thread that had to wait for a core
_FIRST_LATE_S = 1.0  # the limit until the first piece has arrived
_CONTROL_FRAME_COPIES = 2
_PENALTY_MAX = 64
_PIECES_TO_HALVE_PENALTY = 16  # a trusted path's penalty halves after this many timely pieces
_FRAMES_MAX = 4096  # limits the frames in flight, since the window does not limit empty ones


@dataclass(slots=True, eq=False)
class Piece:
    """A range of a frame's payload, sent as a unit. A control frame is one empty piece."""

    frame: int  # the frame's number, from `Striping.put`
    offset: int  # in the frame's payload
    size: int
    paths: list[int] = field(default_factory=list)  # the paths that have been given this piece
    sent_s: float = 0.0  # when it was last given out, not counting a doubted path's trial copy
    arrived: bool = False  # whether any path has delivered it


@dataclass(slots=True)
class _Frame:
    """The progress of a frame that has not arrived in full."""

    previous_end: int  # the stream offset at which the frame before this one ends
    size: int
    cut_bytes: int = 0  # how much of the frame has been cut into pieces
    missing_pieces: int = 0  # how many of those pieces have not arrived

    def whole(self) -> bool:
        """Return whether the whole frame has arrived."""
        return self.cut_bytes == self.size and not self.missing_pieces


@dataclass(slots=True)
class _Path:
    """What one path has in flight, and how far it is trusted."""

    given_bytes: int = 0  # the total that it has been given, including headers
    # The pieces that it has not delivered, oldest first. Each is listed as (`given_bytes` up to the
    # piece's end, the time at which it was given, the piece).
    in_flight: deque[tuple[int, float, Piece]] = field(default_factory=deque)
    pieces_owed: int = 0  # how many more must arrive in time until it is trusted again
    penalty: int = 1  # quadruples whenever it loses trust, and it then owes half this many pieces
    timely_pieces: int = 0  # those that it has delivered while trusted, since the penalty changed

    @property
    def doubted(self) -> bool:
        return self.pieces_owed > 0

    def doubt(self) -> None:
        """Distrust the path until enough pieces arrive in time, or restart that count."""
        if not self.pieces_owed:
            self.penalty = min(4 * self.penalty, _PENALTY_MAX)
        self.pieces_owed = self.penalty // 2
        self.timely_pieces = 0

    def record_timely_piece(self) -> None:
        """Count a piece that arrived in time: towards regaining trust, or else a lower penalty."""
        if self.pieces_owed:
            self.pieces_owed -= 1
        else:
            self.timely_pieces += 1
            if self.timely_pieces >= _PIECES_TO_HALVE_PENALTY:
                self.penalty = max(1, self.penalty // 2)
                self.timely_pieces = 0


class Striping:
    """Schedules the frames of one link over its paths.

    A ``StripedOut`` owns one, and its sender thread drives it:

    1. When a path can take data, it calls :meth:`put` with the next frame if ``hungry`` is true,
       and then sends the piece that :meth:`give` returns.
    2. It regularly reports each path's unacknowledged bytes to :meth:`arrived`.
    3. It reports a broken path to :meth:`gone`.

    The methods' argument ``number`` is a path's index, from 0.

    Args:
        paths: the number of paths.
        window_bytes: the size of the receiver's buffer, which is at least twice the longest frame.
        header_bytes: the bytes that each piece adds on the wire.
        piece_bytes_min: frames are cut into two pieces for each path, but not into smaller ones.
    """

    def __init__(
        self, paths: int, window_bytes: int, header_bytes: int, piece_bytes_min: int = 32 * 1024
    ) -> None:
        self._paths = [_Path() for _ in range(paths)]
        self._window_bytes = window_bytes
        self._header_bytes = header_bytes
        self._piece_bytes_min = piece_bytes_min
        self._frames: dict[int, _Frame] = {}  # the frames that have not arrived, oldest first
        # The pieces that have not arrived, as a set that is ordered by `sent_s`.
        self._pieces: dict[Piece, None] = {}
        self._next_frame = 0  # the number that the next frame gets
        self._stream_end = 0  # the stream offset at which the newest frame ends
        self.hungry = True  # whether all frames are cut into pieces; only then may `put` be called
        self._recent_times_s: deque[float] = deque(maxlen=_RECENT_PIECES)
        self.late_s = _FIRST_LATE_S  # the time in flight after which a piece is late

    @property
    def busy(self) -> bool:
        """Whether any frame has yet to arrive."""
        return bool(self._frames)

    def carries(self, number: int) -> bool:
        """Return whether path ``number`` has a piece in flight."""
        return bool(self._paths[number].in_flight)

    @property
    def doubted(self) -> tuple[bool, ...]:
        """For each path, whether it is distrusted and so carries only copies."""
        return tuple(path.doubted for path in self._paths)

    def put(self, size: int) -> tuple[int, int] | None:
        """Add a frame with ``size`` bytes of payload, and return its number and stream offset.

        Returns None if the window is full. The caller then tries again after more has arrived.
        """
        start = self._stream_end
        window = self._window_bytes
        if start % window + size > window:  # skip to the buffer's start instead of wrapping
            start += window - start % window

        oldest = next(iter(self._frames.values()), None)
        if oldest is not None and start + size > oldest.previous_end + window:
            return None
        if len(self._frames) >= _FRAMES_MAX:
            return None

        frame_number = self._next_frame
        self._next_frame += 1
        self._frames[frame_number] = _Frame(self._stream_end, size)
        self._stream_end = start + size
        self.hungry = False
        return frame_number, start

    def give(self, number: int, now_s: float) -> Piece | None:
        """Return the piece that path ``number`` must send next, or None if it has nothing to send.

        A late piece comes first, then the second copy of a control frame, and then new data. The
        piece counts as in flight from ``now_s`` on.
        """
        path = self._paths[number]
        self._doubt_slower_paths(number, now_s)

        piece = self._late_piece(number, now_s) or self._control_frame_copy(number)
        if piece is None and path.doubted and not self._all_doubted():
            # A trial copy leaves `sent_s` alone, so it does not delay resending the original.
            piece = self._trial_copy(number)
            if piece is None:
                return None
        else:
            piece = piece or self._cut_piece()
            if piece is None:
                return None
            self._pieces.pop(piece, None)  # a resent piece moves to the end
            self._pieces[piece] = None
            piece.sent_s = now_s

        path.given_bytes += piece.size + self._header_bytes
        path.in_flight.append((path.given_bytes, now_s, piece))
        piece.paths.append(number)
        return piece

    def arrived(self, number: int, waiting_bytes: int, now_s: float) -> list[int]:
        """Record that path ``number`` has delivered everything but its last ``waiting_bytes``.

        Returns the numbers of the frames that this completes, whose memory the caller may reuse.
        """
        path = self._paths[number]
        delivered_bytes = path.given_bytes - waiting_bytes
        completed: list[int] = []
        while path.in_flight and path.in_flight[0][0] <= delivered_bytes:
            _, given_s, piece = path.in_flight.popleft()
            took_s = now_s - given_s
            if took_s <= self.late_s:
                path.record_timely_piece()
            if piece.arrived:  # another path was faster
                continue

            # The usual time is taken from pieces that were sent once, and from control frames.
            if len(piece.paths) == 1 or not piece.size:
                self._recent_times_s.append(took_s)
                self.late_s = _LATE_FACTOR * median(self._recent_times_s) + _LATE_MARGIN_S

            piece.arrived = True
            del self._pieces[piece]
            frame = self._frames[piece.frame]
            frame.missing_pieces -= 1
            if frame.whole():
                del self._frames[piece.frame]
                completed.append(piece.frame)
        return completed

    def gone(self, number: int) -> None:
        """Record that path ``number`` has broken, which makes its undelivered pieces late."""
        path = self._paths[number]
        path.doubt()
        for _, _, piece in path.in_flight:
            if not piece.arrived:
                piece.sent_s = float("-inf")
                self._pieces = {piece: None, **self._pieces}  # moves it to the front
        path.in_flight.clear()

    def _all_doubted(self) -> bool:
        return all(path.doubted for path in self._paths)

    def _late_before_s(self, number: int, now_s: float) -> float:
        """Return the time before which a piece must have been sent to be late for path ``number``.

        The piece must be older than ``late_s``, and also older than this path's own oldest piece
        by half of that. So if all paths are equally slow, as in TCP's slow start, none is blamed.
        """
        in_flight = self._paths[number].in_flight
        oldest_s = in_flight[0][1] if in_flight else now_s
        return min(now_s, oldest_s + self.late_s / 2) - self.late_s

    def _doubt_slower_paths(self, number: int, now_s: float) -> None:
        """Doubt each path whose oldest piece is late, even if a copy of it has arrived."""
        late_before_s = self._late_before_s(number, now_s)
        for path in self._paths:
            if path.in_flight and path.in_flight[0][1] < late_before_s:
                path.doubt()

    def _late_piece(self, number: int, now_s: float) -> Piece | None:
        """Return the oldest late piece that path ``number`` has not had, unless it is doubted."""
        late_before_s = self._late_before_s(number, now_s)
        for piece in self._pieces:
            if piece.sent_s >= late_before_s:
                return None
            if number not in piece.paths:
                leave_to_others = self._paths[number].doubted and not self._all_doubted()
                return None if leave_to_others else piece
        return None

    def _control_frame_copy(self, number: int) -> Piece | None:
        """Return the newest piece if it is a control frame that only one other path has had."""
        piece = next(reversed(self._pieces), None)
        if piece is None or piece.size or number in piece.paths:
            return None
        return piece if len(piece.paths) < _CONTROL_FRAME_COPIES else None

    def _trial_copy(self, number: int) -> Piece | None:
        """Return another path's newest piece, with which an idle doubted path can prove itself."""
        if self._paths[number].in_flight:
            return None
        piece = next(reversed(self._pieces), None)
        return None if piece is None or number in piece.paths else piece

    def _cut_piece(self) -> Piece | None:
        """Cut the next piece off the newest frame, or return None if nothing is left of that."""
        if self.hungry:
            return None
        frame_number = self._next_frame - 1
        frame = self._frames[frame_number]
        even_share = -(-frame.size // (2 * len(self._paths)))  # rounded up
        piece_bytes = max(self._piece_bytes_min, even_share)
        piece = Piece(frame_number, frame.cut_bytes, min(piece_bytes, frame.size - frame.cut_bytes))

        frame.cut_bytes += piece.size
        frame.missing_pieces += 1
        self.hungry = frame.cut_bytes == frame.size
        return piece

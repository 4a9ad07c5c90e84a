"""Which connection carries which piece of what is sent to one peer.

Frames are cut into pieces, and a connection that can take more is given the next piece.  So each
carries what its rate allows, from one piece to the next, and nobody has to measure or weigh it.
What that leaves is the piece that is stuck where a connection has just become bad:

* A piece that is under way for much longer than pieces are (twice the median of the last ones) is
  *late*.  The next connection that can take something sends it again, before anything new.
* A connection on which a piece was late is *doubted*: it is given only what others send as well,
  one piece at a time, until some have arrived in time: one at first, twice as many each time it
  disappoints.  So nobody waits for it, and it is known when it is good again.  It can be bad only
  beside others: if all are doubted, none is; then it is the peer that stands still.
* A control frame (no payload) uses two connections at once: a lost packet does not delay it.

C4P (C4, HPCA 2025) moves load between paths by the time that messages take; sending again by a good
path what blocks the rest is opportunistic retransmission (Raiciu et al., "How hard can it be?",
NSDI 2012).

Frames have places in a ring of ``window_bytes``, one behind the other, none across its end.  None
is begun before its place is free, which the oldest one that has not arrived decides.  Whoever
receives has as much room, so a piece that is sent again never waits behind one that can't be taken.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from statistics import median

_RECENT = 15  # arrivals that tell how long pieces are under way
_LATE = 2.0  # times as long as usual
_LATE_MORE_S = 0.03  # for who had to wait for a core
_FIRST_LATE_S = 1.0  # while nothing has arrived yet
_WORD_COPIES = 2
_PRICE_MAX = 64
_FORGIVEN = 16  # pieces in time that halve what the next doubt costs
_FRAMES_MAX = 4096  # under way, however short


@dataclass(slots=True, eq=False)
class Piece:
    """Part of a frame."""

    frame: int
    offset: int
    size: int
    paths: list[int] = field(default_factory=list)  # that were given it
    sent_s: float = 0.0  # the last time
    arrived: bool = False


@dataclass(slots=True)
class _Frame:
    floor: int  # end of the one before
    size: int
    cut: int = 0  # bytes that have become pieces
    missing: int = 0  # pieces that have not arrived

    def whole(self) -> bool:
        """Whether all of it has arrived."""
        return self.cut == self.size and not self.missing


@dataclass(slots=True)
class _Path:
    given: int = 0  # bytes so far
    under_way: deque[tuple[int, float, Piece]] = field(default_factory=deque)  # its end, since when
    owes: int = 0  # pieces that have to arrive in time before it is not doubted any more
    price: int = 1  # what the next doubt costs
    good: int = 0  # pieces that arrived in time since it changed

    @property
    def doubted(self) -> bool:
        return self.owes > 0

    def doubt(self) -> None:
        """Distrust the path until enough pieces have arrived in time."""
        if not self.owes:
            self.price = min(4 * self.price, _PRICE_MAX)
        self.owes, self.good = self.price // 2, 0

    def earn(self) -> None:
        """A piece has arrived in time."""
        if self.owes:
            self.owes -= 1
        else:
            self.good += 1
            if self.good >= _FORGIVEN:
                self.price, self.good = max(1, self.price // 2), 0


class Striping:
    """Stripes what is sent to one peer over several connections (``paths``, numbered from 0).

    Args:
        window_bytes: the limit of frame bytes in flight; at least twice the longest frame.
        header_bytes: the overhead of each piece.
        piece_bytes_min: frames are cut into two pieces for each path, but not into smaller ones.
    """

    def __init__(
        self, paths: int, window_bytes: int, header_bytes: int, piece_bytes_min: int = 32 * 1024
    ) -> None:
        self._paths = [_Path() for _ in range(paths)]
        self._window_bytes = window_bytes
        self._header_bytes = header_bytes
        self._piece_bytes_min = piece_bytes_min
        self._frames: dict[int, _Frame] = {}  # that have not arrived, in order
        self._pieces: dict[Piece, None] = {}  # that have not arrived, in the order of their sending
        self._next = 0  # number of the next frame
        self._end = 0  # of the newest frame's bytes, among those of all
        self.hungry = True  # nothing is left of the newest frame: only now another one is put in
        self._took_s: deque[float] = deque(maxlen=_RECENT)
        self.late_s = _FIRST_LATE_S  # after which a piece is late

    @property
    def busy(self) -> bool:
        """Whether a frame has yet to arrive."""
        return bool(self._frames)

    def carries(self, number: int) -> bool:
        """Whether something that a path was given has yet to arrive."""
        return bool(self._paths[number].under_way)

    @property
    def doubted(self) -> tuple[bool, ...]:
        """For each path, whether it is distrusted and so carries only copies."""
        return tuple(path.doubted for path in self._paths)

    def put(self, size: int) -> tuple[int, int] | None:
        """Queue a frame; returns its number and stream offset, or None if the window is full."""
        start, window = self._end, self._window_bytes
        if start % window + size > window:
            start += window - start % window
        oldest = next(iter(self._frames.values()), None)
        if oldest is not None and start + size > oldest.floor + window:
            return None
        if len(self._frames) >= _FRAMES_MAX:
            return None
        number, self._next = self._next, self._next + 1
        self._frames[number] = _Frame(self._end, size)
        self._end, self.hungry = start + size, False
        return number, start

    def give(self, number: int, now_s: float) -> Piece | None:
        """What a path that can take something sends next; it counts as given."""
        path = self._paths[number]
        self._doubt_slower(number, now_s)
        piece = self._late(number, now_s) or self._control_frame(number)
        if piece is None and path.doubted and not self._all_doubted():
            if (piece := self._copy(number)) is None:
                return None
        else:
            piece = piece or self._cut()
            if piece is None:
                return None
            self._pieces.pop(piece, None)  # what comes last was sent last
            self._pieces[piece] = None
            piece.sent_s = now_s
        path.given += piece.size + self._header_bytes
        path.under_way.append((path.given, now_s, piece))
        piece.paths.append(number)
        return piece

    def arrived(self, number: int, waiting_bytes: int, now_s: float) -> list[int]:
        """Record that a path delivered all but ``waiting_bytes``; returns the completed frames."""
        path = self._paths[number]
        whole: list[int] = []
        while path.under_way and path.under_way[0][0] <= path.given - waiting_bytes:
            _, since_s, piece = path.under_way.popleft()
            took_s = now_s - since_s
            if took_s <= self.late_s:
                path.earn()
            if piece.arrived:
                continue
            if len(piece.paths) == 1 or not piece.size:
                self._took_s.append(took_s)
                self.late_s = _LATE * median(self._took_s) + _LATE_MORE_S
            piece.arrived = True
            del self._pieces[piece]
            frame = self._frames[piece.frame]
            frame.missing -= 1
            if frame.whole():
                del self._frames[piece.frame]
                whole.append(piece.frame)
        return whole

    def gone(self, number: int) -> None:
        """A path has ended: what it did not deliver is late at once."""
        path = self._paths[number]
        path.doubt()
        for _, _, piece in path.under_way:
            if not piece.arrived:
                piece.sent_s = float("-inf")
                self._pieces = {piece: None, **self._pieces}
        path.under_way.clear()

    def _all_doubted(self) -> bool:
        return all(path.doubted for path in self._paths)

    def _latest_s(self, number: int, now_s: float) -> float:
        """The send time before which a piece is late, relative to this path's progress: if all
        paths are equally slow, as in TCP slow start, none is to blame."""
        under_way = self._paths[number].under_way
        since_s = under_way[0][1] if under_way else now_s
        return min(now_s, since_s + self.late_s / 2) - self.late_s

    def _doubt_slower(self, number: int, now_s: float) -> None:
        """Doubt the paths with an overdue piece, even one that this path has delivered since."""
        latest_s = self._latest_s(number, now_s)
        for path in self._paths:
            if path.under_way and path.under_way[0][1] < latest_s:
                path.doubt()

    def _late(self, number: int, now_s: float) -> Piece | None:
        """The piece that is under way for longest, if that is too long for this path to wait."""
        latest_s = self._latest_s(number, now_s)
        for piece in self._pieces:
            if piece.sent_s >= latest_s:
                return None
            if number not in piece.paths:
                useless = self._paths[number].doubted and not self._all_doubted()
                return None if useless else piece
        return None

    def _control_frame(self, number: int) -> Piece | None:
        """The newest control frame, if it went by one other path only."""
        piece = next(reversed(self._pieces), None)
        if piece is None or piece.size or number in piece.paths:
            return None
        return piece if len(piece.paths) < _WORD_COPIES else None

    def _copy(self, number: int) -> Piece | None:
        """The newest piece of another path, for an idle doubted path to duplicate."""
        if self._paths[number].under_way:
            return None
        piece = next(reversed(self._pieces), None)
        return None if piece is None or number in piece.paths else piece

    def _cut(self) -> Piece | None:
        """A new piece, of the newest frame."""
        if self.hungry:
            return None
        frame = self._frames[self._next - 1]
        part = max(self._piece_bytes_min, -(-frame.size // (2 * len(self._paths))))
        piece = Piece(self._next - 1, frame.cut, min(part, frame.size - frame.cut))
        frame.cut += piece.size
        frame.missing += 1
        self.hungry = frame.cut == frame.size
        return piece

"""A large file as several objects: ``rank3.seg``, ``rank3.seg.part1``, ``rank3.seg.part2``, ...

The file is their concatenation, and the manifest describes the file.  Readers take the sizes of
the pieces from the store, so a file that was uploaded as one object, of any size, is one piece.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import count

from ftrain.checkpoint.remote.place import Place, Write

OBJECT_NAMES = re.compile(r"rank\d{1,10}\.seg(\.part\d{1,6}|\.\d+\.new)?")


def piece_names(name: str) -> Iterator[str]:
    """The names that the pieces of a file would have, without end."""
    yield name
    yield from (f"{name}.part{number}" for number in count(1))


def stored_bytes(name: str, expected: int, size_of: Callable[[str], int | None]) -> int | None:
    """The size of a file that should have ``expected`` bytes; None if it is missing."""
    total = None
    for piece in piece_names(name):
        if (total or 0) >= expected or (nbytes := size_of(piece)) is None:
            break
        total = (total or 0) + nbytes
    return total


def remove_later_pieces(place: Place, name: str) -> None:
    """Remove what another upload left behind the first piece, so that the two never mix."""
    found = []
    for piece in piece_names(name):
        if piece != name:
            if place.size(piece) is None:
                break
            found.append(piece)
    for piece in reversed(found):
        place.remove(piece)


class PieceWriter:
    """Writes a file in several attempts.  Each must give the same bytes, from the beginning; only
    those behind the last complete piece are sent again.

    ``send`` writes data with the given function, and may count or pace it.
    """

    def __init__(self, place: Place, name: str, send: Callable[[Write, memoryview], None]) -> None:
        self._place, self._send = place, send
        self._names = piece_names(name)
        self._name = next(self._names)
        self._complete = 0  # bytes in complete pieces
        self._at = 0
        self._open = ExitStack()
        self._sink: Write | None = None

    def complete_bytes(self) -> int:
        """How much of the file no later attempt will send again."""
        return self._complete

    def attempt(self) -> ExitStack:
        """The context of an attempt; leaving it without an error completes the last piece."""
        self._at, self._sink, self._open = 0, None, ExitStack()
        return self._open

    def write(self, data: memoryview | bytes) -> None:
        """Take the next bytes of the file."""
        view, limit = memoryview(data), self._place.object_bytes_max
        skipped = min(len(view), max(0, self._complete - self._at))
        view, self._at = view[skipped:], self._at + skipped
        if skipped:
            self._send(len, view[:0])  # a sign of life
        while view:
            if self._at - self._complete == limit:
                self._open.close()
                self._sink, self._name, self._complete = None, next(self._names), self._at
            if self._sink is None:
                self._sink = self._open.enter_context(self._place.writing(self._name))
            part = view if limit is None else view[: self._complete + limit - self._at]
            self._send(self._sink, part)
            view, self._at = view[len(part) :], self._at + len(part)

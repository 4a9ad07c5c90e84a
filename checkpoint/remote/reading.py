"""An object as a random-access file, as segment files are read."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from ftrain.checkpoint.file_io.files import Seen, unseen
from ftrain.checkpoint.remote.backends.interface import OpenObject
from ftrain.checkpoint.remote.pieces import piece_names
from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.scatter import copy_bytes
from ftrain.comms.errors import CorruptionError

_RANGE_BYTES = 4 * 1024 * 1024  # of one request, which the client holds in its own memory


@dataclass(frozen=True, slots=True)
class _Piece:
    start: int
    stop: int
    file: OpenObject


@dataclass(frozen=True, slots=True)
class _Range:
    """One request, and the buffers that it fills."""

    file: OpenObject
    offset: int
    targets: list[memoryview]


class RemoteFile:
    """A :class:`~ftrain.checkpoint.file_io.files.ReadableFile` over ranged reads; thread-safe.

    Raises CorruptionError when there is no such object, ObjectStoreError for all that is the
    store's fault, both here and when it is read.
    """

    def __init__(self, place: Place, name: str, expected: int | None = None) -> None:
        """``expected``: the file's size, if known, which saves looking for a further piece."""
        self.where = place.where(name)
        self._place = place
        self._pieces: list[_Piece] = []
        self.nbytes = 0
        for part in piece_names(name):
            piece = place.again(f"reading {place.where(part)}", partial(self._open_next, part))
            if piece is None:
                break
            self._pieces.append(piece)
            self.nbytes = piece.stop
            if expected is not None and self.nbytes >= expected:
                break
        if not self._pieces:
            raise CorruptionError(f"{self.where} is missing: take another copy")

    def read_into(self, offset: int, parts: Sequence[memoryview], seen: Seen = unseen) -> None:
        """Fill ``parts`` with parallel requests.  Small parts share a request."""
        stop = offset + sum(map(len, parts))
        if stop > self.nbytes:
            raise CorruptionError(f"{self.where} ends too early: it is cut off")
        ranges = list(self._ranges(offset, stop, iter(parts)))
        if len(ranges) == 1:
            self._fetch(ranges[0])
        else:
            self._place.side_by_side(self._fetch, ranges)
        for part in parts:
            seen(part)

    def close(self) -> None:
        """Close it."""
        for piece in self._pieces:
            piece.file.close()

    def _open_next(self, name: str) -> _Piece | None:
        try:
            file = self._place.open_reading(name)
        except FileNotFoundError:
            return None
        return _Piece(self.nbytes, self.nbytes + file.size(), file)

    def _ranges(self, start: int, stop: int, parts: Iterator[memoryview]) -> Iterator[_Range]:
        rest = memoryview(b"")
        for piece in self._pieces:
            end = min(stop, piece.stop)
            for at in range(max(start, piece.start), end, _RANGE_BYTES):
                missing = min(_RANGE_BYTES, end - at)
                targets = []
                while missing:
                    rest = rest or next(parts)
                    target = rest[:missing]
                    targets.append(target)
                    rest = rest[len(target) :]
                    missing -= len(target)
                yield _Range(piece.file, at - piece.start, targets)

    def _fetch(self, wanted: _Range) -> None:
        with self._place.read_slots:
            content = self._place.again(f"reading {self.where}", partial(self._request, wanted))
            for target in wanted.targets:
                copy_bytes(target, content[: len(target)])
                content = content[len(target) :]

    def _request(self, wanted: _Range) -> memoryview:
        nbytes = sum(map(len, wanted.targets))
        try:
            content = memoryview(wanted.file.read_at(nbytes, wanted.offset))
        except FileNotFoundError:
            raise CorruptionError(f"{self.where} is missing: take another copy") from None
        if len(content) != nbytes:
            raise CorruptionError(f"{self.where} ends too early: it is cut off")
        return content

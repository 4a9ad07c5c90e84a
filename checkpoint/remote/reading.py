"""An object as a file to read anywhere in, as segment files are read."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from ftrain.checkpoint.remote.pieces import piece_names
from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.remote.trouble import is_bare_refusal
from ftrain.checkpoint.storage.files import Seen, unseen
from ftrain.comms.errors import CorruptionError

_RANGE_BYTES = 4 * 1024 * 1024  # of one request: each is a copy in pyarrow's memory


@dataclass(slots=True)
class _Piece:
    name: str
    start: int
    stop: int
    opened: tuple[int, Any]  # the number of a client, and its pyarrow file


class RemoteFile:
    """A :class:`~ftrain.checkpoint.storage.files.ReadableFile` over ranged reads; thread-safe.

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
        """See :class:`~ftrain.checkpoint.storage.files.ReadableFile`."""
        if offset + sum(map(len, parts)) > self.nbytes:
            raise CorruptionError(f"{self.where} ends too early: it is cut off")
        for whole in parts:
            for start in range(0, len(whole), _RANGE_BYTES):
                part = whole[start : start + _RANGE_BYTES]
                self._place.again(f"reading {self.where}", partial(self._read, offset, part))
                seen(part)
                offset += len(part)

    def close(self) -> None:
        """Close it."""
        for piece in self._pieces:
            piece.opened[1].close()

    def _open_next(self, name: str) -> _Piece | None:
        try:
            client, file = self._place.client_number, self._place.open_reading(name)
        except FileNotFoundError:
            return None
        return _Piece(name, self.nbytes, self.nbytes + int(file.size()), (client, file))

    def _read_piece(self, piece: _Piece, nbytes: int, offset: int) -> Any:
        (client, file), newest = piece.opened, self._place.client_number
        if client == newest:
            try:
                return file.read_at(nbytes, offset)
            except OSError as error:
                if not is_bare_refusal(error):  # else opening it again finds the reason
                    raise
        file = self._place.open_reading(piece.name)
        piece.opened = newest, file  # the old file closes when no thread reads it any more
        return file.read_at(nbytes, offset)

    def _read(self, offset: int, buffer: memoryview) -> None:
        for piece in self._pieces:
            first, stop = max(offset, piece.start), min(offset + len(buffer), piece.stop)
            if first >= stop:
                continue
            try:
                content = self._read_piece(piece, stop - first, first - piece.start)
            except FileNotFoundError:
                raise CorruptionError(f"{self.where} is missing: take another copy") from None
            if len(content) != stop - first:
                raise CorruptionError(f"{self.where} ends too early: it is cut off")
            buffer[first - offset : stop - offset] = content

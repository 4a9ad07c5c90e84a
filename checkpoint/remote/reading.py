"""An object as a file to read anywhere in, as segment files are read."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from ftrain.checkpoint.remote.pieces import piece_names
from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.storage.files import Seen, unseen
from ftrain.comms.errors import CorruptionError

_RANGE_BYTES = 4 * 1024 * 1024  # of one request: each is a copy in pyarrow's memory


class RemoteFile:
    """A :class:`~ftrain.checkpoint.storage.files.ReadableFile` over ranged reads; thread-safe.

    Raises CorruptionError when there is no such object, ObjectStoreError for all that is the
    store's fault, both here and when it is read.
    """

    def __init__(self, place: Place, name: str, expected: int | None = None) -> None:
        """``expected``: the file's size, if known, which saves looking for a further piece."""
        self.where = place.where(name)
        self._place = place
        self._pieces: list[tuple[int, Any]] = []  # where each begins, and its pyarrow file
        self.nbytes = 0
        for piece in piece_names(name):
            file = place.again(f"reading {place.where(piece)}", partial(self._open, piece))
            if file is None:
                break
            self._pieces.append((self.nbytes, file))
            self.nbytes += int(file.size())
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
        for _, file in self._pieces:
            file.close()

    def _open(self, name: str) -> Any:
        try:
            return self._place.open_reading(name)
        except FileNotFoundError:
            return None

    def _read(self, offset: int, buffer: memoryview) -> None:
        for start, file in self._pieces:
            first, stop = max(offset, start), min(offset + len(buffer), start + int(file.size()))
            if first >= stop:
                continue
            try:
                content = file.read_at(stop - first, first - start)
            except FileNotFoundError:
                raise CorruptionError(f"{self.where} is missing: take another copy") from None
            if len(content) != stop - first:
                raise CorruptionError(f"{self.where} ends too early: it is cut off")
            buffer[first - offset : stop - offset] = content

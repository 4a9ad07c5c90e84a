"""Presents a node's snapshots of one step as a single byte sequence that is cut into chunks.

The ranks' snapshots, each a whole number of pages, follow each other in rank order. Chunk *i* is
the *i*-th ``chunk_bytes`` of that sequence, so it may span several ranks. All chunks of a parity
group have the same size. Whatever a chunk lacks after the last snapshot counts as zeros, and takes
no memory.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Mapping
from itertools import accumulate

from ftrain.comms.errors import StateError


class Bundle:
    """A view of one node's snapshots, to be read or written by chunk and offset.

    Args:
        images: the memory of each rank's snapshot, by rank.
        chunk_bytes: the parity group's chunk size (see ``placement.chunk_bytes``).
    """

    def __init__(self, images: Mapping[int, memoryview], chunk_bytes: int) -> None:
        self._views = [images[rank] for rank in sorted(images)]
        # The offset in the sequence at which each view ends.
        self._ends = list(accumulate(view.nbytes for view in self._views))
        self._chunk_bytes = chunk_bytes

    @property
    def nbytes(self) -> int:
        """The total size of the snapshots."""
        return self._ends[-1] if self._ends else 0

    def present(self, chunk: int) -> int:
        """Return how many bytes of a chunk the snapshots fill. The rest counts as zeros."""
        return min(max(self.nbytes - chunk * self._chunk_bytes, 0), self._chunk_bytes)

    def pieces(self, chunk: int, start: int, stop: int) -> Iterator[memoryview]:
        """Yield views of a chunk's bytes ``[start, stop)``, one for each snapshot that they touch.

        Raises StateError if the range extends past :meth:`present`.
        """
        if not 0 <= start <= stop <= self.present(chunk):
            raise StateError(
                f"chunk {chunk} has {self.present(chunk)} bytes, not those from {start} to {stop}"
            )

        offset = chunk * self._chunk_bytes + start
        end = chunk * self._chunk_bytes + stop
        index = bisect_right(self._ends, offset)
        while offset < end:
            view_start = self._ends[index] - self._views[index].nbytes
            piece = self._views[index][offset - view_start : end - view_start]
            yield piece
            offset += piece.nbytes
            index += 1

"""Proves that a lazy copy from a GPU holds the bytes that the tensors had at the step boundary.

1. At the boundary, the GPU sums every byte.  It does so in the training stream, and so before
   anything that the script enqueues (:meth:`BoundaryChecksums.launch`).
2. The capture thread stores the result in the snapshot's chunk table
   (:meth:`PendingChecksums.store`).  So a rank that completes a dead rank's snapshot can check its
   own bytes too.
3. When a chunk has arrived, the host sums the copy in the same way, and compares
   (:meth:`BoundaryChecksums.verify`).

A *piece* is the range of one tensor's bytes that lies in one chunk.  Its checksum is the column
sums and the row sums of its bytes as a matrix of 64-bit words, followed by the bytes that don't
fill a row.  Integer sums are exact in any order.

The two kinds of sums take a kernel each.  One sum can't do, since it is blind to a swap of any two
words that it adds up, and torch has no weighted sum of integers for CUDA without a temporary of the
input's size.  A tensor's whole chunks share their kernels.

A change is missed only if it cancels in every row and in every column, modulo 2**64.  That takes at
least four changed words, at the corners of a rectangle.  So the checksum notices:

- every change of up to three words, or within 4,000 adjacent bytes;
- a swap of two ranges at any distance, unless it leaves all those sums as they were.  Words that
  differ by chance don't.  Regular data can, as when two one-hot rows are swapped whose distance is
  a multiple of 4,072 bytes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import batched, compress, pairwise

import numpy as np
import torch

from ftrain.checkpoint.device import copy_to_host
from ftrain.checkpoint.formats.digest import digest_of
from ftrain.checkpoint.formats.image import ImageWriter
from ftrain.checkpoint.formats.image_plan import Piece
from ftrain.checkpoint.weak_tensor import WeakTensor
from ftrain.comms.errors import FtrainError

# The row length is a prime, so that the rows of a tensor don't line up with the matrix's rows.
_ROW_WORDS = 509
_ROW_BYTES = 8 * _ROW_WORDS
# A piece with fewer rows serves as its own checksum, which saves the kernels.
_ROWS_MIN = 4
_SHORT_BYTES_MAX = 16 * 1024  # more than _ROWS_MIN rows, so that anything longer shrinks
# So many pieces' checksums are on the GPU at a time: 10 MB for chunks of 16 MB, twice while joined.
_JOINED_MAX = 256


class TensorWrittenError(FtrainError):
    """A chunk's copy differs from what its tensors held at the boundary."""

    def __init__(self, chunk: int) -> None:
        super().__init__(f"the tensors of chunk {chunk} have changed since the step boundary")
        self.chunk = chunk


class SummedPiece:
    """Computes the checksum of a range of a tensor's bytes, on its device or from a host copy.

    It refers to the tensor weakly, and so keeps no GPU memory allocated.
    """

    def __init__(self, tensor: torch.Tensor | WeakTensor, start: int, nbytes: int) -> None:
        self.tensor = tensor if isinstance(tensor, WeakTensor) else WeakTensor(tensor)
        self._range = start, nbytes

        # The piece is a head, a matrix and a tail.  The head ends where the address is a multiple
        # of 8, because only there can bytes be viewed as 64-bit words.
        offset = self.tensor.offset if self.tensor.is_contiguous else 0
        head_bytes = -(offset + start) % 8
        rows = (nbytes - head_bytes) // _ROW_BYTES
        # The matrix's byte range within the piece, which is (0, 0) if there is no matrix.
        has_matrix = rows >= _ROWS_MIN
        self._matrix_start = head_bytes if has_matrix else 0
        self._matrix_stop = head_bytes + rows * _ROW_BYTES if has_matrix else 0

        # The size of the checksum: a word for each column and each row, the head and the tail.
        self.nbytes = nbytes - (self._matrix_stop - self._matrix_start)
        self.nbytes += 8 * (_ROW_WORDS + rows) if has_matrix else 0

    def follows(self, other: SummedPiece) -> bool:
        """Whether it comes right after ``other`` in one tensor, and is divided in the same way."""
        start, nbytes = other._range
        is_next = self.tensor is other.tensor and self._range == (start + nbytes, nbytes)
        return is_next and nbytes % 8 == 0

    def launch(self, count: int = 1) -> list[torch.Tensor]:
        """Enqueue the sums in the current stream, and return the checksum's parts.

        With a ``count``, they are those of so many pieces, each of which :meth:`follows` the last.
        Some parts are views of the live tensor, so the caller must copy them next in that stream.
        """
        start, nbytes = self._range
        data = self.tensor.read(start, count * nbytes)
        parts = [data]
        if self._matrix_stop:
            batch = (count,) if count > 1 else ()
            sizes = (
                self._matrix_start,
                self._matrix_stop - self._matrix_start,
                nbytes - self._matrix_stop,
            )
            head, words, tail = (data.view(count, -1) if batch else data).split_with_sizes(
                sizes, -1
            )
            matrix = words.view(torch.int64).view(*batch, -1, _ROW_WORDS)
            parts = [matrix.sum(-2).view(torch.uint8), matrix.sum(-1).view(torch.uint8)]
            # Append the head and the tail, unless they are empty.
            parts += compress((head, tail), sizes[::2])
            if batch:
                return [torch.cat(parts, -1).view(-1)]

        # For a tensor that is not contiguous, ``data`` is in a temporary copy.  Views would keep
        # that allocated, so the parts are joined here.
        return parts if self.tensor.is_contiguous else [torch.cat(parts)]

    def of_copy(self, copy: memoryview) -> bytes:
        """Return the checksum of a copy of the piece in host memory."""
        if not self._matrix_stop:
            return bytes(copy)
        matrix = np.frombuffer(copy[self._matrix_start : self._matrix_stop], np.int64).reshape(
            -1, _ROW_WORDS
        )
        sums = matrix.sum(0).tobytes(), matrix.sum(1).tobytes()
        return b"".join((*sums, copy[: self._matrix_start], copy[self._matrix_stop :]))


def checksums(pieces: Sequence[SummedPiece]) -> torch.Tensor:
    """Enqueue the checksums of pieces on one device, and return them joined."""
    firsts = [n for n, piece in enumerate(pieces) if not (n and piece.follows(pieces[n - 1]))]
    runs = pairwise([*firsts, len(pieces)])
    return torch.cat([part for first, end in runs for part in pieces[first].launch(end - first)])


def short_checksum(pieces: Sequence[SummedPiece]) -> torch.Tensor:
    """Enqueue one checksum of pieces on one device, which is small enough to keep there."""
    groups = batched(pieces, _JOINED_MAX, strict=False)
    return _shortened(torch.cat([_shortened(checksums(group)) for group in groups]))


def checksum(tensor: torch.Tensor) -> torch.Tensor:
    """Enqueue and return the checksum of a whole dense tensor.

    It has at most 16 KB, and is equal for tensors with equal bytes.
    """
    # An unaligned tensor would have a head, and so other rows than an equal, aligned one.
    if tensor.storage_offset() * tensor.element_size() % 8:
        tensor = tensor.clone()
    return _shortened(checksums([SummedPiece(tensor, 0, tensor.nbytes)]))


def _shortened(sums: torch.Tensor) -> torch.Tensor:
    """The row sums grow with the data, so a long checksum is replaced by its own."""
    return sums if len(sums) <= _SHORT_BYTES_MAX else checksum(sums)


class BoundaryChecksums:
    """The pieces of a snapshot that are checked.  The engine builds this once for each layout.

    Each item of ``pieces`` is a chunk's number, a piece in that chunk, and the piece's tensor.
    """

    def __init__(self, pieces: Iterable[tuple[int, Piece, torch.Tensor | WeakTensor]]) -> None:
        # For each chunk, its pieces and their places in the image.
        self.chunks: dict[int, dict[SummedPiece, Piece]] = {}
        self._by_device: dict[torch.device, list[SummedPiece]] = {}
        by_name: dict[str, WeakTensor] = {}  # one object, for SummedPiece.follows()
        for chunk, piece, tensor in pieces:
            name = piece.segment.name
            summed = SummedPiece(by_name.get(name, tensor), piece.start, piece.nbytes)
            by_name[name] = summed.tensor
            self.chunks.setdefault(chunk, {})[summed] = piece
            self._by_device.setdefault(tensor.device, []).append(summed)

    def launch(self) -> PendingChecksums:
        """Enqueue all sums and their copy to the host, in the training streams at a boundary."""
        copies = [
            (group, copy_to_host(checksums(group)))
            for pieces in self._by_device.values()
            for group in batched(pieces, _JOINED_MAX, strict=False)
        ]
        return PendingChecksums(self.chunks, copies)

    def verify(self, writer: ImageWriter, chunk: int) -> None:
        """Raise TensorWrittenError unless a copied chunk matches its entry in the chunk table."""
        actual = _checksums_in_slot(writer, self.chunks[chunk])
        if _digest(actual.values()) != writer.digest(chunk):
            raise TensorWrittenError(chunk)


@dataclass(frozen=True, slots=True)
class PendingChecksums:
    """One boundary's checksums. They may be read once the GPUs have passed that boundary."""

    chunks: dict[int, dict[SummedPiece, Piece]]
    # Groups of one device's pieces, each with the host tensor that receives their joined checksums.
    copies: Sequence[tuple[Sequence[SummedPiece], torch.Tensor]]

    def store(self, writer: ImageWriter) -> None:
        """Put a digest of each chunk's checksums into its entry of the chunk table.

        The digest of the chunk itself replaces that once the chunk is complete.
        """
        expected = self._expected_by_piece()
        for chunk, pieces in self.chunks.items():
            writer.expect(chunk, _digest(expected[piece] for piece in pieces))

    def first_changed(self, writer: ImageWriter, chunk: int) -> str:
        """Return the name of a tensor whose copy in this chunk differs, for the warning."""
        expected = self._expected_by_piece()
        pieces = self.chunks[chunk]
        actual = _checksums_in_slot(writer, pieces)
        changed = (summed for summed, value in actual.items() if value != expected[summed])
        return next((pieces[summed].segment.name for summed in changed), "a tensor")

    def _expected_by_piece(self) -> dict[SummedPiece, memoryview]:
        """Split the devices' joined checksums into one for each piece."""
        expected = {}
        for pieces, copy in self.copies:
            data = copy.numpy().data
            offset = 0
            for piece in pieces:
                expected[piece] = data[offset : offset + piece.nbytes]
                offset += piece.nbytes
        return expected


def _checksums_in_slot(
    writer: ImageWriter, pieces: dict[SummedPiece, Piece]
) -> dict[SummedPiece, bytes]:
    """Return the checksum of each piece's copy in the image."""
    data = writer.data
    return {
        summed: summed.of_copy(data[piece.offset :][: piece.nbytes])
        for summed, piece in pieces.items()
    }


def _digest(checksums: Iterable[bytes | memoryview]) -> bytes:
    return digest_of(b"".join(checksums))

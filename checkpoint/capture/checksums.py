"""Proves that a background copy from a GPU holds the bytes of its step boundary.

The GPU sums every byte at the boundary, in the training stream and so before anything that the
script launches. The host sums the copy in the same way. The expected result is stored in the
snapshot's chunk table, so a rank that completes a dead rank's snapshot checks its own bytes too.

The checksum is the column sums of the bytes as a matrix of 64-bit words, followed by the bytes that
don't fill a row. Integer sums are exact in any order, and need one kernel and one pass.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import compress

import numpy as np
import torch

from ftrain.checkpoint.device import copy_to_host
from ftrain.checkpoint.formats.digest import digest_of
from ftrain.checkpoint.formats.image import ImageWriter
from ftrain.checkpoint.formats.image_plan import Piece
from ftrain.checkpoint.weak_tensor import WeakTensor
from ftrain.comms.errors import FtrainError

_ROW_WORDS = 509  # a prime, so that no tensor's own rows line up with these
_ROW_BYTES = 8 * _ROW_WORDS
_ROWS_MIN = 4  # a smaller piece is its own checksum, which saves a kernel


class TensorWrittenError(FtrainError):
    """A chunk's copy differs from what its tensors held at the boundary."""

    def __init__(self, chunk: int) -> None:
        super().__init__(f"the tensors of chunk {chunk} have changed since the step boundary")
        self.chunk = chunk


class SummedPiece:
    """The checksum of a range of a tensor's bytes, on its device and of a copy on the host."""

    def __init__(self, tensor: torch.Tensor | WeakTensor, start: int, nbytes: int) -> None:
        self.tensor = tensor if isinstance(tensor, WeakTensor) else WeakTensor(tensor)
        self._range = start, nbytes
        offset = self.tensor.offset if self.tensor.is_contiguous else 0
        unaligned = -(offset + start) % 8
        rows = (nbytes - unaligned) // _ROW_BYTES
        # The bytes of the matrix, within the piece.
        self._start, self._stop = (
            (unaligned, unaligned + rows * _ROW_BYTES) if rows >= _ROWS_MIN else (0, 0)
        )
        self.nbytes = nbytes - (self._stop - self._start) + (_ROW_BYTES if self._stop else 0)

    def launch(self) -> list[torch.Tensor]:
        """Enqueue the sum. Returns the checksum's parts, to be read next in the same stream."""
        parts = [data := self.tensor.read(*self._range)]
        if self._stop:
            sizes = self._start, self._stop - self._start, self._range[1] - self._stop
            head, matrix, tail = data.split_with_sizes(sizes)
            sums = matrix.view(torch.int64).view(-1, _ROW_WORDS).sum(0)
            parts = [sums.view(torch.uint8), *compress((head, tail), sizes[::2])]
        return parts if self.tensor.is_contiguous else [torch.cat(parts)]  # frees the copy

    def of_copy(self, copy: memoryview) -> bytes:
        """The checksum of a copy of the piece."""
        if not self._stop:
            return bytes(copy)
        matrix = np.frombuffer(copy[self._start : self._stop], np.int64).reshape(-1, _ROW_WORDS)
        return b"".join((matrix.sum(0).tobytes(), copy[: self._start], copy[self._stop :]))


def checksums(pieces: Iterable[SummedPiece]) -> torch.Tensor:
    """Enqueue the checksums of pieces on one device, and return them joined."""
    return torch.cat([part for piece in pieces for part in piece.launch()])


def checksum(tensor: torch.Tensor) -> torch.Tensor:
    """Enqueue the checksum (at most 16 KB) of a whole dense tensor, equal for equal values."""
    if tensor.storage_offset() * tensor.element_size() % 8:  # its rows would begin elsewhere
        tensor = tensor.clone()
    return checksums([SummedPiece(tensor, 0, tensor.nbytes)])


class BoundaryChecksums:
    """The pieces of a snapshot that are checked, each given with its chunk and tensor."""

    def __init__(self, pieces: Iterable[tuple[int, Piece, torch.Tensor | WeakTensor]]) -> None:
        self.chunks: dict[int, dict[SummedPiece, Piece]] = {}
        self._by_device: dict[torch.device, list[SummedPiece]] = {}
        for chunk, piece, tensor in pieces:
            summed = SummedPiece(tensor, piece.start, piece.nbytes)
            self.chunks.setdefault(chunk, {})[summed] = piece
            self._by_device.setdefault(tensor.device, []).append(summed)

    def launch(self) -> PendingChecksums:
        """At the boundary: enqueue all sums and their copy to the host, in the current streams."""
        copies = [(pieces, copy_to_host(checksums(pieces))) for pieces in self._by_device.values()]
        return PendingChecksums(self.chunks, copies)

    def verify(self, writer: ImageWriter, chunk: int) -> None:
        """Raise TensorWrittenError unless a copied chunk has the checksums that are expected."""
        if _digest(_of_copies(writer, self.chunks[chunk]).values()) != writer.digest(chunk):
            raise TensorWrittenError(chunk)


@dataclass(frozen=True, slots=True)
class PendingChecksums:
    """One boundary's checksums. They may be read once the GPUs have passed that boundary."""

    chunks: dict[int, dict[SummedPiece, Piece]]
    copies: Sequence[tuple[list[SummedPiece], torch.Tensor]]

    def store(self, writer: ImageWriter) -> None:
        """Put the checksums into the chunk table, where each chunk's digest will replace them."""
        expected = self._by_piece()
        for chunk, pieces in self.chunks.items():
            writer.expect(chunk, _digest(expected[piece] for piece in pieces))

    def first_changed(self, writer: ImageWriter, chunk: int) -> str:
        """The name of a tensor whose copy in this chunk differs."""
        expected, pieces = self._by_piece(), self.chunks[chunk]
        changed = (
            one for one, found in _of_copies(writer, pieces).items() if found != expected[one]
        )
        return next((pieces[one].segment.name for one in changed), "a tensor")

    def _by_piece(self) -> dict[SummedPiece, memoryview]:
        found = {}
        for pieces, copy in self.copies:
            data, at = copy.numpy().data, 0
            for piece in pieces:
                found[piece] = data[at : at + piece.nbytes]
                at += piece.nbytes
        return found


def _of_copies(writer: ImageWriter, pieces: dict[SummedPiece, Piece]) -> dict[SummedPiece, bytes]:
    data = writer.data
    return {one: one.of_copy(data[at.offset :][: at.nbytes]) for one, at in pieces.items()}


def _digest(checksums: Iterable[bytes | memoryview]) -> bytes:
    return digest_of(b"".join(checksums))

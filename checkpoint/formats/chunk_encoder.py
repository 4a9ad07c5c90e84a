"""Compresses a file's chunks on several threads, and returns them in order."""

from __future__ import annotations

import os
import weakref
from collections import deque
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from ftrain.checkpoint.formats.codecs import RAW, PlaneCodec
from ftrain.checkpoint.formats.digest import digest_of

_BATCH_BYTES = 4 << 20  # smaller chunks share a thread
# A batch holds a slot until it is written.  This bounds the threads and memory of the process.
# It is no semaphore, whose lock could deadlock with the garbage collector freeing a slot.
_slots = [None] * min(8, len(os.sched_getaffinity(0)))


@dataclass(frozen=True, slots=True)
class EncodedChunk:
    """A chunk as it is stored, which is the concatenation of ``parts``."""

    parts: Sequence[memoryview | bytes]
    codec: str
    raw_bytes: int
    digest: str  # of the raw bytes


def encode_chunk(raw: memoryview, width: int) -> EncodedChunk:
    """Compress numbers of ``width`` bytes, unless that saves nothing or ``width`` is 0."""
    digest = digest_of(raw).hex()
    if width:
        codec = PlaneCodec(width)
        parts = codec.encode_parts(raw)
        if sum(map(len, parts)) < len(raw):
            return EncodedChunk(parts, codec.name, len(raw), digest)
    return EncodedChunk([raw], RAW, len(raw), digest)


def _encode_all(chunks: list[tuple[memoryview, int]]) -> list[EncodedChunk]:
    return [encode_chunk(raw, width) for raw, width in chunks]


def _take_slot() -> bool:
    try:
        _slots.pop()
    except IndexError:
        return False
    return True


class _Batch:
    """Chunks that a thread compresses.  Holds a slot, which is also freed if a write fails."""

    def __init__(self, chunks: list[tuple[memoryview, int]]) -> None:
        self.free_slot = weakref.finalize(self, _slots.append, None)
        thread = ThreadPoolExecutor(1, "ftrain-compress")
        self.encoded = thread.submit(_encode_all, chunks)
        thread.shutdown(wait=False)


class ChunkEncoder:
    """Encodes one file's chunks.  The result does not depend on the number of threads."""

    def __init__(self) -> None:
        self._chunks: list[tuple[memoryview, int]] = []
        self._nbytes = 0
        self._batches: deque[_Batch] = deque()

    def add(self, raw: memoryview, width: int) -> Iterator[EncodedChunk]:
        """Take a copy of a chunk, and yield the chunks that must be written now."""
        import numpy as np

        copy = np.frombuffer(raw, dtype=np.uint8).copy()  # unlike bytes(), releases the GIL
        self._chunks.append((copy.data, width))
        self._nbytes += len(raw)
        if self._nbytes < _BATCH_BYTES:
            return
        while self._batches and self._batches[0].encoded.done():
            yield from self._oldest()
        while not _take_slot():
            if not self._batches:  # other files have all the slots
                yield from self.flush()
                return
            yield from self._oldest()
        self._batches.append(_Batch(self._take()))

    def flush(self) -> Iterator[EncodedChunk]:
        """Yield all remaining chunks."""
        while self._batches:
            yield from self._oldest()
        yield from _encode_all(self._take())

    def _take(self) -> list[tuple[memoryview, int]]:
        chunks = self._chunks
        self._chunks = []
        self._nbytes = 0
        return chunks

    def _oldest(self) -> Iterator[EncodedChunk]:
        batch = self._batches.popleft()
        yield from batch.encoded.result()
        batch.free_slot()

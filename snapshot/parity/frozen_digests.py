"""Digests of the parts of a node's frozen blocks that go into one block of parity each.

Other nodes compare them from round to round to see which parity they can keep.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from concurrent.futures import Executor
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise

import xxhash

from ftrain.checkpoint.file_io.files import page_buffer
from ftrain.checkpoint.formats.digest import DIGEST_BYTES
from ftrain.checkpoint.formats.header import Layout, sealed_header
from ftrain.checkpoint.scatter import copy_bytes
from ftrain.comms.errors import CorruptionError, StateError
from ftrain.snapshot.frozen_blocks import FrozenBlocks
from ftrain.snapshot.lanes import ONE_LANE, Lanes
from ftrain.snapshot.parity.layout import BLOCK_BYTES
from ftrain.snapshot.store import Image

_TASK_BLOCKS = 64


@dataclass(frozen=True, slots=True)
class _Span:
    """Consecutive blocks in one rank's frozen data. Equal spans have equal block digests."""

    start: int  # in the frozen data
    stop: int
    chunk_bytes: int  # of the image
    chunk_digests: bytes  # of all frozen data, from the image's chunk table


class FrozenDigests:
    """Hashes frozen data once, and again when it changes or moves. Used by the event loop."""

    def __init__(self, blocks: FrozenBlocks, pool: Executor, lanes: Lanes = ONE_LANE) -> None:
        self._blocks = blocks
        self._pool = pool
        self._lanes = lanes
        self._cache: dict[tuple[int, int], tuple[_Span, bytes]] = {}  # by rank and chunk

    async def of_chunk(self, images: Sequence[Image], chunk: int, chunk_bytes: int) -> bytes:
        """A digest for each block of a stripe's chunk, or zeros unless all of it is frozen.

        ``images`` are all of one version, pinned and in rank order. The result is empty if no
        block is frozen. Raises CorruptionError for damaged frozen data, and StateError.
        """
        if chunk < 0 or chunk_bytes < 1:
            raise StateError(f"there is no chunk {chunk} of {chunk_bytes} bytes")
        end = -chunk * chunk_bytes  # offsets count from the start of the chunk
        present = min(chunk_bytes, end + sum(len(image.view) for image in images))
        digests = b""
        for image in images:
            layout = sealed_header(image.view, f"rank {image.rank}'s snapshot").layout
            end += layout.total_bytes
            link = self._blocks.link(*image.place) if image.place else None
            if link is None:
                continue
            begin = end - layout.total_bytes + link.offset
            first = -(-max(begin, 0) // BLOCK_BYTES)
            stop = present if end >= present else end - end % BLOCK_BYTES
            if first * BLOCK_BYTES < stop:
                table = _frozen_table(image, layout, link.offset)
                span = _Span(first * BLOCK_BYTES - begin, stop - begin, layout.chunk_bytes, table)
                digests = digests.ljust(first * DIGEST_BYTES, b"\0")
                digests += await self._of_span(image.rank, chunk, image.view[link.offset :], span)
        return digests and digests.ljust(-(-present // BLOCK_BYTES) * DIGEST_BYTES, b"\0")

    async def _of_span(self, rank: int, chunk: int, data: memoryview, span: _Span) -> bytes:
        cached, digests = self._cache.get((rank, chunk), (None, b""))
        if cached != span:
            loop = asyncio.get_running_loop()
            size = _TASK_BLOCKS * BLOCK_BYTES
            starts = range(span.start, span.stop, size)
            tasks = [replace(span, start=at, stop=min(at + size, span.stop)) for at in starts]
            work = partial(self._lanes.map, partial(_hash_span, rank, data), tasks)
            digests = b"".join(await loop.run_in_executor(self._pool, work))
            self._cache[rank, chunk] = span, digests
        return digests


def _frozen_table(image: Image, layout: Layout, frozen_offset: int) -> bytes:
    first = (frozen_offset - layout.data_offset) // layout.chunk_bytes
    table = image.view[layout.table_offset :][first * DIGEST_BYTES : layout.chunks * DIGEST_BYTES]
    return bytes(table)


def _hash_span(rank: int, data: memoryview, span: _Span) -> bytes:
    """The blocks' digests. Each byte is read once, for them and for its chunk's known digest."""
    size = span.chunk_bytes
    first, last = span.start - span.start % size, min(span.stop + -span.stop % size, len(data))
    chunk_ends = {*range(first + size, last, size), last}
    block_ends = {*range(span.start + BLOCK_BYTES, span.stop, BLOCK_BYTES), span.stop}
    of_chunk, of_block = xxhash.xxh3_128(), xxhash.xxh3_128()
    digests, copy = [], page_buffer(BLOCK_BYTES)
    for start, stop in pairwise(sorted({first, span.start, *chunk_ends, *block_ends})):
        piece = data[start:stop]
        if span.start <= start < span.stop:
            # The scrubber may repair the original between the two hashes.
            copy_bytes(piece := copy[: stop - start], data[start:stop])
            of_block.update(piece)
        of_chunk.update(piece)
        if stop in block_ends:
            digests.append(of_block.digest())
            of_block.reset()
        if stop in chunk_ends:
            at = start // size * DIGEST_BYTES
            if of_chunk.digest() != span.chunk_digests[at : at + DIGEST_BYTES]:
                raise CorruptionError(f"the copy of rank {rank}'s frozen parameters is damaged")
            of_chunk.reset()
    return b"".join(digests)

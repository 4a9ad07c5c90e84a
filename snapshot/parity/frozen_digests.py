"""Hashes a node's frozen parameters in the blocks in which parity is computed.

A node that encodes parity asks for these digests in every round. Where all inputs of a block have
the same digests as before, it reuses that block of parity (``reuse.py``).

A snapshot's own chunk table can't serve for this, because its entries do not line up with the
blocks of a stripe. So this file deals with three units:

- A *chunk* is this node's share of a stripe, and a *block* is 2 MiB of it.
- An *image chunk* is what one entry of a snapshot's chunk table covers.
- A rank's *frozen data* is the end of its snapshot. It is kept in a separate memfd, which
  :class:`FrozenBlocks` calls a frozen block.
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
from ftrain.snapshot.lanes import CALLING_THREAD, Lanes
from ftrain.snapshot.parity.layout import BLOCK_BYTES
from ftrain.snapshot.store import Image

_TASK_BLOCKS = 64  # how many blocks a worker thread hashes in one task


@dataclass(frozen=True, slots=True)
class _Span:
    """Consecutive blocks in one rank's frozen data. Equal spans have equal block digests."""

    start: int  # offsets into the frozen data
    stop: int
    image_chunk_bytes: int
    image_chunk_digests: bytes  # the chunk table's entries for all of the frozen data


class FrozenDigests:
    """Computes the blocks' digests, and caches them until the frozen data changes or moves.

    The :class:`ChunkServer` owns one instance, and calls it in the manager's event loop.

    Args:
        blocks: says where each snapshot's frozen data begins.
        pool: supplies the thread that waits for the hashing, in place of the event loop.
        lanes: the worker threads that hash.
    """

    def __init__(self, blocks: FrozenBlocks, pool: Executor, lanes: Lanes = CALLING_THREAD) -> None:
        self._blocks = blocks
        self._pool = pool
        self._threads = lanes
        # For each rank and chunk, the span that was hashed last, and its blocks' digests.
        self._cache: dict[tuple[int, int], tuple[_Span, bytes]] = {}

    async def of_chunk(self, images: Sequence[Image], chunk: int, chunk_bytes: int) -> bytes:
        """Return the digests of a chunk's blocks, concatenated, or b"" if no block is frozen.

        A block that is not entirely within one rank's frozen data has zeros as its digest.
        ``images`` are all the node's snapshots of one step, pinned and in rank order.

        Raises CorruptionError if frozen data is damaged, and StateError for an impossible chunk or
        a snapshot that is not sealed.
        """
        if chunk < 0 or chunk_bytes < 1:
            raise StateError(f"there is no chunk {chunk} of {chunk_bytes} bytes")

        # Offsets count from the start of the chunk, so those of earlier bytes are negative.
        image_end = -chunk * chunk_bytes
        chunk_end = min(chunk_bytes, image_end + sum(len(image.view) for image in images))
        digests = b""
        for image in images:
            layout = sealed_header(image.view, f"rank {image.rank}'s snapshot").layout
            image_end += layout.total_bytes
            link = self._blocks.link(*image.place) if image.place else None
            if link is None:  # this rank has no frozen data
                continue

            # Round inward to the blocks that lie entirely within the frozen data. The chunk's last
            # block may be short.
            frozen_start = image_end - layout.total_bytes + link.offset
            first_block = -(-max(frozen_start, 0) // BLOCK_BYTES)
            stop = chunk_end if image_end >= chunk_end else image_end - image_end % BLOCK_BYTES
            start = first_block * BLOCK_BYTES
            if start < stop:
                table = _frozen_table(image, layout, link.offset)
                span = _Span(start - frozen_start, stop - frozen_start, layout.chunk_bytes, table)
                digests = digests.ljust(first_block * DIGEST_BYTES, b"\0")
                frozen_data = image.view[link.offset :]
                digests += await self._span_digests(image.rank, chunk, frozen_data, span)

        if not digests:
            return b""
        block_count = -(-chunk_end // BLOCK_BYTES)
        return digests.ljust(block_count * DIGEST_BYTES, b"\0")

    async def _span_digests(self, rank: int, chunk: int, data: memoryview, span: _Span) -> bytes:
        """Return the digests of a span's blocks, from the cache or by hashing ``data``."""
        cached_span, digests = self._cache.get((rank, chunk), (None, b""))
        if cached_span != span:
            loop = asyncio.get_running_loop()
            size = _TASK_BLOCKS * BLOCK_BYTES
            starts = range(span.start, span.stop, size)
            tasks = [replace(span, start=at, stop=min(at + size, span.stop)) for at in starts]
            work = partial(self._threads.map, partial(_hash_span, rank, data), tasks)
            digests = b"".join(await loop.run_in_executor(self._pool, work))
            self._cache[rank, chunk] = span, digests
        return digests


def _frozen_table(image: Image, layout: Layout, frozen_offset: int) -> bytes:
    """Return the entries of a snapshot's chunk table that cover its frozen data."""
    first = (frozen_offset - layout.data_offset) // layout.chunk_bytes
    table = image.view[layout.table_offset :][first * DIGEST_BYTES : layout.chunks * DIGEST_BYTES]
    return bytes(table)


def _hash_span(rank: int, data: memoryview, span: _Span) -> bytes:
    """Return the digests of a span's blocks, and verify the bytes against the chunk table.

    Without that check, damaged bytes would get valid digests, and their parity would be reused for
    good. Both hashes are computed in one pass, so each byte is read from memory once.
    """
    # Only whole image chunks can be verified, so the bytes from `first` to `last` are read.
    size = span.image_chunk_bytes
    first = span.start - span.start % size
    last = min(span.stop + -span.stop % size, len(data))
    chunk_ends = {*range(first + size, last, size), last}
    block_ends = {*range(span.start + BLOCK_BYTES, span.stop, BLOCK_BYTES), span.stop}

    chunk_hash = xxhash.xxh3_128()
    block_hash = xxhash.xxh3_128()
    digests = []
    scratch = page_buffer(BLOCK_BYTES)
    # Each piece lies within one image chunk, and within at most one block.
    for start, stop in pairwise(sorted({first, span.start, *chunk_ends, *block_ends})):
        piece = data[start:stop]
        if span.start <= start < span.stop:
            # Both hashes must see the same bytes, but the scrubber may repair the original between
            # them. So they read a copy.
            piece = scratch[: stop - start]
            copy_bytes(piece, data[start:stop])
            block_hash.update(piece)
        chunk_hash.update(piece)

        if stop in block_ends:
            digests.append(block_hash.digest())
            block_hash.reset()
        if stop in chunk_ends:
            table_offset = start // size * DIGEST_BYTES
            expected = span.image_chunk_digests[table_offset : table_offset + DIGEST_BYTES]
            if chunk_hash.digest() != expected:
                raise CorruptionError(f"the copy of rank {rank}'s frozen parameters is damaged")
            chunk_hash.reset()
    return b"".join(digests)

"""Writes segment files: a sealed image straight from memory, or anything chunk by chunk."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Executor, Future, wait
from dataclasses import dataclass
from typing import TYPE_CHECKING

from msgspec import structs

from ftrain.checkpoint.file_io.files import NewFile, page_buffer
from ftrain.checkpoint.file_io.rate_limit import Pace
from ftrain.checkpoint.formats.chunk_encoder import ChunkEncoder, EncodedChunk, encode_chunk
from ftrain.checkpoint.formats.codecs import RAW
from ftrain.checkpoint.formats.digest import digest_of
from ftrain.checkpoint.formats.dtypes import item_bytes
from ftrain.checkpoint.formats.header import PAGE_BYTES, ImageIdentity
from ftrain.checkpoint.formats.image import ImageReader
from ftrain.checkpoint.formats.image_plan import ImagePlan
from ftrain.checkpoint.formats.segment import (
    HEADER,
    ChunkRow,
    Footer,
    Tail,
    cut,
    footer_of,
    padded,
    tail_of,
)
from ftrain.checkpoint.formats.segment_reader import Scratch, SegmentReader
from ftrain.checkpoint.formats.striping import Stripes
from ftrain.checkpoint.formats.summary import PartRow, needed_parts
from ftrain.checkpoint.scatter import copy_bytes
from ftrain.comms.errors import StateError

if TYPE_CHECKING:
    from collections.abc import Buffer


@dataclass(frozen=True, slots=True)
class RawFile:
    """What the file of a sealed image will be: known before anything is written.

    ``small`` is the image's small state; the data are not looked at.
    """

    reader: ImageReader
    small: bytes
    rows: tuple[ChunkRow, ...]
    tail: Tail

    @property
    def tail_at(self) -> int:
        """Where the footer begins."""
        return self.rows[-1].at + padded(self.rows[-1].stored) if self.rows else PAGE_BYTES

    @property
    def nbytes(self) -> int:
        """Size of the file."""
        return self.tail_at + len(self.tail.content)


def plan_file(reader: ImageReader) -> RawFile:
    """Plan the file of a sealed image, with its chunks as they are in memory.

    Raises CorruptionError if the image's small state, index or table does not match its digest.
    """
    reader.verify_sections()
    digests = [reader.chunk_digest(chunk).hex() for chunk in range(reader.chunks)]
    return _raw_file(
        reader, reader.plan, digests, None if reader.whole else needed_parts(reader.shares)
    )


def _raw_file(
    reader: ImageReader, plan: ImagePlan, digests: list[str], parts: list[PartRow] | None
) -> RawFile:
    """The file with ``plan``'s data, whose chunks have ``digests``, and the image's small state."""
    small = reader.small
    chunks = list(zip(cut(plan.layout.data_bytes, plan.chunk_bytes), digests, strict=True))
    chunks += [(len(part), digest_of(part).hex()) for part in _parts(small, plan.chunk_bytes)]
    rows, at = [], PAGE_BYTES
    for size, digest in chunks:
        rows.append(ChunkRow(at, size, size, RAW, digest))
        at += padded(size)
    footer = footer_of(reader.identity, plan, reader.collectives, len(small), rows, parts)
    return RawFile(reader, small, tuple(rows), tail_of(footer, at))


@dataclass(frozen=True, slots=True)
class RawCopy:
    """The file that has the content of another one, its chunks as they are in memory."""

    rows: tuple[ChunkRow, ...]
    tail: Tail
    tail_at: int

    @property
    def nbytes(self) -> int:
        """Size of the file."""
        return self.tail_at + len(self.tail.content)


def plan_copy(source: SegmentReader) -> RawCopy:
    """What ``copy_segment(source, …, compress=False)`` writes, but for the chunks themselves."""
    rows, at = [], PAGE_BYTES
    for chunk in source.footer.chunks:
        rows.append(ChunkRow(at, chunk.raw, chunk.raw, RAW, chunk.xxh3))
        at += padded(chunk.raw)
    copy = structs.replace(source.footer, chunks=rows)
    return RawCopy(tuple(rows), tail_of(copy, at), at)


def write_file(planned: RawFile, file: NewFile, workers: Executor, pace: Pace) -> None:
    """Write the whole file from the image's memory, without syncing; may raise OSError.

    Each chunk is verified first (CorruptionError), so that damage in memory does not become
    durable; one thread verifies while another one writes.
    """
    reader, chunks = planned.reader, planned.reader.chunks

    def write_chunk(chunk: int) -> None:
        reader.verify_chunk(chunk)
        start, stop = reader.header.layout.chunk_range(chunk)
        pace.wait(stop - start)
        file.write_at(planned.rows[chunk].at, reader.data[start:stop])

    _for_each(chunks, write_chunk, workers)
    _write_ends(planned, file)


def write_stripes(
    reader: ImageReader, stripes: Stripes, file: NewFile, workers: Executor, pace: Pace
) -> RawFile:
    """Write a file with some of an image's tensor bytes; as :func:`write_file` otherwise.

    The stripes are copied together into new chunks, from the image's chunks once they are verified.
    """
    reader.verify_sections()
    plan, local = stripes.plan, threading.local()
    digests = [""] * plan.layout.chunks
    verified: set[int] = set()

    def write_chunk(chunk: int) -> None:
        start, stop = plan.layout.chunk_range(chunk)
        if not hasattr(local, "memory"):
            local.memory = page_buffer(min(plan.chunk_bytes, plan.layout.data_bytes))
        data, end = local.memory[: stop - start], 0
        for piece in plan.pieces(chunk):
            source = stripes.sources[piece.segment.offset] + piece.offset - piece.segment.offset
            last = source + piece.nbytes - 1
            for number in range(source // plan.chunk_bytes, last // plan.chunk_bytes + 1):
                if number not in verified:
                    reader.verify_chunk(number)
                    verified.add(number)
            at = piece.offset - start
            data[end:at] = bytes(at - end)
            end = at + piece.nbytes
            copy_bytes(data[at:end], reader.data[source : last + 1])
        data[end:] = bytes(len(data) - end)
        digests[chunk] = digest_of(data).hex()
        pace.wait(len(data))
        file.write_at(PAGE_BYTES + start, data)

    _for_each(len(digests), write_chunk, workers)
    written = _raw_file(reader, plan, digests, stripes.parts)
    _write_ends(written, file)
    return written


def _for_each(chunks: int, write_chunk: Callable[[int], None], workers: Executor) -> None:
    written: list[Future[None]] = []
    try:
        written.extend(workers.submit(write_chunk, number) for number in range(chunks))
        for chunk in written:
            chunk.result()
    finally:  # if one failed: nobody writes to the file any more when this is left
        for chunk in written:
            chunk.cancel()
        wait(written)


def _write_ends(planned: RawFile, file: NewFile) -> None:
    """Write what comes before and behind the data."""
    file.write_at(0, HEADER)
    parts = list(_parts(planned.small, planned.reader.header.layout.chunk_bytes))
    for row, part in zip(planned.rows[len(planned.rows) - len(parts) :], parts, strict=True):
        file.write_at(row.at, bytes(part).ljust(padded(len(part)), b"\0"))
    file.write_at(planned.tail_at, planned.tail.content)


class SegmentStream:
    """Writes a segment file in order, to where nothing can be changed afterwards.

    First the data's chunks by :meth:`add`, each of ``plan.chunk_bytes`` but for the last, then
    :meth:`finish`.  The result does not depend on where it goes.

    Args:
        write: takes the next bytes of the file.
        identity, plan, collectives: what the footer says.
        compress: whether chunks are stored as byte planes where that makes them smaller.
            Several threads do that, but only the caller's thread calls ``write``.
    """

    def __init__(
        self,
        write: Callable[[memoryview | bytes], object],
        identity: ImageIdentity,
        plan: ImagePlan,
        collectives: int = -1,
        *,
        compress: bool = False,
    ) -> None:
        self._write = write
        self._identity = identity
        self._plan = plan
        self._collectives = collectives
        self._compress = compress
        self._encoder = ChunkEncoder()
        self._added = 0
        self._rows: list[ChunkRow] = []
        self._at = 0
        self._put(HEADER)

    def add(self, raw: memoryview) -> None:
        """The next chunk of the data.  ``raw`` may be reused when this returns."""
        width = _width(self._plan, self._added) if self._compress else 0
        self._added += 1
        self._add(raw, width if width and len(raw) % width == 0 else 0)

    def finish(
        self, small: bytes, original: Footer | None = None, parts: list[PartRow] | None = None
    ) -> tuple[str, int]:
        """The small state and the footer; returns the footer's digest and the file's size.

        ``original``: the footer of the file that this one is a copy of.
        ``parts``: what the footer says about a file that has only a part of the rank's state.
        """
        for part in _parts(small, self._plan.chunk_bytes):
            self._add(part, 1 if self._compress else 0)
        self._store(self._encoder.flush())
        rows = self._rows
        if original is not None:
            footer = structs.replace(original, chunks=rows)
        else:
            footer = footer_of(
                self._identity, self._plan, self._collectives, len(small), rows, parts
            )
        tail = tail_of(footer, self._at)
        self._put(tail.content)
        return tail.digest, self._at

    def _add(self, raw: memoryview, width: int) -> None:
        self._store(self._encoder.add(raw, width) if self._compress else [encode_chunk(raw, 0)])

    def _store(self, chunks: Iterable[EncodedChunk]) -> None:
        for chunk in chunks:
            stored = sum(map(len, chunk.parts))
            row = ChunkRow(self._at, stored, chunk.raw_bytes, chunk.codec, chunk.digest)
            self._rows.append(row)
            for part in chunk.parts:
                self._put(part)
            self._put(bytes(padded(stored) - stored))

    def _put(self, data: memoryview | bytes) -> None:
        if len(data):
            self._write(data)
            self._at += len(data)


def write_parts(
    file: NewFile,
    identity: ImageIdentity,
    plan: ImagePlan,
    parts: Iterable[Buffer],
    small: bytes,
    pace: Pace | None = None,
) -> tuple[str, int]:
    """Write a file from the bytes of the plan's segments, in order; returns its digest and size.

    Buffers at most one chunk, and does not sync.  Raises OSError, or StateError if a part's size
    differs from its segment's.
    """
    end = 0

    def append(data: memoryview | bytes) -> None:
        nonlocal end
        if pace is not None:
            pace.wait(len(data))
        file.write_at(end, data)
        end += len(data)

    stream = SegmentStream(append, identity, plan)
    _add_parts(stream, plan, parts)
    return stream.finish(small)


def stream_parts(
    identity: ImageIdentity,
    plan: ImagePlan,
    parts: Iterable[Buffer],
    small: bytes,
    write: Callable[[memoryview | bytes], object],
    collectives: int = -1,
    rows: list[PartRow] | None = None,
) -> tuple[str, int]:
    """Like :func:`write_parts`, but to ``write``.  ``rows`` go into the footer."""
    stream = SegmentStream(write, identity, plan, collectives)
    _add_parts(stream, plan, parts)
    return stream.finish(small, parts=rows)


def _add_parts(stream: SegmentStream, plan: ImagePlan, parts: Iterable[Buffer]) -> None:
    chunk = page_buffer(plan.chunk_bytes)[: plan.chunk_bytes]
    filled = 0
    for data in _data(plan, parts):
        while len(data):
            room = chunk[filled : filled + len(data)]
            copy_bytes(room, data[: len(room)])
            data = data[len(room) :]
            filled += len(room)
            if filled == len(chunk):
                stream.add(chunk)
                filled = 0
    if filled:
        stream.add(chunk[:filled])


def _data(plan: ImagePlan, parts: Iterable[Buffer]) -> Iterator[memoryview]:
    """The parts, and the zeros between and behind them."""
    end = 0
    for segment, part in zip(plan.segments, parts, strict=True):
        data = memoryview(part).cast("B")
        if len(data) != segment.nbytes:
            raise StateError(
                f"{segment.name} has {len(data)} bytes, {segment.nbytes} were planned for it"
            )
        yield memoryview(bytes(segment.offset - end))
        yield data
        end = segment.offset + segment.nbytes
    yield memoryview(bytes(plan.layout.data_bytes - end))


def copy_segment(
    source: SegmentReader, write: Callable[[memoryview | bytes], object], *, compress: bool
) -> tuple[str, int]:
    """Write a file's content again, verified on the way; returns digest and size of the new file.

    Raises:
        CorruptionError: the source is damaged; what was written until then is of no use.
    """
    stream = SegmentStream(
        write, source.identity, source.plan, source.footer.collectives, compress=compress
    )
    scratch = Scratch()
    for chunk in range(source.chunks):
        stream.add(source.read(chunk, scratch))
    return stream.finish(source.small, source.footer)


def _parts(small: bytes, chunk_bytes: int) -> Iterator[memoryview]:
    view = memoryview(small)
    for start in range(0, len(view), chunk_bytes):
        yield view[start : start + chunk_bytes]


def _width(plan: ImagePlan, chunk: int) -> int:
    """Bytes per number of most of a chunk."""
    by_width: dict[int, int] = {}
    for piece in plan.pieces(chunk):
        width = min(8, item_bytes(piece.segment.dtype))
        by_width[width] = by_width.get(width, 0) + piece.nbytes
    return max(by_width, key=lambda width: by_width[width], default=1)

"""Finds damage in a node's snapshots and parity, by comparing them with their digests.

The scrubber checks everything (:func:`find_damage`). A node that rebuilds or repairs asks the
others to check only one range of one stripe (:func:`sound_answer`). Wherever a function takes
``within``, that is the range to check, and None means everything. *Sound* means that no damage was
found, and an ``image`` is one rank's snapshot.

Snapshots and parity are hashed in different units. A snapshot has a digest for its header, for its
metadata, and for each entry of its own chunk table; those *image chunks* are unrelated to the
chunks of a stripe. Parity has a digest for each block. Either kind of damage is reported as a range
of a stripe, because that is what can be decoded from the other nodes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from ftrain.checkpoint.formats.image import ImageReader
from ftrain.comms.errors import CorruptionError, StateError
from ftrain.snapshot.lanes import CALLING_THREAD, Lanes
from ftrain.snapshot.node_row import ImageRow
from ftrain.snapshot.parity.layout import BLOCK_BYTES, ParityReader, ParityRecord, encode_record
from ftrain.snapshot.protocol.messages import SoundAnswer, StripeRange
from ftrain.snapshot.store import Image

DAMAGE_MAX = 16  # the most findings that one message lists
_TASK_BYTES = 32 << 20  # how much a worker thread hashes in one task


@dataclass(frozen=True, slots=True)
class Damage:
    """A range of this node's part of a stripe that does not match its digest."""

    within: StripeRange
    why: str  # a description for the user


def find_damage(reader: ParityReader, images: Sequence[Image], lanes: Lanes) -> list[Damage]:
    """Hash a round's parity and the snapshots that it protects, and return all damage.

    ``images`` must stay pinned meanwhile. ``lanes`` are the worker threads that do the hashing.
    """
    in_images = _damage_in_images(reader.record, images, None, lanes)
    in_parity = _damage_in_parity(reader, None, lanes)
    return [*in_images, *in_parity]


def describe(damage: Sequence[Damage]) -> tuple[str, ...]:
    """Return the first few descriptions of ``damage``, without duplicates."""
    return tuple(dict.fromkeys(finding.why for finding in damage))[:DAMAGE_MAX]


def sound_answer(
    reader: ParityReader,
    images: Sequence[Image],
    lacking: str = "",
    within: StripeRange | None = None,
) -> SoundAnswer:
    """Answer a :class:`SoundRequest`: list this node's parts in which no damage is found.

    If the node has lost its snapshots, ``lacking`` says why, and only parity is listed.
    """
    record = reader.record
    chunks, problems = ((), (lacking,)) if lacking else sound_chunks(record, images, within)
    damage = list(_damage_in_parity(reader, within, CALLING_THREAD))
    damaged = {finding.within.stripe for finding in damage}
    rows = tuple((row.stripe, row.row) for row in record.rows if row.stripe not in damaged)
    return SoundAnswer(encode_record(record), chunks, rows, (*problems, *describe(damage)))


def sound_chunks(
    record: ParityRecord, images: Sequence[Image], within: StripeRange | None = None
) -> tuple[tuple[int, ...], tuple[str, ...]]:
    """Return the numbers of this node's undamaged data chunks, and descriptions of the damage.

    ``images`` are all its snapshots that ``record`` protects, in rank order.
    """
    damage = list(_damage_in_images(record, images, within, CALLING_THREAD))
    damaged = {finding.within.stripe for finding in damage}
    stripes = enumerate(record.group.stripes_of(record.holder))
    return tuple(chunk for chunk, stripe in stripes if stripe not in damaged), describe(damage)


def _damage_in_parity(
    reader: ParityReader, within: StripeRange | None, threads: Lanes
) -> Iterator[Damage]:
    """Yield the damaged blocks of the parity that ``within`` touches."""
    record = reader.record
    tasks = []  # (the row's index, a range of its blocks)
    for index, row in enumerate(record.rows):
        if within is None or within.stripe == row.stripe:
            span = range(record.chunk_bytes) if within is None else range(within.start, within.stop)
            tasks += [(index, blocks) for blocks in _task_ranges(span, BLOCK_BYTES, record.blocks)]

    for damaged_blocks in threads.map(lambda task: list(reader.damaged_blocks(*task)), tasks):
        for index, block in damaged_blocks:
            row = record.rows[index]
            start = block * BLOCK_BYTES
            stop = min(start + BLOCK_BYTES, record.chunk_bytes)
            why = f"row {row.row} of parity on node {record.holder}"
            yield Damage(StripeRange(row.stripe, start, stop), why)


def _damage_in_images(
    record: ParityRecord, images: Sequence[Image], within: StripeRange | None, threads: Lanes
) -> Iterator[Damage]:
    """Yield the damaged ranges of the snapshots that ``within`` touches."""
    protected = record.of(record.holder)
    size = record.chunk_bytes
    stripes = record.group.stripes_of(record.holder)

    # Convert `within` to offsets into the node's snapshots, laid end to end. The range is empty if
    # this node's part of that stripe is parity.
    wanted = range(protected.nbytes if within is None else 0)
    if within is not None and within.stripe in stripes:
        chunk_start = stripes.index(within.stripe) * size
        wanted = range(chunk_start + within.start, chunk_start + within.stop)

    if [image.rank for image in images] == [row.rank for row in protected.images]:
        damaged = _damaged_spans(images, protected.images, wanted, threads)
    else:
        why = "the snapshots here are of other ranks than those that were protected"
        damaged = [(range(size * len(stripes)), why)]

    # Convert back to ranges of stripes. A damaged span may cross from one chunk into the next.
    for span, why in damaged:
        for chunk in range(span.start // size, -(-span.stop // size)):
            start = max(span.start - chunk * size, 0)
            stop = min(span.stop - chunk * size, size)
            yield Damage(StripeRange(stripes[chunk], start, stop), why)


def _damaged_spans(
    images: Sequence[Image], rows: Sequence[ImageRow], wanted: range, threads: Lanes
) -> list[tuple[range, str]]:
    """Check the bytes in ``wanted``, and return each damaged span with a description.

    ``rows`` are the parity record's entries for ``images``. All offsets are into the snapshots,
    laid end to end.
    """
    damaged: list[tuple[range, str]] = []
    tasks: list[tuple[ImageReader, int, range]] = []  # arguments of _damaged_image_chunks
    end = 0
    for image, row in zip(images, rows, strict=True):
        where = f"rank {image.rank}'s snapshot"
        start = end
        end = start + row.nbytes
        if image.view.nbytes != row.nbytes:
            # All later snapshots have shifted within the stripes, so they count as damaged too.
            damaged.append((range(start, sum(r.nbytes for r in rows)), f"{where} has another size"))
            break
        if max(start, wanted.start) >= min(end, wanted.stop):
            continue

        # `affected` is what counts as damaged after an error. Until the reader has the snapshot's
        # digests, nothing
        # can be verified, so that is the whole snapshot. Afterwards it is what precedes the data.
        affected = range(start, end)
        try:
            reader = ImageReader(image.view, where=where)
            if reader.digest != row.digest:
                raise CorruptionError(f"{where} is not the one that was protected")
            layout = reader.header.layout
            data_start = start + layout.data_offset
            affected = range(start, data_start)

            wanted_data = range(wanted.start - data_start, wanted.stop - data_start)
            chunk_ranges = _task_ranges(wanted_data, layout.chunk_bytes, layout.chunks)
            tasks += [(reader, data_start, chunks) for chunks in chunk_ranges]
            if wanted.start < data_start:
                reader.verify_sections()
        except (CorruptionError, StateError) as error:
            damaged.append((affected, str(error)))

    for result in threads.map(lambda task: list(_damaged_image_chunks(*task)), tasks):
        damaged += result
    return damaged


def _damaged_image_chunks(
    reader: ImageReader, data_start: int, chunks: range
) -> Iterator[tuple[range, str]]:
    """Yield the span of each damaged image chunk, shifted by ``data_start``, and a description."""
    for chunk in chunks:
        try:
            reader.verify_chunk(chunk)
        except CorruptionError as error:
            start, stop = reader.header.layout.chunk_range(chunk)
            yield range(data_start + start, data_start + stop), str(error)


def _task_ranges(span: range, unit_bytes: int, units: int) -> list[range]:
    """Return the numbers of the hashed units that ``span`` touches, in one range for each task.

    There are ``units`` units of ``unit_bytes`` each. ``span`` may extend past either end.
    """
    touched = range(max(span.start // unit_bytes, 0), min(-(-span.stop // unit_bytes), units))
    step = max(1, _TASK_BYTES // unit_bytes)
    return [touched[first : first + step] for first in range(0, len(touched), step)]

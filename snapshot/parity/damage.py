"""Compares a node's snapshots and parity with their digests, all of them or one range."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from ftrain.checkpoint.formats.image import ImageReader
from ftrain.comms.errors import CorruptionError, StateError
from ftrain.snapshot.lanes import ONE_LANE, Lanes
from ftrain.snapshot.node_row import ImageRow
from ftrain.snapshot.parity.layout import BLOCK_BYTES, ParityReader, ParityRecord, encode_record
from ftrain.snapshot.protocol.messages import SoundAnswer, StripeRange
from ftrain.snapshot.store import Image

DAMAGE_MAX = 16  # named in one message
_TASK_BYTES = 32 << 20


@dataclass(frozen=True, slots=True)
class Damage:
    """A range of the node's part of a stripe that is not what was protected."""

    within: StripeRange
    why: str


def find_damage(reader: ParityReader, images: Sequence[Image], lanes: Lanes) -> list[Damage]:
    """Find all damage in a round's parity and images, which must not be overwritten meanwhile."""
    return [*_in_images(reader.record, images, None, lanes), *_in_parity(reader, None, lanes)]


def describe(damage: Sequence[Damage]) -> tuple[str, ...]:
    """The first few findings, each once."""
    return tuple(dict.fromkeys(one.why for one in damage))[:DAMAGE_MAX]


def sound_answer(
    reader: ParityReader,
    images: Sequence[Image],
    lacking: str = "",
    within: StripeRange | None = None,
) -> SoundAnswer:
    """The answer to a :class:`SoundRequest`; ``lacking`` says why there are no images."""
    record = reader.record
    chunks, problems = ((), (lacking,)) if lacking else sound_chunks(record, images, within)
    damage = list(_in_parity(reader, within, ONE_LANE))
    stripes = {one.within.stripe for one in damage}
    rows = tuple((row.stripe, row.row) for row in record.rows if row.stripe not in stripes)
    return SoundAnswer(encode_record(record), chunks, rows, (*problems, *describe(damage)))


def sound_chunks(
    record: ParityRecord, images: Sequence[Image], within: StripeRange | None = None
) -> tuple[tuple[int, ...], tuple[str, ...]]:
    """The chunks of the record's holder in which no damage is found, and the findings.

    ``images``: all that it has of the version, in rising order of ranks.
    """
    damage = list(_in_images(record, images, within, ONE_LANE))
    damaged = {one.within.stripe for one in damage}
    stripes = enumerate(record.group.stripes_of(record.holder))
    return tuple(chunk for chunk, stripe in stripes if stripe not in damaged), describe(damage)


def _in_parity(reader: ParityReader, within: StripeRange | None, lanes: Lanes) -> Iterator[Damage]:
    record = reader.record
    tasks = []
    for number, row in enumerate(record.rows):
        if within is None or within.stripe == row.stripe:
            span = range(record.chunk_bytes) if within is None else range(within.start, within.stop)
            tasks += [(number, run) for run in _runs(span, BLOCK_BYTES, record.blocks)]
    for found in lanes.map(lambda task: list(reader.damaged_blocks(*task)), tasks):
        for number, block in found:
            row, start = record.rows[number], block * BLOCK_BYTES
            stop = min(start + BLOCK_BYTES, record.chunk_bytes)
            why = f"row {row.row} of parity on node {record.holder}"
            yield Damage(StripeRange(row.stripe, start, stop), why)


def _in_images(
    record: ParityRecord, images: Sequence[Image], within: StripeRange | None, lanes: Lanes
) -> Iterator[Damage]:
    protected, size = record.of(record.holder), record.chunk_bytes
    stripes = record.group.stripes_of(record.holder)
    wanted = range(protected.nbytes if within is None else 0)
    if within is not None and within.stripe in stripes:
        first = stripes.index(within.stripe) * size
        wanted = range(first + within.start, first + within.stop)
    if [image.rank for image in images] == [row.rank for row in protected.images]:
        found = _damaged_spans(images, protected.images, wanted, lanes)
    else:
        why = "the snapshots here are of other ranks than those that were protected"
        found = [(range(size * len(stripes)), why)]
    for span, why in found:
        for chunk in range(span.start // size, -(-span.stop // size)):
            start, stop = max(span.start - chunk * size, 0), min(span.stop - chunk * size, size)
            yield Damage(StripeRange(stripes[chunk], start, stop), why)


def _damaged_spans(
    images: Sequence[Image], rows: Sequence[ImageRow], wanted: range, lanes: Lanes
) -> list[tuple[range, str]]:
    """Offsets are into all images, one behind the other."""
    found: list[tuple[range, str]] = []
    tasks: list[tuple[ImageReader, int, range]] = []
    end = 0
    for image, row in zip(images, rows, strict=True):
        where = f"rank {image.rank}'s snapshot"
        first, end = end, end + row.nbytes
        if image.view.nbytes != row.nbytes:  # nor is what follows where it was
            found.append((range(first, sum(r.nbytes for r in rows)), f"{where} has another size"))
            break
        if max(first, wanted.start) >= min(end, wanted.stop):
            continue
        affected = range(first, end)  # without its digests, none of it can be verified
        try:
            reader = ImageReader(image.view, where=where)
            if reader.digest != row.digest:
                raise CorruptionError(f"{where} is not the one that was protected")
            layout = reader.header.layout
            data = first + layout.data_offset
            span, affected = range(wanted.start - data, wanted.stop - data), range(first, data)
            tasks += [(reader, data, run) for run in _runs(span, layout.chunk_bytes, layout.chunks)]
            if wanted.start < data:
                reader.verify_sections()
        except (CorruptionError, StateError) as error:
            found.append((affected, str(error)))
    for more in lanes.map(lambda task: list(_damaged_chunks(*task)), tasks):
        found += more
    return found


def _damaged_chunks(reader: ImageReader, data: int, chunks: range) -> Iterator[tuple[range, str]]:
    for chunk in chunks:
        try:
            reader.verify_chunk(chunk)
        except CorruptionError as error:
            start, stop = reader.header.layout.chunk_range(chunk)
            yield range(data + start, data + stop), str(error)


def _runs(span: range, unit_bytes: int, units: int) -> list[range]:
    """The numbers of the units that ``span`` touches, divided into tasks."""
    touched = range(max(span.start // unit_bytes, 0), min(-(-span.stop // unit_bytes), units))
    step = max(1, _TASK_BYTES // unit_bytes)
    return [touched[at : at + step] for at in range(0, len(touched), step)]

"""Fills a node's parity for one round, and fetches only the blocks that it can't reuse."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from itertools import groupby, product

from ftrain.checkpoint.formats.digest import DIGEST_BYTES, NO_DIGEST, digest_of
from ftrain.comms.errors import CorruptionError
from ftrain.snapshot.lanes import BACKGROUND_LANES_MAX, ONE_LANE, Lanes
from ftrain.snapshot.network import Connections, SourceOf
from ftrain.snapshot.parity.layout import BLOCK_BYTES, ParityRecord, ParityWriter
from ftrain.snapshot.parity.reuse import Inputs, ReusableBlocks
from ftrain.snapshot.parity.stripes import Summer, Term, parity_parts
from ftrain.snapshot.source import Source

_RANGE_BLOCKS_MIN = 8  # of one task, which costs a request to each node
_RANGE_BLOCKS_MAX = 32


@dataclass(frozen=True, slots=True)
class _Contribution:
    """Another node's chunk in a row of parity."""

    node: int
    factor: int
    chunk: int
    nbytes: int  # zeros follow
    frozen: bytes  # see FrozenDigests.of_chunk

    def digest(self, block: int) -> bytes:
        return self.frozen[block * DIGEST_BYTES : (block + 1) * DIGEST_BYTES] or NO_DIGEST


class _VerifiedChunk:
    """Fetches whole blocks of a contribution, and compares frozen ones with their digests."""

    def __init__(
        self, record: ParityRecord, part: _Contribution, blocks: Sequence[int], source: Source
    ) -> None:
        self.nbytes = min(part.nbytes, (blocks[-1] + 1) * BLOCK_BYTES)
        self._part = part
        self._blocks = iter(blocks)
        self._chunk = source.chunk(
            record.version, part.chunk, record.chunk_bytes, self.nbytes, blocks[0] * BLOCK_BYTES
        )

    def read_into(self, buffer: memoryview) -> None:
        self._chunk.read_into(buffer)
        digest = self._part.digest(next(self._blocks))
        if digest != NO_DIGEST and digest_of(buffer) != digest:
            node = self._part.node
            raise CorruptionError(f"node {node}: its copy of the frozen parameters is damaged")


def encode(
    writer: ParityWriter,
    reusable: ReusableBlocks,
    source_of: SourceOf | Connections,
    summer: Summer,
    require_current: Callable[[], None],
    lanes: Lanes = ONE_LANE,
) -> None:
    """Finish every block of ``writer``, which ``reusable`` has begun.

    Several ``lanes`` need :class:`Connections`. ``require_current`` raises once the
    round is given up. Raises CorruptionError for damaged frozen data, and whatever the sources
    raise.
    """
    record = writer.record

    def borrow() -> AbstractContextManager[SourceOf]:
        return source_of.lane() if isinstance(source_of, Connections) else nullcontext(source_of)

    with borrow() as first:
        rows = [_contributions(record, row.stripe, row.row, first) for row in record.rows]

    def encode_range(task: tuple[int, range]) -> None:
        number, wanted = task
        missing: dict[int, Inputs] = {}
        for block in wanted:
            require_current()
            inputs = _inputs(rows[number], block)
            if not reusable.reuse(number, block, inputs):
                missing[block] = inputs
        for _, run in groupby(enumerate(missing), lambda pair: pair[1] - pair[0]):
            blocks = [block for _, block in run]  # consecutive: one request to each node
            with borrow() as lane:
                terms = [
                    Term(part.factor, _VerifiedChunk(record, part, blocks, lane(part.node)))
                    for part in rows[number]
                    if part.nbytes > blocks[0] * BLOCK_BYTES
                ]
                for block in blocks:
                    start = block * BLOCK_BYTES
                    summer.fill_next(writer.rows[number][start : start + BLOCK_BYTES], start, terms)
                    reusable.computed(number, block, missing[block])

    every = range(record.blocks)
    size = min(max(len(every) // BACKGROUND_LANES_MAX, _RANGE_BLOCKS_MIN), _RANGE_BLOCKS_MAX)
    ranges = [every[at : at + size] for at in every[::size]]
    lanes.map(encode_range, product(range(len(rows)), ranges))


def _contributions(
    record: ParityRecord, stripe: int, row: int, source_of: SourceOf
) -> list[_Contribution]:
    found = []
    for part in parity_parts(record, stripe, row):
        chunk = record.group.stripes_of(part.node).index(stripe)
        nbytes = min(record.of(part.node).nbytes - chunk * record.chunk_bytes, record.chunk_bytes)
        if nbytes > 0 and part.factor:
            frozen = source_of(part.node).frozen_digests(record.version, chunk, record.chunk_bytes)
            found.append(_Contribution(part.node, part.factor, chunk, nbytes, frozen))
    return found


def _inputs(parts: Sequence[_Contribution], block: int) -> Inputs:
    inputs = tuple((p.factor, p.digest(block)) for p in parts if p.nbytes > block * BLOCK_BYTES)
    return () if any(digest == NO_DIGEST for _, digest in inputs) else inputs

"""Computes a node's parity for one round, from chunks that it fetches from the other nodes.

Each *row* of parity that the node holds is a weighted sum of other nodes' data chunks. It is
computed in *blocks* of 2 MiB. A block whose inputs are all unchanged frozen parameters is taken
from an earlier round instead (``reuse.py``), and its inputs are not fetched.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from itertools import groupby, product

from ftrain.checkpoint.formats.digest import DIGEST_BYTES, NO_DIGEST, digest_of
from ftrain.comms.errors import CorruptionError
from ftrain.snapshot.lanes import BACKGROUND_LANES_MAX, CALLING_THREAD, Lanes
from ftrain.snapshot.network import Connections, SourceOf
from ftrain.snapshot.parity.layout import BLOCK_BYTES, ParityRecord, ParityWriter
from ftrain.snapshot.parity.reuse import Inputs, ReusableBlocks
from ftrain.snapshot.parity.stripes import Summer, Term, parity_parts
from ftrain.snapshot.source import Source

# The number of blocks in one task of a worker thread. Each task costs a request to each node that
# contributes to the row, so tasks should not be too small.
_RANGE_BLOCKS_MIN = 8
_RANGE_BLOCKS_MAX = 32


@dataclass(frozen=True, slots=True)
class _Contribution:
    """Another node's data chunk, as one term of the sum that gives a row of parity."""

    node: int
    factor: int  # the chunk's coefficient in GF(2^8)
    chunk: int  # its index among that node's chunks
    nbytes: int  # how much of the chunk the node's snapshots fill; the rest counts as zeros
    frozen_digests: bytes  # one for each block, as FrozenDigests.of_chunk returns them

    def digest(self, block: int) -> bytes:
        """Return a block's digest if the block holds only frozen data, or else ``NO_DIGEST``."""
        return self.frozen_digests[block * DIGEST_BYTES : (block + 1) * DIGEST_BYTES] or NO_DIGEST


class _VerifiedChunk:
    """Fetches consecutive ``blocks`` of a contribution, and checks the frozen ones.

    Later rounds will reuse the parity wherever the frozen digests are the same. That is only
    correct if the bytes that were encoded really had those digests.
    """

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
        """Read exactly one block. Raise CorruptionError if it does not match its frozen digest."""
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
    lanes: Lanes = CALLING_THREAD,
) -> None:
    """Fill every block of a node's parity. The caller seals ``writer`` afterwards.

    The :class:`Protector` calls this in its round thread, once for each attempt at a round.

    Args:
        writer: the parity slot. Its record says which rows this node holds.
        reusable: the blocks of earlier rounds. Its ``begin`` must have been called with ``writer``.
        source_of: reaches the other nodes. With several worker threads it must be a
            :class:`Connections`, because each thread needs connections of its own.
        summer: computes the sums.
        require_current: raises once the round is cancelled.
        lanes: the worker threads. By default, the calling thread does all the work.

    Raises:
        CorruptionError: an input is damaged. The sources' other errors pass through too.
    """
    record = writer.record

    def borrow_sources() -> AbstractContextManager[SourceOf]:
        return source_of.lane() if isinstance(source_of, Connections) else nullcontext(source_of)

    with borrow_sources() as source:
        contributions = [_contributions(record, row.stripe, row.row, source) for row in record.rows]

    def encode_range(task: tuple[int, range]) -> None:
        index, block_range = task  # `index` is a position in `writer.rows`
        to_compute: dict[int, Inputs] = {}
        for block in block_range:
            require_current()
            inputs = _frozen_inputs(contributions[index], block)
            if not reusable.reuse(index, block, inputs):
                to_compute[block] = inputs

        # A run of consecutive blocks needs only one request to each node.
        for blocks in _consecutive_runs(to_compute):
            with borrow_sources() as source:
                terms = [
                    Term(part.factor, _VerifiedChunk(record, part, blocks, source(part.node)))
                    for part in contributions[index]
                    if part.nbytes > blocks[0] * BLOCK_BYTES
                ]
                for block in blocks:
                    start = block * BLOCK_BYTES
                    summer.fill_next(writer.rows[index][start : start + BLOCK_BYTES], start, terms)
                    reusable.computed(index, block, to_compute[block])

    lanes.map(encode_range, product(range(len(contributions)), _task_ranges(record.blocks)))


def _task_ranges(block_count: int) -> list[range]:
    """Divide a row's blocks into ranges, each of which is one task for a worker thread."""
    blocks = range(block_count)
    even_share = block_count // BACKGROUND_LANES_MAX
    size = min(max(even_share, _RANGE_BLOCKS_MIN), _RANGE_BLOCKS_MAX)
    return [blocks[first : first + size] for first in blocks[::size]]


def _consecutive_runs(blocks: Iterable[int]) -> Iterator[list[int]]:
    """Split ascending block numbers at their gaps: 1, 2, 5 gives [1, 2] and [5]."""
    # Within a run, a block's number minus its position is constant.
    for _, run in groupby(enumerate(blocks), lambda pair: pair[1] - pair[0]):
        yield [block for _, block in run]


def _contributions(
    record: ParityRecord, stripe: int, row: int, source_of: SourceOf
) -> list[_Contribution]:
    """List the nonzero terms of a row of parity, and ask their nodes for the frozen digests."""
    contributions = []
    for part in parity_parts(record, stripe, row):
        chunk = record.group.stripes_of(part.node).index(stripe)
        nbytes = min(record.of(part.node).nbytes - chunk * record.chunk_bytes, record.chunk_bytes)
        if nbytes > 0 and part.factor:
            digests = source_of(part.node).frozen_digests(record.version, chunk, record.chunk_bytes)
            contributions.append(_Contribution(part.node, part.factor, chunk, nbytes, digests))
    return contributions


def _frozen_inputs(parts: Sequence[_Contribution], block: int) -> Inputs:
    """Return the factor and digest of each input to a block, or () unless all are frozen."""
    start = block * BLOCK_BYTES
    inputs = tuple((part.factor, part.digest(block)) for part in parts if part.nbytes > start)
    return () if any(digest == NO_DIGEST for _, digest in inputs) else inputs

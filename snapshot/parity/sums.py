"""Lets another node compute a sum over a stripe, so that only the result crosses this node's link.

Rebuilds and repairs both decode in this way. Three kinds of node take part:

1. The *requester* sends a :class:`SumRequest` to one of the nodes that hold an input
   (:func:`fetch_sum`).
2. That node, the *decoder*, fetches the same range of the other inputs, and streams their weighted
   sum back block by block (:func:`summed_blocks`).
3. The other nodes serve their parts like any chunk (``chunks.py``).

Nothing is hashed on the way. If the result is wrong, :func:`damaged_inputs` finds the cause.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Sequence

from ftrain.checkpoint.formats.header import PAGE_BYTES
from ftrain.comms.errors import PeerLostError
from ftrain.comms.protocol.messages import RoundId
from ftrain.comms.transport.bulk import WINDOW_BYTES
from ftrain.snapshot.erasure.engines import engine
from ftrain.snapshot.network import Connections, Network
from ftrain.snapshot.parity.layout import BLOCK_BYTES, ParityRecord
from ftrain.snapshot.parity.stripes import Chunk, Part, Summer, Term
from ftrain.snapshot.parity.survivors import has_part
from ftrain.snapshot.protocol.messages import StripeRange, SumInput, SumRequest

# A range is summed in about this many blocks or more, so that the first blocks leave the decoder
# while the inputs of later ones still arrive. The lower limit on a block's size takes precedence.
_BLOCKS_MIN = 32
_BLOCK_BYTES_MIN = 64 << 10
# With small snapshots, each of a decoder's receive buffers is limited to this fraction of a chunk.
_BUFFERS_PER_CHUNK = 128


def fetch_sum(
    connections: Connections,
    record: ParityRecord,
    within: StripeRange,
    parts: Sequence[Part],
    node: int,
    target: memoryview,
    on_block: Callable[[int], None] = lambda nbytes: None,
) -> None:
    """Have ``node`` compute the sum of ``parts`` over ``within``, and receive it into ``target``.

    The result is not verified. ``on_block`` is called with the size of each portion that arrives.
    Raises an FtrainError if the decoder or any of its inputs fails.
    """
    inputs = tuple(
        SumInput(part.factor, part.node, connections.address_of(part.node)) for part in parts
    )
    block_bytes = len(target) // _BLOCKS_MIN
    block_bytes += -block_bytes % PAGE_BYTES  # round up to whole pages
    block_bytes = min(max(block_bytes, _BLOCK_BYTES_MIN), BLOCK_BYTES)
    read_bytes = 2 * block_bytes

    round_ = RoundId(record.epoch, record.round)
    with connections.lane() as source_of:
        chunk = source_of(node).sum(round_, within, inputs, block_bytes)
        for start in range(0, len(target), read_bytes):
            block = target[start : start + read_bytes]
            try:
                chunk.read_into(block)
            except PeerLostError as error:
                nodes = ", ".join(str(part.node) for part in parts)
                raise PeerLostError(f"{error}, while it decoded from nodes {nodes}") from None
            on_block(len(block))


def damaged_inputs(
    connections: Connections, record: ParityRecord, within: StripeRange, nodes: Iterable[int]
) -> dict[int, tuple[str, ...]]:
    """Have each of ``nodes`` hash its part of ``within``, and return those with a bad part.

    The result maps a node to descriptions of what is damaged or missing there. Raises an
    FtrainError if a node does not answer.
    """
    round_ = RoundId(record.epoch, record.round)
    with connections.lane() as source_of:
        answers = {node: source_of(node).sound(round_, node, within) for node in nodes}
    return {
        node: answer.damage or (f"node {node}: {answer.reason}",)
        for node, answer in answers.items()
        if not has_part(record.group, node, answer, within.stripe)
    }


def summed_blocks(
    network: Network, record: ParityRecord, request: SumRequest, own: Chunk
) -> Generator[memoryview]:
    """Compute the sum that :func:`fetch_sum` has requested, and yield it block by block.

    This runs on the decoder, in a sending thread of its :class:`ChunkServer`. ``own`` is the
    decoder's own part, opened at the start of the range. Each block is valid only until the next
    one is requested.
    """
    group = record.group
    block_bytes = request.block_bytes
    stripe = request.within.stripe
    start = request.within.start
    stop = request.within.stop
    addresses = {term.node: term.address for term in request.inputs if term.node != record.holder}
    holders = group.holders(stripe)

    # If the socket buffers could hold much of the state, the inputs would occupy the links before
    # any sum leaves. So small snapshots get small buffers, and for large ones the kernel chooses.
    buffer_bytes = max(record.chunk_bytes // _BUFFERS_PER_CHUNK, _BLOCK_BYTES_MIN)
    buffer_bytes = buffer_bytes if buffer_bytes < WINDOW_BYTES else 0
    connections = Connections(
        network, addresses.__getitem__, urgent=True, buffer_bytes=buffer_bytes
    )

    with connections.lane() as source_of:
        # Connect to all nodes first, before the requested data fills the link.
        sources = {node: source_of(node) for node in addresses}
        terms = []
        for term in request.inputs:
            if term.node not in sources:
                chunk = own
            elif term.node in holders:  # that node's part is parity
                row = holders.index(term.node)
                chunk = sources[term.node].row(request.round, stripe, row, stop, start)
            else:
                index = group.stripes_of(term.node).index(stripe)
                end = min(stop, record.of(term.node).nbytes - index * record.chunk_bytes)
                if end <= start:
                    continue  # That node's snapshots end before the range, so the term is zero.
                chunk = sources[term.node].chunk(
                    record.version, index, record.chunk_bytes, end, start
                )
            terms.append(Term(term.factor, chunk))

        summer = Summer(engine().engine)
        for offset in range(start, stop, block_bytes):
            yield summer.next_block(offset, min(block_bytes, stop - offset), terms)

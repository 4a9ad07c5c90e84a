"""Has another node add up a range of a stripe, so that only the result crosses this node's link."""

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

_BLOCKS_MIN = 32  # of a range: the first ones leave the node while later inputs arrive
_BLOCK_BYTES_MIN = 64 << 10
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
    """Fill ``target`` with the unverified sum that ``node`` computes. Raises FtrainError."""
    inputs = tuple(SumInput(p.factor, p.node, connections.address_of(p.node)) for p in parts)
    size = len(target) // _BLOCKS_MIN
    size = min(max(size + -size % PAGE_BYTES, _BLOCK_BYTES_MIN), BLOCK_BYTES)
    with connections.lane() as source_of:
        chunk = source_of(node).sum(RoundId(record.epoch, record.round), within, inputs, size)
        for start in range(0, len(target), 2 * size):
            try:
                chunk.read_into(block := target[start : start + 2 * size])
            except PeerLostError as error:
                nodes = ", ".join(str(part.node) for part in parts)
                raise PeerLostError(f"{error}, while it decoded from nodes {nodes}") from None
            on_block(len(block))


def damaged_inputs(
    connections: Connections, record: ParityRecord, within: StripeRange, nodes: Iterable[int]
) -> dict[int, tuple[str, ...]]:
    """Map each node whose part of a range is damaged to the findings.  Raises FtrainError."""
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
) -> Generator[memoryview, None, None]:
    """The other end of :func:`fetch_sum`. Each block is valid until the next one is drawn.

    ``own`` is this node's part, from the start of the range on.
    """
    group, size = record.group, request.block_bytes
    stripe, start, stop = request.within.stripe, request.within.start, request.within.stop
    addresses = {one.node: one.address for one in request.inputs if one.node != record.holder}
    holders = group.holders(stripe)
    # If socket buffers can hold much of the state, the inputs take the links before any sum leaves.
    ahead = max(record.chunk_bytes // _BUFFERS_PER_CHUNK, _BLOCK_BYTES_MIN)
    ahead = ahead if ahead < WINDOW_BYTES else 0
    inputs = Connections(network, addresses.__getitem__, urgent=True, buffer_bytes=ahead)
    with inputs.lane() as source_of:
        sources = {node: source_of(node) for node in addresses}  # connect before the link fills
        terms = []
        for one in request.inputs:
            chunk = own
            if one.node in sources and one.node in holders:
                row = holders.index(one.node)
                chunk = sources[one.node].row(request.round, stripe, row, stop, start)
            elif one.node in sources:
                number = group.stripes_of(one.node).index(stripe)
                end = min(stop, record.of(one.node).nbytes - number * record.chunk_bytes)
                if end <= start:
                    continue  # zeros
                chunk = sources[one.node].chunk(
                    record.version, number, record.chunk_bytes, end, start
                )
            terms.append(Term(one.factor, chunk))
        summer = Summer(engine().engine)
        for at in range(start, stop, size):
            yield summer.next_block(at, min(size, stop - at), terms)

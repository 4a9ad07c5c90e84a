"""Serves this node's snapshots and parity to the snapshot managers of other nodes.

This is the server for the requests that ``snapshot/source.py`` sends. Other nodes fetch data chunks
to encode their parity. For a rebuild or a repair they also fetch parity chunks, ask which parts are
undamaged, and have this node decode a range (``sums.py``).

In identifiers, a ``version`` is a snapshot's ID, and an ``image`` is one rank's snapshot. To *pin*
a slot is to keep the ranks from overwriting it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial

import xxhash

from ftrain.checkpoint.formats.header import PAGE_BYTES, sealed_header
from ftrain.comms.errors import (
    CorruptionError,
    FtrainError,
    StateError,
)
from ftrain.comms.host.process import run_in_background
from ftrain.comms.protocol.messages import RoundId, VersionId
from ftrain.comms.transport.channel import Channel
from ftrain.snapshot.digest_index import DigestIndex
from ftrain.snapshot.lanes import Lanes
from ftrain.snapshot.network import Network
from ftrain.snapshot.node_row import ImageRow, NodeRow
from ftrain.snapshot.parity.bundle import Bundle
from ftrain.snapshot.parity.damage import sound_answer
from ftrain.snapshot.parity.frozen_digests import FrozenDigests
from ftrain.snapshot.parity.layout import BLOCK_BYTES, ParityRecord
from ftrain.snapshot.parity.slots import ParitySlots
from ftrain.snapshot.parity.stripes import BundleChunk
from ftrain.snapshot.parity.sums import summed_blocks
from ftrain.snapshot.progress import heartbeats
from ftrain.snapshot.protocol.messages import (
    BundleAnswer,
    BundleRequest,
    ChunkAnswer,
    ChunkRequest,
    DigestRequest,
    FrozenAnswer,
    FrozenRequest,
    RowRequest,
    SoundAnswer,
    SoundRequest,
    SumRequest,
    Working,
)
from ftrain.snapshot.store import Image, Place, SlotStore, places_of

_HASH_BYTES = 8 << 20  # hashed at a time, and sent while they are still in the CPU's cache
# The number of sending threads is in effect unlimited. A node that computes a sum reads from
# several senders in step, so one request that waits for a thread could hold up the others.
_SENDERS = 1 << 14

# The requests that are answered with a stream of bytes.
_DataRequest = ChunkRequest | DigestRequest | RowRequest | SumRequest
Request = _DataRequest | BundleRequest | FrozenRequest | SoundRequest


def own_images(store: SlotStore, version: VersionId) -> list[Image]:
    """Return the local ranks' snapshots of ``version``, in rank order.

    Raises StateError if one is missing, or if its header is damaged or not sealed.
    """
    return [image for image, _ in _images_with_digests(store, version)]


def _images_with_digests(store: SlotStore, version: VersionId) -> list[tuple[Image, str]]:
    """Return the snapshots of :func:`own_images`, each with the digest of its header."""
    ranks = [rank for rank, _ in _sealed_places(store, version)]
    try:
        return [(image, _header_digest(image)) for image in store.images(version, ranks)]
    except CorruptionError as error:
        raise StateError(str(error)) from None


def node_row(store: SlotStore, node: int, version: VersionId) -> NodeRow:
    """List the sizes and digests of this node's snapshots. Raises as :func:`own_images` does.

    Only the headers are read, because parsing a large model's index would take longer than all the
    rest. The scrubber finds damage beyond the headers.
    """
    images = _images_with_digests(store, version)
    rows = tuple(ImageRow(image.rank, image.view.nbytes, digest) for image, digest in images)
    return NodeRow(node, rows)


def _sealed_places(store: SlotStore, version: VersionId) -> list[Place]:
    """Return ``(rank, slot)`` for each rank, in order. Raise StateError if a rank has no slot."""
    slots = dict(store.custody.sealed(version))
    if not slots or not slots.keys() >= set(store.custody.local_ranks):
        raise StateError(
            f"step {version.step} of generation {version.epoch} is incomplete on this node"
        )
    return sorted(slots.items())


def _header_digest(image: Image) -> str:
    """Return the digest of a sealed header, or raise StateError or CorruptionError."""
    return sealed_header(image.view, f"rank {image.rank}'s snapshot").digest


class ChunkServer:
    """Answers other snapshot managers' requests for this node's snapshots and parity.

    The snapshot manager owns one instance, whose methods run in its event loop. Hashing and sending
    run in threads. The :class:`Scrubber` also uses it, to reach the same memory.

    Args:
        node: this node's number.
        network: reaches the nodes that hold the other inputs of a sum. Without it, sums are
            refused.
    """

    def __init__(
        self, store: SlotStore, slots: ParitySlots, node: int, network: Network | None = None
    ) -> None:
        self.network = network
        self.lanes = Lanes("ftrain-hash", store.cores.beside_training)
        self._store = store
        self._slots = slots
        self._node = node
        self._digest_index = DigestIndex(store)
        self._pool = ThreadPoolExecutor(_SENDERS, "ftrain-send", run_in_background)
        self._frozen_digests = FrozenDigests(store.blocks, self._pool, self.lanes)
        # Caches `_protected_sizes` for the snapshot that was pinned last: its ID and its slots, and
        # then the sizes by rank.
        self._sizes: tuple[object, dict[int, int]] = None, {}

    def close(self) -> None:
        """Shut down the threads without interrupting running work."""
        self._pool.shutdown(wait=False, cancel_futures=True)
        self.lanes.close()

    async def serve(self, channel: Channel, request: Request) -> None:
        """Answer one request. The manager calls this for one request of a connection at a time.

        Snapshots are pinned while they are sent. Parity is not, and a newer round may overwrite it
        meanwhile, so a node that decodes from parity must verify its result.
        """
        if isinstance(request, BundleRequest):
            await channel.send(self._answer_bundle(request))
        elif isinstance(request, SoundRequest):
            # Hashing may take longer than the other node's timeout. It can't get stuck, so the
            # heartbeats need no proof of progress.
            with heartbeats(lambda: channel.post(Working())):
                answer = await self._answer_sound(request)
            await channel.send(answer)
        elif isinstance(request, FrozenRequest):
            with heartbeats(lambda: channel.post(Working())):
                digests = await self._answer_frozen(request)
            await channel.send(digests)
        else:
            await self._send_data(channel, request)

    def _answer_bundle(self, request: BundleRequest) -> BundleAnswer:
        """List this node's snapshots, for a node that is about to encode them."""
        try:
            images = node_row(self._store, self._node, request.version).images
        except StateError as error:
            return BundleAnswer((), (), (), str(error))
        return BundleAnswer(
            tuple(image.rank for image in images),
            tuple(image.nbytes for image in images),
            tuple(image.digest for image in images),
        )

    async def _answer_frozen(self, request: FrozenRequest) -> FrozenAnswer:
        """Return the digests of a chunk's frozen data, by which an encoder reuses older parity."""
        try:
            with self.pinned(request.version) as images:
                digests = await self._frozen_digests.of_chunk(
                    images, request.chunk, request.chunk_bytes
                )
        except (StateError, CorruptionError) as error:
            return FrozenAnswer(b"", str(error))
        return FrozenAnswer(digests)

    async def _send_data(self, channel: Channel, request: _DataRequest) -> None:
        """Send a :class:`ChunkAnswer`, and then the requested bytes unless it is a refusal."""
        with ExitStack() as pins:
            try:
                data = self._views_for(request, pins)
            except (StateError, CorruptionError) as error:
                await channel.send(ChunkAnswer(str(error)))
                return
            await channel.send(ChunkAnswer())

            # Only a parity round's requests are not urgent. They get a digest, because an error in
            # transit would enter the parity unnoticed. The other requesters verify their results.
            urgent = not isinstance(request, ChunkRequest) or request.urgent
            views = data if urgent else _with_digest(data)
            try:
                await channel.send_data_by(self._pool, views, urgent, raw=True)
            except FtrainError:
                # Either this connection failed, or an input to a sum did. A raw stream can't carry
                # an error, so the requester has to find out which node is at fault.
                channel.close()

    def _views_for(self, request: _DataRequest, pins: ExitStack) -> Iterable[memoryview]:
        """Return the buffers to send. They stay valid until ``pins`` is closed."""
        if isinstance(request, DigestRequest):
            image, data = self._digest_index.find(request.version, request.chunk)
            places = places_of([image])
            self._store.custody.pin(places)
            pins.callback(self._store.custody.unpin, places)
            return [data]
        if isinstance(request, SumRequest):
            return self._views_for_sum(request, pins)
        if isinstance(request, RowRequest):
            row = self._slots.reader(request.round).row(request.stripe, request.row)
            bundle = Bundle({0: row}, len(row))  # a bundle whose only chunk is the row
            chunk = 0
        elif request.chunk < 0 or request.chunk_bytes < 1:
            raise StateError(f"there is no chunk {request.chunk} of {request.chunk_bytes} bytes")
        else:
            images = pins.enter_context(self.pinned(request.version))
            bundle = Bundle({image.rank: image.view for image in images}, request.chunk_bytes)
            chunk = request.chunk
        return list(bundle.pieces(chunk, request.start, request.nbytes))

    def _views_for_sum(self, request: SumRequest, pins: ExitStack) -> Iterable[memoryview]:
        """Check a request for a sum, and return its blocks. The sending thread computes them."""
        record = self._slots.reader(request.round).record
        within = request.within
        group = record.group
        factors = {term.node: term.factor for term in request.inputs}

        is_range_valid = (
            0 <= within.stripe < len(group.nodes)
            and 0 <= within.start < within.stop <= record.chunk_bytes
            and PAGE_BYTES <= request.block_bytes <= BLOCK_BYTES
        )
        are_inputs_valid = len(factors) == len(request.inputs) and all(
            node in group.nodes and 0 <= factor < 256 for node, factor in factors.items()
        )
        if self.network is None or not is_range_valid or not are_inputs_valid:
            raise StateError(f"{within} of nodes {sorted(factors)} can't be added up")

        bundle, chunk = pins.enter_context(self.part(record, within.stripe))
        # If the sum is just this node's part, as in a group of two nodes, send that as it is.
        if factors == {self._node: 1} and within.stop <= bundle.present(chunk):
            return list(bundle.pieces(chunk, within.start, within.stop))
        own = BundleChunk(bundle, chunk, within.start)
        return pins.enter_context(closing(summed_blocks(self.network, record, request, own)))

    @contextmanager
    def part(self, record: ParityRecord, stripe: int) -> Iterator[tuple[Bundle, int]]:
        """Yield this node's data or parity of a stripe, as a writable bundle and a chunk number.

        Raises StateError if the node does not have that part.
        """
        parity_stripes = [row.stripe for row in record.rows]
        if stripe in parity_stripes:
            round_ = RoundId(record.epoch, record.round)
            row = self._slots.writable(round_, parity_stripes.index(stripe))
            yield Bundle({0: row}, len(row)), 0
            return
        with self.pinned(record.version) as images:
            bundle = Bundle({image.rank: image.view for image in images}, record.chunk_bytes)
            yield bundle, record.group.stripes_of(self._node).index(stripe)

    async def _answer_sound(self, request: SoundRequest) -> SoundAnswer:
        """List this node's parts of a round, without those that are damaged in the given range."""
        try:
            reader = self._slots.reader(request.round)
        except StateError as error:
            return SoundAnswer(b"", (), (), (), str(error))
        if request.lost not in reader.record.group.nodes:
            return SoundAnswer(b"", (), (), (), f"node {request.lost} is of another group")

        # A rebuild reads only some of the parity, so it may miss damage that later rounds would
        # carry along. Those rounds must therefore hash what they reuse.
        self._slots.reusable.recheck()
        with ExitStack() as pins:
            try:
                images = pins.enter_context(self.pinned(reader.record.version))
                why_missing = ""
            except StateError as error:  # The parity is still of use without the snapshots.
                images = []
                why_missing = str(error)
            work = partial(sound_answer, reader, images, why_missing, request.within)
            return await asyncio.get_running_loop().run_in_executor(self._pool, work)

    @contextmanager
    def pinned(self, version: VersionId) -> Iterator[list[Image]]:
        """Pin and yield this node's snapshots of ``version``; StateError if one is missing."""
        store = self._store
        places = _sealed_places(store, version)
        if self._sizes[0] != (version, places):
            self._sizes = (version, places), self._protected_sizes(version)
        sizes = self._sizes[1]

        # A slot may be larger than the snapshot in it.
        images = [
            Image(rank, True, store.view(rank, slot)[: sizes.get(rank)], (rank, slot))
            for rank, slot in places
        ]
        store.custody.pin(places)
        try:
            yield images
        finally:
            store.custody.unpin(places)

    def _protected_sizes(self, version: VersionId) -> dict[int, int]:
        """Return the size of each rank's snapshot.

        The parity record is preferred to the headers, so that a damaged header can be repaired.
        """
        rounds = [held.round for held in self._slots.held() if held.version == version]
        if rounds:
            own = self._slots.reader(rounds[-1]).record.of(self._node)
        else:
            own = node_row(self._store, self._node, version)
        return {row.rank: row.nbytes for row in own.images}

    def writable(self, image: Image) -> memoryview:
        """Return the whole slot of a snapshot that :meth:`pinned` has yielded."""
        assert image.place is not None
        return self._store.view(*image.place)


def _with_digest(pieces: Iterable[memoryview]) -> Iterator[memoryview]:
    """Yield the bytes of ``pieces``, followed by one digest of them all."""
    digest = xxhash.xxh3_128()
    for piece in pieces:
        for start in range(0, len(piece), _HASH_BYTES):
            block = piece[start : start + _HASH_BYTES]
            digest.update(block)
            yield block
    yield memoryview(digest.digest())

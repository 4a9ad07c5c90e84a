"""Serves ranges of this node's images and parity, and sums of them, to other nodes' managers."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial

import xxhash

from ftrain._compat import moved_names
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

_HASH_BYTES = 8 << 20  # sent while they are in the cache
_SENDERS = 1 << 14  # in effect no limit: a request that waits for a thread may hold up another

_DataRequest = ChunkRequest | DigestRequest | RowRequest | SumRequest
Request = _DataRequest | BundleRequest | FrozenRequest | SoundRequest


def own_images(store: SlotStore, version: VersionId) -> list[Image]:
    """The whole images of a version on this node, in rising order of ranks; StateError if they are
    not all here, or no longer say of themselves that they are whole."""
    return [image for image, _ in _own(store, version)]


def _own(store: SlotStore, version: VersionId) -> list[tuple[Image, str]]:
    """The images of :func:`own_images`, each with the digest of its header."""
    ranks = [rank for rank, _ in _sealed_places(store, version)]
    try:
        return [(image, _digest(image)) for image in store.images(version, ranks)]
    except CorruptionError as error:
        raise StateError(str(error)) from None


def node_row(store: SlotStore, node: int, version: VersionId) -> NodeRow:
    """What of a version is protected on this node; raises as :func:`own_images` does.

    Only headers are looked at, as the index of a large model takes longer to read than all the
    rest; what was damaged behind a sound header is found by the scrubber.
    """
    rows = [(i.rank, i.view.nbytes, digest) for i, digest in _own(store, version)]
    return NodeRow(node, tuple(ImageRow(*row) for row in rows))


def _sealed_places(store: SlotStore, version: VersionId) -> list[Place]:
    """One slot for each rank, in rising order."""
    slots = dict(store.custody.sealed(version))
    if not slots or not slots.keys() >= set(store.custody.local_ranks):
        raise StateError(
            f"step {version.step} of generation {version.epoch} is incomplete on this node"
        )
    return sorted(slots.items())


def _digest(image: Image) -> str:
    """The digest of an image's header; StateError or CorruptionError unless sealed and whole."""
    return sealed_header(image.view, f"rank {image.rank}'s snapshot").digest


class ChunkServer:
    """Answers other nodes' managers, one request of a connection after the other.

    ``network`` reaches the inputs of the sums that it is asked for.
    """

    def __init__(
        self, store: SlotStore, slots: ParitySlots, node: int, network: Network | None = None
    ) -> None:
        self.network = network
        self.lanes = Lanes("ftrain-hash", store.cores.beside_training)
        self._store = store
        self._slots = slots
        self._node = node
        self._index = DigestIndex(store)
        self._pool = ThreadPoolExecutor(_SENDERS, "ftrain-send", run_in_background)
        self._frozen = FrozenDigests(store.blocks, self._pool, self.lanes)
        self._sizes: tuple[object, dict[int, int]] = None, {}  # of the images that were served last

    def close(self) -> None:
        """Shut down the threads without interrupting running work."""
        self._pool.shutdown(wait=False, cancel_futures=True)
        self.lanes.close()

    async def serve(self, channel: Channel, request: Request) -> None:
        """Answer one request. The images that are sent can't be overwritten meanwhile; parity can,
        so whoever uses it verifies the result."""
        if isinstance(request, BundleRequest):
            await channel.send(self._bundle(request))
        elif isinstance(request, SoundRequest):
            with heartbeats(lambda: channel.post(Working())):  # hashing memory can't get stuck
                answer = await self._sound(request)
            await channel.send(answer)
        elif isinstance(request, FrozenRequest):
            with heartbeats(lambda: channel.post(Working())):
                digests = await self._frozen_digests(request)
            await channel.send(digests)
        else:
            await self._send(channel, request)

    def _bundle(self, request: BundleRequest) -> BundleAnswer:
        try:
            images = node_row(self._store, self._node, request.version).images
        except StateError as error:
            return BundleAnswer((), (), (), str(error))
        return BundleAnswer(
            tuple(image.rank for image in images),
            tuple(image.nbytes for image in images),
            tuple(image.digest for image in images),
        )

    async def _frozen_digests(self, request: FrozenRequest) -> FrozenAnswer:
        try:
            with self.pinned(request.version) as images:
                digests = await self._frozen.of_chunk(images, request.chunk, request.chunk_bytes)
        except (StateError, CorruptionError) as error:
            return FrozenAnswer(b"", str(error))
        return FrozenAnswer(digests)

    async def _send(self, channel: Channel, request: _DataRequest) -> None:
        with ExitStack() as pins:
            try:
                blocks = self._blocks(request, pins)
            except (StateError, CorruptionError) as error:
                await channel.send(ChunkAnswer(str(error)))
                return
            await channel.send(ChunkAnswer())
            urgent = not isinstance(request, ChunkRequest) or request.urgent
            views = blocks if urgent else _with_digest(blocks)
            try:
                await channel.send_data_by(self._pool, views, urgent, raw=True)
            except FtrainError:  # also of an input to a sum: whoever asked finds out which
                channel.close()

    def _blocks(self, request: _DataRequest, pins: ExitStack) -> Iterable[memoryview]:
        if isinstance(request, DigestRequest):
            image, data = self._index.find(request.version, request.chunk)
            self._store.custody.pin(places := places_of([image]))
            pins.callback(self._store.custody.unpin, places)
            return [data]
        if isinstance(request, SumRequest):
            return self._sum(request, pins)
        if isinstance(request, RowRequest):
            row = self._slots.reader(request.round).row(request.stripe, request.row)
            bundle, chunk = Bundle({0: row}, len(row)), 0
        elif request.chunk < 0 or request.chunk_bytes < 1:
            raise StateError(f"there is no chunk {request.chunk} of {request.chunk_bytes} bytes")
        else:
            images = pins.enter_context(self.pinned(request.version))
            bundle = Bundle({image.rank: image.view for image in images}, request.chunk_bytes)
            chunk = request.chunk
        return list(bundle.pieces(chunk, request.start, request.nbytes))

    def _sum(self, request: SumRequest, pins: ExitStack) -> Iterable[memoryview]:
        record, within = self._slots.reader(request.round).record, request.within
        group, factors = record.group, {one.node: one.factor for one in request.inputs}
        if not (
            self.network is not None
            and 0 <= within.stripe < len(group.nodes)
            and 0 <= within.start < within.stop <= record.chunk_bytes
            and PAGE_BYTES <= request.block_bytes <= BLOCK_BYTES
            and len(factors) == len(request.inputs)
            and all(node in group.nodes and 0 <= factor < 256 for node, factor in factors.items())
        ):
            raise StateError(f"{within} of nodes {sorted(factors)} can't be added up")
        bundle, chunk = pins.enter_context(self.part(record, within.stripe))
        if factors == {self._node: 1} and within.stop <= bundle.present(chunk):  # a mirror
            return list(bundle.pieces(chunk, within.start, within.stop))
        own = BundleChunk(bundle, chunk, within.start)
        return pins.enter_context(closing(summed_blocks(self.network, record, request, own)))

    @contextmanager
    def part(self, record: ParityRecord, stripe: int) -> Iterator[tuple[Bundle, int]]:
        """This node's data or parity in a stripe, as a chunk of a writable bundle; StateError."""
        rows = [row.stripe for row in record.rows]
        if stripe in rows:
            row = self._slots.writable(RoundId(record.epoch, record.round), rows.index(stripe))
            yield Bundle({0: row}, len(row)), 0
            return
        with self.pinned(record.version) as images:
            bundle = Bundle({image.rank: image.view for image in images}, record.chunk_bytes)
            yield bundle, record.group.stripes_of(self._node).index(stripe)

    async def _sound(self, request: SoundRequest) -> SoundAnswer:
        try:
            reader = self._slots.reader(request.round)
        except StateError as error:
            return SoundAnswer(b"", (), (), (), str(error))
        if request.lost not in reader.record.group.nodes:
            return SoundAnswer(b"", (), (), (), f"node {request.lost} is of another group")
        self._slots.reusable.recheck()  # a rebuild does not read all parity that later rounds keep
        with ExitStack() as pins:
            try:
                images, lacking = pins.enter_context(self.pinned(reader.record.version)), ""
            except StateError as error:
                images, lacking = [], str(error)
            work = partial(sound_answer, reader, images, lacking, request.within)
            return await asyncio.get_running_loop().run_in_executor(self._pool, work)

    @contextmanager
    def pinned(self, version: VersionId) -> Iterator[list[Image]]:
        """This node's images of a version, which are not overwritten meanwhile; StateError."""
        store, places = self._store, _sealed_places(self._store, version)
        if self._sizes[0] != (version, places):
            self._sizes = (version, places), self._protected_sizes(version)
        sizes = self._sizes[1]
        images = [Image(p[0], True, store.view(*p)[: sizes.get(p[0])], p) for p in places]
        store.custody.pin(places)
        try:
            yield images
        finally:
            store.custody.unpin(places)

    def _protected_sizes(self, version: VersionId) -> dict[int, int]:
        """Image sizes by rank, from the parity record if there is one: a header may be damaged."""
        rounds = [held.round for held in self._slots.held() if held.version == version]
        if rounds:
            own = self._slots.reader(rounds[-1]).record.of(self._node)
        else:
            own = node_row(self._store, self._node, version)
        return {row.rank: row.nbytes for row in own.images}

    def writable(self, image: Image) -> memoryview:
        """The slot of one of :meth:`pinned`'s images."""
        assert image.place is not None
        return self._store.view(*image.place)


def _with_digest(pieces: Iterable[memoryview]) -> Iterator[memoryview]:
    digest = xxhash.xxh3_128()
    for piece in pieces:
        for start in range(0, len(piece), _HASH_BYTES):
            digest.update(block := piece[start : start + _HASH_BYTES])
            yield block
    yield memoryview(digest.digest())


__getattr__ = moved_names(__name__)

"""A restoring rank's view of other nodes' snapshots.

The rank itself fetches only each image's header, index and chunk table.  The chunks that it needs
come through its node's snapshot manager, which fetches each of them once for all local ranks.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from functools import partial

from ftrain.checkpoint.formats.header import ImageState
from ftrain.checkpoint.formats.image import ImageReader
from ftrain.checkpoint.formats.segment_reader import ReadsAhead
from ftrain.comms.environment import RankContext
from ftrain.comms.errors import CorruptionError, PeerLostError, RemoteProtocolError, StateError
from ftrain.comms.protocol.messages import NodePlace, RestorePlan, VersionId
from ftrain.comms.transport.channel import Identity
from ftrain.runtime.step.restore.restoration import Found
from ftrain.snapshot.client import OpenedImage, SnapshotClient
from ftrain.snapshot.fetch import fetch_images
from ftrain.snapshot.protocol.messages import ChunkId, Peer

_DONORS_MAX = 16  # that one chunk may come from
# Chunks that are fetched while the rank copies one: two for each of a node's 16 lanes, because all
# of its ranks may want the same chunks.
_AHEAD_MAX = 32

_Fetch = Callable[[str, Sequence[ChunkId]], memoryview]


class Donors:
    """Gives the images of one other node after the other, as a restore needs them.

    A node that can't help is passed over; ``lost`` is the last one that could not be reached.
    ``damage`` and ``sources`` name damaged chunks that another donor replaced, and those donors.
    With ``spread``, chunks are fetched from all nodes that hold them.
    """

    def __init__(
        self,
        context: RankContext,
        plan: RestorePlan,
        version: VersionId,
        client: SnapshotClient,
        *,
        spread: bool,
    ) -> None:
        self.lost: PeerLostError | None = None
        self.damage: list[str] = []
        self.sources: list[str] = []
        self._context = context
        self._version = version
        self._client = client
        self._lock = threading.Lock()  # several readers fetch
        places = _order(context, plan)
        rebuilding = {rebuild.node for rebuild in plan.rebuilds}
        self._helpers = [p for p in places if p.node not in rebuilding] if spread else []
        # With the ranks to ask for; none: all.
        self._places: list[tuple[NodePlace, tuple[int, ...]]] = [(place, ()) for place in places]

    def prefer(self, rank: int, neighbour: int) -> None:
        """Begin at the node of ``neighbour``, with nothing but the small state of ``rank``."""
        self._places.sort(
            key=lambda one: not 0 <= neighbour - one[0].first_rank < one[0].local_world
        )
        self._places[:0] = [(place, (rank,)) for place, _ in self._places[:1]]

    def __call__(self) -> Found:
        """The images of the next node that has some; empty when there is none left."""
        context, version = self._context, self._version
        identity = Identity(context.job_id, "rank", context.node, context.incarnation)
        secret = bytes.fromhex(context.secret)
        while self._places:
            place, ranks = self._places.pop(0)
            try:
                found = fetch_images(
                    place.smp_address,
                    version,
                    identity,
                    secret,
                    ranks,
                    heads=True,
                    on_progress=self._client.on_progress,
                )
            except PeerLostError as error:
                self.lost = error
                self._helpers = [helper for helper in self._helpers if helper is not place]
            except StateError, RemoteProtocolError:
                continue
            else:
                return readable(context, version, found, place.node, partial(self._fetch, place))
        return []

    def _fetch(self, owner: NodePlace, what: str, chunks: Sequence[ChunkId]) -> memoryview:
        """The first of ``chunks``, verified; CorruptionError if no donor supplies it."""
        places = [owner, *(p for p in self._helpers[:_DONORS_MAX] if p is not owner)]
        donors = [Peer(place.node, place.incarnation, place.smp_address) for place in places]
        answer, data = self._client.fetch_chunk(self._version, chunks, donors[:_DONORS_MAX])
        damage = [
            f"{what if node == owner.node else f'the copy on node {node} of {what}'} does not "
            "match its digest: take another copy"
            for node in answer.damaged
        ]
        if data is None:
            if answer.lost:
                self.lost = PeerLostError(answer.lost)
            why = answer.lost or "no node holds it any more"
            raise CorruptionError(damage[0] if damage else f"{what} can't be fetched: {why}")
        if damage:
            source = f"step {self._version.step} in the memory of node {answer.node}"
            with self._lock:
                self.damage += damage
                if source not in self.sources:
                    self.sources.append(source)
        return data


def _order(context: RankContext, plan: RestorePlan) -> list[NodePlace]:
    """The other nodes that hold something of the plan's version; the most promising first."""
    sources = set(plan.sources) - {context.node}
    places = (*context.formation.donors, *context.formation.places)
    nearest = {node: index for index, node in enumerate(plan.nearest_to(context.node))}
    found = [place for place in places if place.node in sources and place.smp_address]
    return sorted(found, key=lambda place: nearest.get(place.node, len(nearest)))


class DonatedImage(ImageReader, ReadsAhead):
    """Another node's image: ``head`` has what precedes the small section, ``fetch`` the rest."""

    def __init__(self, head: memoryview, fetch: _Fetch, *, where: str) -> None:
        super().__init__(head, where=where)
        self._fetch = fetch
        self._coming: Sequence[ChunkId] = ()
        self._positions: dict[int, int] = {}

    @property
    def small(self) -> bytes:
        """The small section, verified; ``CorruptionError``."""
        section = ChunkId(self.header.small_digest, self.header.small_bytes)
        if not section.nbytes:
            return b""
        return bytes(self._fetch(f"{self.where}: non-sharded state", [section]))

    def announce(self, chunks: Sequence[int]) -> None:
        """See :class:`ReadsAhead`."""
        self._coming = [self._id(chunk) for chunk in chunks]
        self._positions = {chunk: position for position, chunk in enumerate(chunks)}

    def read(self, chunk: int, scratch: object = None, *, verify: bool = True) -> memoryview:
        """A chunk, which the snapshot manager has verified in any case; ``CorruptionError``."""
        following = self._positions.get(chunk, len(self._coming)) + 1
        chunks = [self._id(chunk), *self._coming[following : following + _AHEAD_MAX]]
        return self._fetch(f"{self.where}: chunk {chunk}", chunks)

    def _id(self, chunk: int) -> ChunkId:
        start, stop = self.header.layout.chunk_range(chunk)
        return ChunkId(self.chunk_digest(chunk), stop - start)


def readable(
    context: RankContext,
    version: VersionId,
    found: list[OpenedImage],
    node: int,
    fetch: _Fetch | None = None,
) -> list[ImageReader | CorruptionError]:
    """What ``node`` gave as images of ``version``; an error for what is none.

    With ``fetch``, only the heads of the whole images are there.
    """
    images: list[ImageReader | CorruptionError] = []
    for opened in found:
        where = f"rank {opened.rank}'s share of step {version.step} in the memory of node {node}"
        try:
            reader: ImageReader
            if fetch is not None and opened.whole:
                reader = DonatedImage(opened.buffer, fetch, where=where)
            else:
                reader = ImageReader(opened.buffer, where=where)
            reader.require(run_id=context.job_id, rank=opened.rank, state=ImageState.SEALED)
            if reader.identity.version != version:
                raise CorruptionError(f"{where} is of {reader.identity.version}")
        except CorruptionError as error:
            images.append(error)
        except StateError as error:
            images.append(CorruptionError(str(error)))
        else:
            images.append(reader)
    return images

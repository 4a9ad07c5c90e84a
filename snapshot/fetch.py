"""Copies snapshots from another node's snapshot manager: both the client and the server.

A rank uses this when it restores state that its own node does not hold. It fetches only each
snapshot's *head*: the header, the index and the chunk table. From those it learns which chunks it
needs, and gets them through its own manager (``fetcher.py``).

The client sends a :class:`FetchRequest`. The server answers with a :class:`FetchedImage` and the
bytes for each rank, and ends with :class:`FetchDone`. While it is still rebuilding the snapshot, it
first sends ``Working`` messages.

An ``image`` is one rank's snapshot, and a ``version`` is a snapshot's ID. An image that is not
``whole`` has only the non-sharded state, which nodes keep for each other's ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ftrain.checkpoint.formats.header import PAGE_BYTES, sealed_header
from ftrain.comms.errors import CorruptionError, RemoteProtocolError, StateError
from ftrain.comms.protocol.messages import VersionId
from ftrain.comms.transport.channel import Channel, Identity, connect_blocking
from ftrain.snapshot.client import OpenedImage
from ftrain.snapshot.memory import map_lazily
from ftrain.snapshot.protocol.messages import FetchDone, FetchedImage, FetchRequest, Working
from ftrain.snapshot.store import Image, SlotStore, places_of

_IMAGE_BYTES_MAX = 1 << 44  # a larger size in an answer is a protocol error
_TIMEOUT_S = 10.0  # how long the connection may go without any progress


async def serve_fetch(store: SlotStore, channel: Channel, request: FetchRequest) -> None:
    """Answer one request. ``Manager._from_node`` calls this in the manager's event loop.

    The slots are pinned meanwhile, so that no rank overwrites what is being sent.
    """
    images = store.images(request.version, request.ranks)
    missing = sorted(set(request.ranks) - {image.rank for image in images})
    places = places_of(images)
    store.custody.pin(places)
    try:
        for image in images:
            data = _head(image) if request.heads and image.whole else image.view
            await channel.send(FetchedImage(image.rank, image.whole, len(image.view), len(data)))
            await channel.send_data(data)

        reason = ""
        if not images or missing:
            whom = f"ranks {missing}" if missing else "any rank"
            reason = f"it holds nothing of {request.version} for {whom}"
        await channel.send(FetchDone(reason))
    finally:
        store.custody.unpin(places)


def _head(image: Image) -> memoryview:
    """Return a snapshot's header, index and chunk table, or only the header if that is damaged."""
    try:
        return image.view[: sealed_header(image.view, "").layout.small_offset]
    except CorruptionError, StateError:
        return image.view[:PAGE_BYTES]


def fetch_images(
    address: str,
    version: VersionId,
    identity: Identity,
    secret: bytes,
    ranks: Sequence[int] | None = None,
    *,
    heads: bool = False,
    on_progress: Callable[[], None] = lambda: None,
) -> list[OpenedImage]:
    """Fetch snapshots from the manager at ``address``. The caller has to verify them.

    Args:
        ranks: whose snapshots to fetch. None means all that the manager holds of ``version``.
        heads: fetch only the head of each whole snapshot. The rest of its buffer reads as zeros,
            and takes no memory.
        on_progress: called while that manager reports that it is still rebuilding the snapshot.

    Raises:
        StateError: the manager holds nothing of ``version``, or lacks one of ``ranks``.
        PeerLostError, AuthenticationError, RemoteProtocolError: the connection failed.
    """
    images: list[OpenedImage] = []
    with connect_blocking(address, identity, secret, timeout_s=_TIMEOUT_S) as channel:
        channel.send(FetchRequest(version, tuple(ranks or ()), heads))
        while not isinstance(message := channel.receive(), FetchDone):
            if isinstance(message, Working):
                on_progress()
                continue
            if not isinstance(message, FetchedImage):
                raise RemoteProtocolError(f"{address} answered with a {type(message).__name__}")
            if not 0 < message.sent_bytes <= message.nbytes < _IMAGE_BYTES_MAX:
                raise RemoteProtocolError(
                    f"{address} announced {message.sent_bytes} of {message.nbytes} bytes"
                )

            buffer = map_lazily(message.nbytes)
            channel.receive_into(buffer[: message.sent_bytes])
            images.append(OpenedImage(message.rank, message.whole, buffer.toreadonly()))

    if message.reason:
        raise StateError(f"{address} can't help: {message.reason}")
    return images

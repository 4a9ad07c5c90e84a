"""Images of another node, or only their heads, over the network: both ends."""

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

_IMAGE_BYTES_MAX = 1 << 44
_TIMEOUT_S = 10.0  # without anything moving


async def serve_fetch(store: SlotStore, channel: Channel, request: FetchRequest) -> None:
    """Answer one request; what is sent can't be overwritten meanwhile."""
    images = store.images(request.version, request.ranks)
    missing = sorted(set(request.ranks) - {image.rank for image in images})
    places = places_of(images)
    store.custody.pin(places)
    try:
        for image in images:
            sent = _head(image) if request.heads and image.whole else image.view
            await channel.send(FetchedImage(image.rank, image.whole, len(image.view), len(sent)))
            await channel.send_data(sent)
        reason = ""
        if not images or missing:
            reason = f"it holds nothing of {request.version} for ranks {missing or 'of any number'}"
        await channel.send(FetchDone(reason))
    finally:
        store.custody.unpin(places)


def _head(image: Image) -> memoryview:
    """Header, index and chunk table; only the header if that is damaged."""
    try:
        return image.view[: sealed_header(image.view, "").layout.small_offset]
    except (CorruptionError, StateError):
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
    """All images of ``version`` (or those of ``ranks``) from the manager at ``address``.

    They are what that manager holds, damaged or not.  With ``heads``, a whole image is zeros from
    its small section on, which take no memory.  ``on_progress`` is called while that manager is
    still rebuilding the version.  Raises PeerLostError, AuthenticationError, RemoteProtocolError,
    or StateError when it has none or lacks one of ``ranks``.
    """
    images: list[OpenedImage] = []
    with connect_blocking(address, identity, secret, timeout_s=_TIMEOUT_S) as channel:
        channel.send(FetchRequest(version, tuple(ranks or ()), heads))
        while not isinstance(message := channel.receive(), FetchDone):
            if isinstance(message, Working):
                on_progress()
                continue
            if not isinstance(message, FetchedImage) or not (
                0 < message.sent_bytes <= message.nbytes < _IMAGE_BYTES_MAX
            ):
                raise RemoteProtocolError(f"{address} answered with a {type(message).__name__}")
            buffer = map_lazily(message.nbytes)
            channel.receive_into(buffer[: message.sent_bytes])
            images.append(OpenedImage(message.rank, message.whole, buffer.toreadonly()))
    if message.reason:
        raise StateError(f"{address} can't help: {message.reason}")
    return images

"""Finds the chunks and small sections of a node's images by their digests."""

from __future__ import annotations

from collections.abc import Iterator

from ftrain.checkpoint.formats.digest import DIGEST_BYTES
from ftrain.checkpoint.formats.header import sealed_header
from ftrain.comms.errors import CorruptionError, StateError
from ftrain.comms.protocol.messages import VersionId
from ftrain.snapshot.protocol.messages import ChunkId
from ftrain.snapshot.store import Image, SlotStore


class DigestIndex:
    """Covers the version that was asked for last. Only headers and chunk tables are read."""

    def __init__(self, store: SlotStore) -> None:
        self._store = store
        self._indexed: object = None
        self._places: dict[ChunkId, tuple[int, int]] = {}  # rank, offset in its image

    def find(self, version: VersionId, chunk: ChunkId) -> tuple[Image, memoryview]:
        """An image with the chunk, and the chunk's unverified bytes in it; StateError."""
        sealed = version, self._store.custody.sealed(version)
        if sealed != self._indexed:
            self._indexed = sealed
            self._places = {
                found: (image.rank, offset)
                for image in self._store.images(version)
                if image.whole
                for found, offset in _chunks(image)
            }
        if chunk not in self._places:
            raise StateError(f"no snapshot of step {version.step} here has that chunk")
        rank, offset = self._places[chunk]
        (image,) = self._store.images(version, [rank])
        return image, image.view[offset : offset + chunk.nbytes]


def _chunks(image: Image) -> Iterator[tuple[ChunkId, int]]:
    try:
        header = sealed_header(image.view, "")
    except (CorruptionError, StateError):
        return
    layout = header.layout
    yield ChunkId(header.small_digest, header.small_bytes), layout.small_offset
    for chunk in range(layout.chunks):
        at = layout.table_offset + chunk * DIGEST_BYTES
        start, stop = layout.chunk_range(chunk)
        digest = bytes(image.view[at : at + DIGEST_BYTES])
        yield ChunkId(digest, stop - start), layout.data_offset + start

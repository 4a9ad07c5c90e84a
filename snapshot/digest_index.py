"""Finds bytes in this node's snapshots by their digest, for other nodes that restore from them.

This is the donor's side of ``fetcher.py``. A *chunk* here is anything that one digest covers: an
entry of a snapshot's chunk table, or its non-sharded state (the *small section*). An ``image`` is
one rank's snapshot, and a ``version`` is a snapshot's ID.
"""

from __future__ import annotations

from collections.abc import Iterator

from ftrain.checkpoint.formats.digest import DIGEST_BYTES
from ftrain.checkpoint.formats.header import sealed_header
from ftrain.comms.errors import CorruptionError, StateError
from ftrain.comms.protocol.messages import VersionId
from ftrain.snapshot.protocol.messages import ChunkId
from ftrain.snapshot.store import Image, SlotStore


class DigestIndex:
    """Maps digests to their locations in the snapshot that was asked for last.

    The :class:`ChunkServer` owns one instance, and uses it in the manager's event loop. Building
    the index reads only headers and chunk tables.
    """

    def __init__(self, store: SlotStore) -> None:
        self._store = store
        self._indexed_key: object = None  # the indexed snapshot's ID, and the slots that held it
        self._locations: dict[ChunkId, tuple[int, int]] = {}  # (rank, offset in its snapshot)

    def find(self, version: VersionId, chunk: ChunkId) -> tuple[Image, memoryview]:
        """Return a rank's snapshot that contains ``chunk``, and a view of the chunk in it.

        The bytes are neither verified nor pinned. Raises StateError if no snapshot has the chunk.
        """
        key = version, self._store.custody.sealed(version)
        if key != self._indexed_key:
            self._indexed_key = key
            self._locations = {
                chunk_id: (image.rank, offset)
                for image in self._store.images(version)
                if image.whole
                for chunk_id, offset in _chunks(image)
            }

        if chunk not in self._locations:
            raise StateError(f"no snapshot of step {version.step} here has that chunk")
        rank, offset = self._locations[chunk]
        (image,) = self._store.images(version, [rank])
        return image, image.view[offset : offset + chunk.nbytes]


def _chunks(image: Image) -> Iterator[tuple[ChunkId, int]]:
    """Yield the ID and the offset of each chunk of a snapshot, or nothing if its header is bad."""
    try:
        header = sealed_header(image.view, "")
    except CorruptionError, StateError:
        return

    layout = header.layout
    yield ChunkId(header.small_digest, header.small_bytes), layout.small_offset
    for chunk in range(layout.chunks):
        entry = layout.table_offset + chunk * DIGEST_BYTES
        start, stop = layout.chunk_range(chunk)
        digest = bytes(image.view[entry : entry + DIGEST_BYTES])
        yield ChunkId(digest, stop - start), layout.data_offset + start

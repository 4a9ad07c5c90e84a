"""Lists the size and digest of each rank's snapshot on one node.

Snapshot managers ask each other for these lists, and parity records store them.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

Natural = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
_Digest = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{32}$")]


class ImageRow(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The rank, size and digest of one rank's snapshot (its *image*), which parity protects."""

    rank: Natural
    nbytes: Natural
    # This is the digest of the snapshot's header, which in turn covers all of its contents.
    digest: _Digest


class NodeRow(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A node's number, and an :class:`ImageRow` for each of its ranks in ascending order."""

    node: Natural
    images: tuple[ImageRow, ...]

    @property
    def nbytes(self) -> int:
        """The total size in bytes of the snapshots of this node's ranks."""
        return sum(image.nbytes for image in self.images)

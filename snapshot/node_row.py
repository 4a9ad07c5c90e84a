"""Lists the size and digest of each rank's snapshot on one node.

Snapshot managers ask each other for these lists, and parity records store them.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

Natural = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
_Digest = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{32}$")]


class ImageRow(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One rank's image that is protected."""

    rank: Natural
    nbytes: Natural
    digest: _Digest  # of its header, and through it of everything in it


class NodeRow(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """All images of one node, in rising order of ranks."""

    node: Natural
    images: tuple[ImageRow, ...]

    @property
    def nbytes(self) -> int:
        """The total size of the images."""
        return sum(image.nbytes for image in self.images)

"""A node's frozen blocks, and which slot's image each one completes.

See :mod:`ftrain.checkpoint.formats.frozen_block`.
Everything here can be rebuilt from the memory itself.
"""

from __future__ import annotations

from dataclasses import dataclass

from ftrain.checkpoint.formats.frozen_block import block_offset
from ftrain.comms.errors import StateError
from ftrain.snapshot.memory import Region, map_image


@dataclass(frozen=True, slots=True)
class BlockLink:
    """An image whose bytes from ``offset`` on are in a block."""

    block: Region
    offset: int
    view: memoryview  # the whole image, writable


class FrozenBlocks:
    """The blocks of each rank. They are numbered like slots, but from -1 downward."""

    def __init__(self) -> None:
        self._blocks: dict[int, dict[int, Region]] = {}  # by rank and number
        self._links: dict[tuple[int, int], BlockLink] = {}  # by rank and slot

    @property
    def memory_bytes(self) -> int:
        """What all blocks take."""
        return sum(block.nbytes for mine in self._blocks.values() for block in mine.values())

    def of(self, rank: int) -> list[Region]:
        """The rank's blocks, newest first."""
        return [block for _, block in sorted(self._blocks.get(rank, {}).items())]

    def add(self, rank: int, block: Region, number: int | None = None) -> int:
        """Take over a block, by default as the rank's newest; returns its number."""
        mine = self._blocks.setdefault(rank, {})
        number = min(mine, default=0) - 1 if number is None else number
        mine[number] = block
        return number

    def link(self, rank: int, slot: int) -> BlockLink | None:
        """What :meth:`find_link` found for a slot."""
        return self._links.get((rank, slot))

    def find_link(self, rank: int, slot: int, region: Region) -> None:
        """Look up the block of the image that is in a slot now. StateError if mapping fails."""
        known = self._links.pop((rank, slot), None)
        for block in self.of(rank):
            if offset := block_offset(region.view, block.view):
                if known is None or known.block is not block or known.offset != offset:
                    try:
                        known = BlockLink(block, offset, map_image(region.fd, offset, block.fd))
                    except OSError as error:
                        raise StateError(f"can't map rank {rank}'s snapshot: {error}") from None
                self._links[rank, slot] = known
                return

    def unlink(self, rank: int, slot: int) -> None:
        """The slot is gone."""
        self._links.pop((rank, slot), None)

    def drop_unused(self, rank: int) -> dict[int, int]:
        """Close the rank's blocks that no slot links to; returns their sizes by number."""
        used = [link.block for (owner, _), link in self._links.items() if owner == rank]
        mine = self._blocks.get(rank, {})
        dropped = {number: block.nbytes for number, block in mine.items() if block not in used}
        for number in dropped:
            mine.pop(number).close()
        return dropped

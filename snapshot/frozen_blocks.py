"""Keeps a node's frozen blocks, and tracks which slot's image each of them completes.

A *frozen block* is a memfd that holds a rank's frozen tensors once for all its snapshots. An
*image*, which is one rank's part of a snapshot, then begins in a slot and ends in the block. A rank
has several blocks only if its frozen tensors have changed, and older images still need the old one.

A block's label says which images it belongs to (:mod:`ftrain.checkpoint.formats.frozen_block`), so
a restarted manager can rebuild everything here from the memory itself.
"""

from __future__ import annotations

from dataclasses import dataclass

from ftrain.checkpoint.formats.frozen_block import block_offset
from ftrain.comms.errors import StateError
from ftrain.snapshot.memory import Region, map_image


@dataclass(frozen=True, slots=True)
class BlockLink:
    """Connects a slot to the block that holds its image's bytes from ``offset`` on."""

    block: Region
    offset: int
    view: memoryview  # the slot and the block, mapped as one writable image


class FrozenBlocks:
    """The frozen blocks of a node's ranks. The ``SlotStore`` owns it.

    A rank's blocks are numbered from -1 downward. Messages to the agent can thus name a block in
    the same way as a slot, whose numbers begin at 0.
    """

    def __init__(self) -> None:
        self._blocks: dict[int, dict[int, Region]] = {}  # by rank and number
        self._links: dict[tuple[int, int], BlockLink] = {}  # by rank and slot

    @property
    def memory_bytes(self) -> int:
        """The total size of all blocks."""
        return sum(block.nbytes for blocks in self._blocks.values() for block in blocks.values())

    def of(self, rank: int) -> list[Region]:
        """Return the rank's blocks, newest first."""
        return [block for _, block in sorted(self._blocks.get(rank, {}).items())]

    def add(self, rank: int, block: Region, number: int | None = None) -> int:
        """Take ownership of a block, by default as the rank's newest, and return its number."""
        blocks = self._blocks.setdefault(rank, {})
        number = min(blocks, default=0) - 1 if number is None else number
        blocks[number] = block
        return number

    def link(self, rank: int, slot: int) -> BlockLink | None:
        """Return the link that :meth:`find_link` last found for a slot, or None."""
        return self._links.get((rank, slot))

    def find_link(self, rank: int, slot: int, region: Region) -> None:
        """Update a slot's link: find the block that completes the image that is in ``region``.

        The slot is left without a link if no block matches. Raises StateError if mapping fails.
        """
        link = self._links.pop((rank, slot), None)
        for block in self.of(rank):
            offset = block_offset(region.view, block.view)
            if not offset:  # the block belongs to other images
                continue

            # Successive images of a slot usually have the same layout, so the mapping is reused.
            if link is None or link.block is not block or link.offset != offset:
                try:
                    link = BlockLink(block, offset, map_image(region.fd, offset, block.fd))
                except OSError as error:
                    raise StateError(f"can't map rank {rank}'s snapshot: {error}") from None
            self._links[rank, slot] = link
            return

    def unlink(self, rank: int, slot: int) -> None:
        """Forget the link of a slot that has been freed."""
        self._links.pop((rank, slot), None)

    def drop_unused(self, rank: int) -> dict[int, int]:
        """Close the rank's blocks that no slot links to, and return their sizes by number.

        ``SlotStore.drop_blocks`` calls this after updating the links. A new block looks unused
        until the rank begins an image with it, so don't call this in between.
        """
        used = [link.block for (owner, _), link in self._links.items() if owner == rank]
        blocks = self._blocks.get(rank, {})
        dropped = {number: block.nbytes for number, block in blocks.items() if block not in used}
        for number in dropped:
            blocks.pop(number).close()
        return dropped

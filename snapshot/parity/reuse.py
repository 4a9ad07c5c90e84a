"""Lets a round reuse the blocks of parity that depend only on unchanged frozen parameters.

For each parity slot, this remembers which blocks were computed from frozen data alone, and from
which digests. If a later round has the same inputs for a block, it keeps the block in place or
copies it from another slot. Nothing of this is stored, so after a restart of the snapshot manager,
one round computes every block.

Here a ``row`` is an index into :attr:`ParityWriter.rows`, and a ``block`` is 2 MiB of a row.
"""

from __future__ import annotations

from dataclasses import dataclass

from ftrain.checkpoint.formats.digest import digest_of
from ftrain.checkpoint.scatter import copy_bytes
from ftrain.snapshot.parity.layout import BLOCK_BYTES, ParityWriter

Inputs = tuple[tuple[int, bytes], ...]
"""The factor and the digest of each input to a block. It is empty unless all inputs are frozen."""

_NEVER_CHECKED = -1


@dataclass(frozen=True, slots=True)
class _Block:
    """A block of parity that was computed from frozen data alone."""

    inputs: Inputs
    # The block keeps the digest that it had when it was computed, so later damage stays detectable.
    digest: bytes
    checked_at: int  # the value of `ReusableBlocks._rechecks` when the block was last hashed


@dataclass(frozen=True, slots=True)
class _Slot:
    """The reusable blocks in one parity slot."""

    writer: ParityWriter  # the newest one that has written to the slot
    blocks: dict[tuple[int, int], _Block]  # by row and block

    def view(self, row: int, block: int) -> memoryview:
        return self.writer.rows[row][block * BLOCK_BYTES :][:BLOCK_BYTES]


class ReusableBlocks:
    """Finishes the blocks of a round's parity, with earlier results where it can.

    :class:`ParitySlots` owns the instance. The round thread calls :meth:`begin`. Its worker threads
    then call :meth:`reuse` and :meth:`computed`, each for different blocks, so no lock is needed.
    Only :meth:`recheck` is called from the event loop.
    """

    def __init__(self) -> None:
        self._slots: dict[int, _Slot] = {}
        self._current_slot = -1  # the slot that is being written; -1 before the first round
        self._rechecks = 0  # counts the calls of `recheck`

    def recheck(self) -> None:
        """Require that each block is compared with its digest before it is next kept in place.

        Normally such a block is not even read. Scrubs and rebuilds call this, so that damage is not
        carried from round to round.
        """
        self._rechecks += 1

    def begin(self, slot: int, writer: ParityWriter) -> None:
        """Start a round that ``writer`` writes into ``slot``. Later calls refer to that round."""
        old = self._slots.get(slot)
        # The slot's old blocks are only of use if the new round puts its rows at the same offsets.
        in_place = old is not None and _geometry(old.writer) == _geometry(writer)
        self._slots[slot] = _Slot(writer, old.blocks if old and in_place else {})
        self._current_slot = slot

    def reuse(self, row: int, block: int, inputs: Inputs) -> bool:
        """Try to finish a block with an earlier result. Return False if it has to be computed."""
        current = self._slots[self._current_slot]
        # The block is forgotten until it is finished, because the round may be cancelled while the
        # block is half overwritten.
        in_place = current.blocks.pop((row, block), None)
        if not inputs:
            return False

        if (
            in_place is not None
            and in_place.inputs == inputs
            and self._keep(row, block, in_place, in_place.checked_at)
        ):
            return True

        # Look for the block in the other slots. A copy is always hashed.
        for slot in self._slots.values():
            other = slot.blocks.get((row, block))
            if other is not None and other.inputs == inputs:
                source = slot.view(row, block)
                target = current.view(row, block)
                if len(source) == len(target):
                    copy_bytes(target, source)
                    if self._keep(row, block, other, _NEVER_CHECKED):
                        return True
        return False

    def computed(self, row: int, block: int, inputs: Inputs) -> None:
        """Finish a block that was just computed from verified ``inputs``, and remember it."""
        current = self._slots[self._current_slot]
        checked_at = self._rechecks  # read before hashing, so that no `recheck` is missed
        digest = current.writer.finish_block(row, block)
        if inputs:
            current.blocks[row, block] = _Block(inputs, digest, checked_at)

    def _keep(self, row: int, block: int, earlier: _Block, checked_at: int) -> bool:
        """Finish a block whose bytes are already in place. Return False if they are damaged.

        They are hashed only if ``checked_at`` is from before the newest :meth:`recheck`.
        """
        current = self._slots[self._current_slot]
        rechecks = self._rechecks
        if checked_at != rechecks and digest_of(current.view(row, block)) != earlier.digest:
            return False
        current.writer.finish_block(row, block, earlier.digest)
        current.blocks[row, block] = _Block(earlier.inputs, earlier.digest, rechecks)
        return True


def _geometry(writer: ParityWriter) -> tuple[int, int, int]:
    """Return the values that determine where each block is in a slot."""
    return writer.record.data_offset, writer.record.chunk_bytes, len(writer.rows)

"""Remembers which blocks of a node's parity were computed from frozen data alone.

A later round with the same inputs keeps such a block, or copies it from another slot. This
knowledge is not stored: after a restart of the snapshot manager, one round computes every block.
"""

from __future__ import annotations

from dataclasses import dataclass

from ftrain.checkpoint.formats.digest import digest_of
from ftrain.checkpoint.scatter import copy_bytes
from ftrain.snapshot.parity.layout import BLOCK_BYTES, ParityWriter

Inputs = tuple[tuple[int, bytes], ...]
"""The factor and the digest of each term of a block; empty unless all of them are frozen."""


@dataclass(frozen=True, slots=True)
class _Block:
    inputs: Inputs
    digest: bytes  # from when it was computed
    check: int  # the value of ``ReusableBlocks._checks`` when it was last hashed


@dataclass(frozen=True, slots=True)
class _Slot:
    writer: ParityWriter  # the slot's last
    blocks: dict[tuple[int, int], _Block]  # by row and block

    def view(self, row: int, block: int) -> memoryview:
        return self.writer.rows[row][block * BLOCK_BYTES :][:BLOCK_BYTES]


class ReusableBlocks:
    """Used by the lanes that write parity, each for its own blocks, except for :meth:`recheck`."""

    def __init__(self) -> None:
        self._slots: dict[int, _Slot] = {}
        self._current = -1
        self._checks = 0

    def recheck(self) -> None:
        """Compare each block with its digest before it is next kept."""
        self._checks += 1

    def begin(self, slot: int, writer: ParityWriter) -> None:
        """Calls refer to this writer from now on."""
        old = self._slots.get(slot)
        in_place = old is not None and _geometry(old.writer) == _geometry(writer)
        self._slots[slot] = _Slot(writer, old.blocks if old and in_place else {})
        self._current = slot

    def reuse(self, row: int, block: int, inputs: Inputs) -> bool:
        """Finish a block with an earlier result; False if it has to be computed."""
        mine = self._slots[self._current]
        own = mine.blocks.pop((row, block), None)  # a round may end in the middle of writing it
        if not inputs:
            return False
        if own is not None and own.inputs == inputs and self._keep(row, block, own, own.check):
            return True
        for slot in self._slots.values():
            other = slot.blocks.get((row, block))
            if other is not None and other.inputs == inputs:
                source, target = slot.view(row, block), mine.view(row, block)
                if len(source) == len(target):
                    copy_bytes(target, source)
                    if self._keep(row, block, other, check=-1):
                        return True
        return False

    def computed(self, row: int, block: int, inputs: Inputs) -> None:
        """Finish a block that was just computed from verified ``inputs``."""
        mine, check = self._slots[self._current], self._checks
        digest = mine.writer.finish_block(row, block)
        if inputs:
            mine.blocks[row, block] = _Block(inputs, digest, check)

    def _keep(self, row: int, block: int, known: _Block, check: int) -> bool:
        mine, checks = self._slots[self._current], self._checks
        if check != checks and digest_of(mine.view(row, block)) != known.digest:
            return False
        mine.writer.finish_block(row, block, known.digest)
        mine.blocks[row, block] = _Block(known.inputs, known.digest, checks)
        return True


def _geometry(writer: ParityWriter) -> tuple[int, int, int]:
    return writer.record.data_offset, writer.record.chunk_bytes, len(writer.rows)

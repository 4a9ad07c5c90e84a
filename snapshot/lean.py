"""Lean mode: two snapshot slots for a rank where the configured number does not fit in memory.

One slot holds the snapshot that parity protects.  The other takes the next snapshot, and the first
is free again when parity protects that one.  The rules of slot ownership are the same as with more
slots, so a lost node can be rebuilt at any moment; snapshots are only taken less often.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from ftrain.snapshot.memory import in_words
from ftrain.snapshot.protocol.custody import LEAN_SLOTS
from ftrain.snapshot.protocol.messages import SetGroup
from ftrain.snapshot.store import SlotStore

_PARITY_KEPT = 2  # rounds: the one that protects, and the one being made
_POLL_S = 0.05
_POLLS_MAX = 600  # until all but two slots are free: a parity round or a checkpoint has to end


class LeanMode:
    """Decides which slots a rank gets whenever it reserves memory.

    Args:
        automatic: whether it may give a rank fewer slots than configured.
        on_drop: the memory of a rank's slot was given back.
        on_chosen: receives a message for the user, once.
    """

    def __init__(
        self,
        store: SlotStore,
        *,
        automatic: bool,
        on_drop: Callable[[int, int], None],
        on_chosen: Callable[[str], None],
    ) -> None:
        self._store = store
        self._automatic = automatic and store.custody.slots_per_rank > LEAN_SLOTS
        self._on_drop = on_drop
        self._on_chosen = on_chosen
        self._parity_share = 0.0  # of the node's state, for one round
        self._announced = False

    def set_group(self, group: SetGroup) -> None:
        """Learn how much parity this node will hold."""
        self._parity_share = group.parity / max(1, len(group.guards) - group.parity)

    async def slots_for(self, rank: int, nbytes: int) -> Sequence[int]:
        """The slots of ``rank`` that are to grow to ``nbytes``; it has no others afterwards."""
        store = self._store
        every = range(store.custody.slots_per_rank)
        if not self._automatic or not self._growth_bytes(rank, every, nbytes):
            return every
        if len(allocated := store.allocated(rank)) == LEAN_SLOTS:
            return allocated  # it stays lean
        needed, room = self._node_growth_bytes(rank, nbytes), store.budget.room_bytes()
        if needed <= room:
            return every
        for _ in range(_POLLS_MAX):
            if (kept := store.slots_to_keep(rank, LEAN_SLOTS)) is not None:
                break
            await asyncio.sleep(_POLL_S)
        else:
            return every
        others = [slot for slot in every if slot not in kept]
        freed = sum(store.slot_bytes(rank, slot) for slot in others)
        if self._growth_bytes(rank, kept, nbytes) > store.budget.room_bytes() + freed:
            return kept  # the reservation fails, and says how much even these need
        for slot in others:
            if store.drop_slot(rank, slot):
                self._on_drop(rank, slot)
        self._announce(needed, room)
        return kept

    def _growth_bytes(self, rank: int, slots: Sequence[int], nbytes: int) -> int:
        return sum(max(0, nbytes - self._store.slot_bytes(rank, slot)) for slot in slots)

    def _node_growth_bytes(self, rank: int, nbytes: int) -> int:
        """What all slots, frozen blocks and parity still need, if no rank is smaller than this."""
        store = self._store
        every = range(store.custody.slots_per_rank)
        block_bytes = sum(block.nbytes for block in store.blocks.of(rank)[:1])
        growth = state_bytes = 0
        for other in store.custody.local_ranks:
            growth += self._growth_bytes(other, every, nbytes)
            growth += 0 if store.blocks.of(other) else block_bytes
            state_bytes += block_bytes + max(nbytes, *(store.slot_bytes(other, n) for n in every))
        parity_bytes = int(_PARITY_KEPT * self._parity_share * state_bytes)
        return growth + max(0, parity_bytes - (store.budget.taken_bytes - store.memory_bytes))

    def _announce(self, needed: int, room: int) -> None:
        if self._announced:
            return
        self._announced = True
        self._on_chosen(
            f"{self._store.custody.slots_per_rank} snapshot slots for each rank need "
            f"{in_words(needed)} more memory, and {in_words(max(0, room))} may be used: continuing "
            f"in lean mode, with {LEAN_SLOTS}. Snapshots are skipped while parity or a checkpoint "
            "is made, so a failure recomputes more steps. Raise snapshot.memory_share_max to "
            "avoid that, or set snapshot.lean=always to accept it"
        )

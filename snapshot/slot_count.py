"""Brings the number of each rank's slots to what the memory plan says, while the ranks train.

A *slot* is the memory for one snapshot of one rank. When the plan steps down, a rank's extra slots
are *surplus*, and each is freed in these steps:

1. Wait until the slot holds nothing that has to be kept, and its rank can't be writing it.
2. Punch out its pages, and close it here and in the agent.
3. Tell the rank. Pages that it has pinned for its GPU are released only when it unpins them, which
   it confirms with ``SlotsUnmapped``.

A node with two slots for each rank may also *borrow* a third, for a snapshot that can't wait for a
parity round or a checkpoint to end. That slot is surplus once the next snapshot has committed.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress

from ftrain.comms.errors import MemoryShortError
from ftrain.snapshot.memory import release_pages
from ftrain.snapshot.protocol.custody import LEAN_SLOTS
from ftrain.snapshot.store import SlotStore

Grow = Callable[[int, int, int], Awaitable[None]]
"""``grow(rank, nbytes, slot)`` allocates that slot, or raises MemoryShortError."""

_POLL_S = 0.05  # between attempts to free surplus slots
_POLLS_MAX = 600  # for without_surplus(); a parity round or a checkpoint may have to end first


class SlotCount:
    """Frees surplus slots and borrows extra ones. The ``MemoryPlanner`` owns it.

    All methods run in the manager's event loop.

    Args:
        on_drop: gets ``(rank, slot)`` of each freed slot or frozen block, for the agent to close.
        may_borrow: returns whether there is memory for one more slot for each rank.
    """

    def __init__(
        self, store: SlotStore, on_drop: Callable[[int, int], None], may_borrow: Callable[[], bool]
    ) -> None:
        self.count = store.custody.slots_per_rank  # how many slots the plan gives each rank
        # Called with a connected rank when it has lost slots, or when `count` has changed.
        self.on_change: Callable[[int], None] = lambda rank: None
        self._store = store
        self._on_drop = on_drop
        self._may_borrow = may_borrow

        self._connected: set[int] = set()
        # Ranks that may be writing a slot, connected or not. After a restart of the manager, that
        # is every rank whose slots it has adopted.
        self._possible_writers = set(store.custody.ranks())
        self._pinning: set[int] = set()  # ranks that may still have a freed slot pinned
        self._growing: set[int] = set()  # ranks for which a thread is allocating a slot

        self._frozen = False  # see freeze()
        self._has_seen_generation = False  # new_generation() has been called before
        self._borrowed = False  # extra slots don't count as surplus until the next commit
        self._borrowing: asyncio.Task[bool] | None = None
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_settled(self) -> bool:
        """Whether the host's free memory can be trusted, because no release is being held up."""
        return not (self._frozen or self._pinning)

    def has_surplus(self, rank: int) -> bool:
        """Whether the rank has more slots than the plan gives it, and they are not borrowed."""
        return len(self._store.allocated(rank)) > self.count and not self._borrowed

    def wanted(self, rank: int) -> list[int]:
        """Return the numbers of the slots that the rank should have: its own, and any it lacks."""
        allocated = self._store.allocated(rank)
        return allocated + self._unallocated(rank)[: max(0, self.count - len(allocated))]

    def _unallocated(self, rank: int) -> list[int]:
        allocated = self._store.allocated(rank)
        return [n for n in range(self._store.custody.slots_per_rank) if n not in allocated]

    # ------------------------------------------------------------ inputs

    def set_count(self, count: int) -> None:
        """Set the number of slots for each rank, tell the ranks, and start to free the surplus."""
        has_changed = count != self.count
        self.count = count
        if has_changed:
            for rank in list(self._connected):
                self.on_change(rank)
        self.trim()

    def new_generation(self) -> None:
        """Begin a generation, in which slots may be freed again."""
        # The earlier generation's ranks are gone. But the first generation that a restarted manager
        # hears of is the running one, whose ranks may be writing.
        if self._has_seen_generation:
            self._possible_writers.clear()
        self._has_seen_generation = True
        self._frozen = False
        self._borrowed = False

    def freeze(self) -> None:
        """Free nothing until the next generation, whose restore plan may name any snapshot."""
        self._frozen = True

    def connected(self, rank: int) -> None:
        """Note that the rank has connected, and so has said which slot it may be writing."""
        self._connected.add(rank)
        self._possible_writers.add(rank)

    def disconnected(self, rank: int) -> None:
        """Note that the rank's connection has ended. It may be alive, and still writing a slot."""
        self._connected.discard(rank)
        self._pinning.discard(rank)

    def unmapped(self, rank: int) -> None:
        """Note the rank's confirmation that it has unpinned the slots that were freed."""
        self._pinning.discard(rank)

    @contextmanager
    def growing(self, rank: int) -> Iterator[None]:
        """Free none of the rank's slots during the block, in which a thread allocates one."""
        self._growing.add(rank)
        try:
            yield
        finally:
            self._growing.discard(rank)

    def committed(self) -> None:
        """After a commit, make the borrowed slots surplus: they have served their purpose."""
        if self._borrowed and self._borrowing is None:
            self._borrowed = False
            self.trim()

    def close(self) -> None:
        """Cancel the pending attempts to free or borrow slots."""
        for pending in (self._timer, self._borrowing):
            if pending is not None:
                pending.cancel()

    # ------------------------------------------------------------ freeing

    async def without_surplus(self) -> None:
        """Wait until the node has freed its surplus slots, so that a new allocation has room.

        It also returns after a timeout, or while nothing may be freed.
        """
        for _ in range(_POLLS_MAX):
            if self._frozen or not any(map(self.has_surplus, self._store.custody.local_ranks)):
                return
            await asyncio.sleep(_POLL_S)

    def trim(self) -> None:
        """Free the surplus slots that can be freed at once, and keep trying for the others."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        ranks = [] if self._frozen else self._store.custody.ranks()
        for rank in ranks:
            self._trim_rank(rank)
        if any(map(self.has_surplus, ranks)):
            self._timer = asyncio.get_running_loop().call_later(_POLL_S, self.trim)

    def _trim_rank(self, rank: int) -> None:
        """Free the rank's idle surplus slots, and also its frozen blocks once snapshots end."""
        store = self._store
        dropped = False
        while self.has_surplus(rank):
            slot = self._idle_slot(rank)
            if slot is None:
                break
            release_pages(os.dup(store.region(rank, slot).fd))
            store.drop_slot(rank, slot)
            self._on_drop(rank, slot)
            dropped = True

        if not self.count and not store.allocated(rank):
            for block in store.blocks.of(rank):
                release_pages(os.dup(block.fd))
            for place in store.drop_blocks(rank):
                self._on_drop(*place)

        if dropped and rank in self._connected:
            self._pinning.add(rank)
            self.on_change(rank)

    def _idle_slot(self, rank: int) -> int | None:
        """Return one of the rank's slots that can be freed safely, or None."""
        if rank in self._growing:
            return None
        may_write = rank in self._possible_writers
        if may_write and rank not in self._connected:
            return None  # an earlier manager may have granted the rank any of its slots
        return self._store.slot_to_free(rank, may_write=may_write)

    # ------------------------------------------------------------ borrowing

    def borrow(self, grow: Grow) -> asyncio.Future[bool]:
        """Start to give each rank without a free slot a third one, if the memory allows it.

        The future's result says whether all ranks have a free slot afterwards. Calls that overlap
        share one attempt.
        """
        if self._borrowing is None:
            self._borrowing = asyncio.get_running_loop().create_task(self._borrow(grow))
        return self._borrowing

    async def _borrow(self, grow: Grow) -> bool:
        try:
            requests = self._slots_to_borrow()
            if requests and self._may_borrow():
                self._borrowed = True
                with suppress(MemoryShortError):
                    await asyncio.gather(*(grow(*request) for request in requests))
            return all(map(self.has_free_slot, self._store.custody.local_ranks))
        finally:
            self._borrowing = None

    def has_free_slot(self, rank: int) -> bool:
        """Whether the rank has a slot in which nothing has to be kept."""
        return any(self._store.custody.spare(rank, slot) for slot in self._store.allocated(rank))

    def _slots_to_borrow(self) -> list[tuple[int, int, int]]:
        """Return ``(rank, nbytes, slot)`` to borrow, for each rank whose two slots are in use."""
        store = self._store
        requests = []
        for rank in store.custody.local_ranks:
            allocated = store.allocated(rank)
            unallocated = self._unallocated(rank)
            if len(allocated) == LEAN_SLOTS and unallocated and not self.has_free_slot(rank):
                nbytes = min(store.slot_bytes(rank, slot) for slot in allocated)
                requests.append((rank, nbytes, unallocated[0]))
        return requests

"""Manages the memory for a node's parity: a few slots, each of which holds one round.

A slot is a memfd that the agent holds open too, so it outlives the snapshot manager. The next
manager reads each slot's record (``layout.py``) to learn what is in it.

A round calls :meth:`ParitySlots.take`, ``write``, ``sealed`` and ``drop``, in that order. It may be
dropped at any point. A dropped slot keeps its memory for a later round.
"""

from __future__ import annotations

import os
from collections.abc import Callable

from ftrain.checkpoint.formats.header import PAGE_BYTES
from ftrain.comms.errors import CorruptionError, MemoryShortError, StateError
from ftrain.comms.host.syscalls import memfd_create
from ftrain.comms.protocol.messages import HeldParity, ProtectedNode, RoundId
from ftrain.snapshot.lanes import CALLING_THREAD, Lanes
from ftrain.snapshot.memory import Budget, Region, allocate, in_words, populate, release_pages
from ftrain.snapshot.parity.layout import ParityReader, ParityRecord, ParityWriter
from ftrain.snapshot.parity.reuse import ReusableBlocks

# Normally two slots are in use: one for the finished round, and one for the round in progress.
_SLOTS_KEPT = 2
# If the leader's snapshot manager dies, the nodes may not learn whether its last round finished
# everywhere, and must keep that round as well. Two more slots allow for that.
_SLOTS_MAX = 4
_BLANK = bytes(PAGE_BYTES)
# How much memory is populated in one call. Other threads can't map memory during that call.
_POPULATE_BYTES = 16 << 20


class ParitySlots:
    """The parity slots of one node.

    The snapshot manager owns one instance, and uses it in its event loop. Only :meth:`write` is
    called by the :class:`Protector`'s round thread, for one round at a time.

    Args:
        run_id: parity of any other run is ignored.
        budget: the node's budget for snapshot memory, against which the slots count.
        hold: ``hold(slot, fd, nbytes)`` passes a new or enlarged slot to the agent, which keeps it
            for the next manager. The round thread calls it.
    """

    def __init__(self, run_id: str, budget: Budget, hold: Callable[[int, int, int], None]) -> None:
        self._run_id = run_id
        self._budget = budget
        self._hold = hold
        self._regions: dict[int, Region] = {}  # the memory, by slot number
        self._slot_of_round: dict[RoundId, int] = {}  # from `take` until `drop`
        self._readers: dict[RoundId, ParityReader] = {}  # only for sealed rounds
        self.reusable = ReusableBlocks()

    def adopt(self, slot: int, fd: int) -> None:
        """Take over a previous manager's slot, and the round in it if that was sealed.

        The manager calls this at its start, for each slot that the agent kept. It takes over
        ``fd``.
        """
        if not 0 <= slot < _SLOTS_MAX or slot in self._regions:
            os.close(fd)
            return

        region = Region(fd)
        self._regions[slot] = region
        try:
            reader = ParityReader(region.view, self._name(slot))
        except CorruptionError:
            return  # The slot is empty, or its manager died while writing it.
        record = reader.record
        if record.run_id == self._run_id:
            round_ = RoundId(record.epoch, record.round)
            self._slot_of_round[round_] = slot
            self._readers[round_] = reader

    @property
    def memory_bytes(self) -> int:
        """The total size of the slots, including the unused ones."""
        # The list is a copy, because the round thread may add a slot meanwhile.
        return sum(region.nbytes for region in list(self._regions.values()))

    def held(self) -> tuple[HeldParity, ...]:
        """Describe each round whose parity is sealed here, oldest first."""
        return tuple(_summarize(self._readers[round_].record) for round_ in sorted(self._readers))

    def reader(self, round_: RoundId) -> ParityReader:
        """Return the reader of a round's parity. Raise StateError unless it is sealed here."""
        reader = self._readers.get(round_)
        if reader is None:
            raise StateError(f"there is no parity of round {round_.number} of {round_.epoch} here")
        return reader

    def writable(self, round_: RoundId, number: int) -> memoryview:
        """Return a writable view of the row at index ``number``. Raises as :meth:`reader` does."""
        reader = self.reader(round_)
        start = reader.data_offset + number * reader.record.chunk_bytes
        return self._regions[self._slot_of_round[round_]].view[start:][: reader.record.chunk_bytes]

    def take(self, round_: RoundId) -> None:
        """Reserve a slot for a round until :meth:`drop`. Raise MemoryShortError if none is free.

        No memory is allocated yet, because the size depends on the other nodes' snapshots.
        """
        self._readers.pop(round_, None)
        if round_ in self._slot_of_round:
            return
        taken = set(self._slot_of_round.values())
        free = [number for number in range(_SLOTS_MAX) if number not in taken]
        if not free:
            raise MemoryShortError(f"all {_SLOTS_MAX} slots of parity are in use")
        # The largest free slot needs the least new memory.
        self._slot_of_round[round_] = min(free, key=lambda number: -self._nbytes(number))

    def write(self, record: ParityRecord, lanes: Lanes = CALLING_THREAD) -> ParityWriter:
        """Enlarge the round's slot if necessary, and return a writer for it.

        ``lanes`` are the worker threads that populate new memory. Raises MemoryShortError, or
        StateError if the round has been dropped.
        """
        round_ = RoundId(record.epoch, record.round)
        slot = self._slot_of_round.get(round_)
        if slot is not None:
            self._grow(slot, record.without_digests().total_bytes, record, lanes)
        # Allocating takes long, so the event loop may have dropped the round meanwhile.
        if slot is None or self._slot_of_round.get(round_) != slot:
            raise StateError("the round is over")

        writer = ParityWriter(self._regions[slot].view, record)
        self.reusable.begin(slot, writer)
        return writer

    def sealed(self, record: ParityRecord) -> None:
        """Count a round as held, given the record that :meth:`ParityWriter.seal` has returned."""
        round_ = RoundId(record.epoch, record.round)
        slot = self._slot_of_round[round_]
        self._readers[round_] = ParityReader(self._regions[slot].view, self._name(slot))

    def drop(self, round_: RoundId) -> None:
        """Free a round's slot, and erase its record, so that no later manager adopts the round."""
        self._readers.pop(round_, None)
        region = self._regions.get(self._slot_of_round.pop(round_, -1))
        if region is not None:
            region.view[:PAGE_BYTES] = _BLANK

    def release(self) -> list[int]:
        """Release the memory of the unused slots, and return their numbers.

        The caller must make sure that no thread is writing parity.
        """
        unused = [slot for slot in self._regions if slot not in self._slot_of_round.values()]
        for slot in unused:
            region = self._regions.pop(slot)
            self._budget.give_back(region.nbytes)
            release_pages(os.dup(region.fd))
            region.close()
            self.reusable = ReusableBlocks()  # the old one has views of the released memory
        return unused

    def _nbytes(self, slot: int) -> int:
        region = self._regions.get(slot)
        return region.nbytes if region is not None else 0

    def _grow(self, slot: int, nbytes: int, record: ParityRecord, threads: Lanes) -> None:
        """Make a slot at least ``nbytes`` large, or raise MemoryShortError with advice."""
        old_bytes = self._nbytes(slot)
        if old_bytes >= nbytes:
            return

        try:
            self._budget.count(nbytes - old_bytes)
        except MemoryShortError as error:
            why = f"{_describe_need(record, nbytes)}, but {error}: {_memory_advice(record)}"
            raise MemoryShortError(why) from None

        # An existing slot keeps its memfd, which is extended and mapped again.
        old = self._regions.get(slot)
        fd = os.dup(old.fd) if old else memfd_create(f"ftrain-parity{slot}")
        try:
            allocate(fd, nbytes)
            region = Region(fd)
        except (MemoryShortError, OSError) as error:
            os.close(fd)
            self._budget.give_back(nbytes - old_bytes)
            why = f"{_describe_need(record, nbytes)}: {error}; {_memory_advice(record)}"
            raise MemoryShortError(why) from None
        if old is not None:
            old.close()
        self._regions[slot] = region
        self._hold(slot, region.fd, region.nbytes)

        # Populating the page tables in bulk is cheaper than a fault for each page.
        starts = range(0, nbytes, _POPULATE_BYTES)
        threads.map(populate, [region.view[start : start + _POPULATE_BYTES] for start in starts])

    def _name(self, slot: int) -> str:
        return f"slot {slot} of parity"


def _summarize(record: ParityRecord) -> HeldParity:
    """Return what the coordinator needs to know of a round to plan a restore."""
    nodes = tuple(
        ProtectedNode(row.node, tuple(image.rank for image in row.images), row.nbytes)
        for row in record.nodes
    )
    round_ = RoundId(record.epoch, record.round)
    return HeldParity(round_, record.version, record.parity, nodes)


def _describe_need(record: ParityRecord, nbytes: int) -> str:
    nodes = len(record.nodes)
    return (
        f"parity that survives the loss of {record.parity} of {nodes} nodes takes "
        f"{in_words(nbytes)} for each snapshot, {_SLOTS_KEPT} snapshots at a time"
    )


def _memory_advice(record: ParityRecord) -> str:
    """Return advice on the settings with which parity would need less memory."""
    if record.parity > 1:
        fewer = record.parity - 1
        share = fewer / (len(record.nodes) - fewer)
        less = int(share * max(row.nbytes for row in record.nodes))
        return (
            f"snapshot.parity={fewer} would take {in_words(less)} each, as would a larger "
            "snapshot.group less; or raise snapshot.memory_share_max"
        )
    return (
        "a larger snapshot.group takes less, as does a smaller snapshot.slots; or raise "
        "snapshot.memory_share_max, or do without parity (snapshot.parity=0)"
    )

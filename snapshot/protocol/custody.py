"""Decides which slot a rank may write, so that a committed snapshot is never overwritten.

Each rank has a few *slots* of shared memory.  A slot holds one *image*: that rank's part of one
snapshot.  In identifiers, a *version* is a snapshot, and an *epoch* is the number of a generation.
Snapshots are ordered by generation and then by step.  As seen from one node, a snapshot is:

- *complete* once every local rank has sealed it, and *possible* if it is or can still become so;
- *committed* once it is complete on every node;
- *dead* once some node can't complete it any more, so that it will never commit.

The *anchor* is the snapshot that the job would restore after a failure.  It is the newest committed
snapshot of this generation, or until there is one the *base*, from which the ranks were restored.

A node never asks another before it overwrites a slot.  That is safe because it gives a snapshot up
in only two cases:

1. A newer snapshot is committed, so every node holds that one.
2. The snapshot is dead.  Nodes learn of that from each other's *standings* (``standings.py``).

So whenever a rank dies, it was writing a slot that no restore needs.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import Enum

from ftrain.comms.errors import LocalProtocolError
from ftrain.comms.protocol.messages import VersionId

# The fewest slots per rank that work: one for the snapshot that is kept, and one for the next.
LEAN_SLOTS = 2


class SlotState(Enum):
    """What a slot holds."""

    EMPTY = "empty"
    WRITING = "writing"  # granted to its rank; only the image's header tells how far that is
    SEALED = "sealed"  # it holds one rank's whole image of the slot's `version`


class SlotEvent(Enum):
    """What happens to a slot."""

    GRANT = "grant"  # its rank may write it
    SEAL = "seal"  # its image is complete, or a restarted manager has found it so
    ABANDON = "abandon"  # no rank will complete the image in it
    WITHDRAW = "withdraw"  # its image turned out to be wrong


# The next state for each state and event.  Any other combination is a bug.
TRANSITIONS: dict[tuple[SlotState, SlotEvent], SlotState] = {
    (SlotState.EMPTY, SlotEvent.GRANT): SlotState.WRITING,
    (SlotState.EMPTY, SlotEvent.SEAL): SlotState.SEALED,
    (SlotState.SEALED, SlotEvent.GRANT): SlotState.WRITING,
    (SlotState.WRITING, SlotEvent.GRANT): SlotState.WRITING,
    (SlotState.WRITING, SlotEvent.SEAL): SlotState.SEALED,
    (SlotState.WRITING, SlotEvent.ABANDON): SlotState.EMPTY,
    (SlotState.SEALED, SlotEvent.WITHDRAW): SlotState.EMPTY,
}


@dataclass(slots=True)
class Slot:
    """The state of one slot of one rank."""

    state: SlotState = SlotState.EMPTY
    # The snapshot in it; None if it is empty, or its rank has not said yet what it writes.
    version: VersionId | None = None
    pins: int = 0  # how many readers use it, such as a restore, a parity round or a checkpoint
    allocated: bool = True  # False if its memory was freed; it is then never granted

    def apply(self, event: SlotEvent, version: VersionId | None = None) -> None:
        """Follow ``TRANSITIONS``, or raise LocalProtocolError.  The slot then has ``version``."""
        state = TRANSITIONS.get((self.state, event))
        if state is None:
            raise LocalProtocolError(f"a slot that is {self.state.value} got {event.value}")
        self.state = state
        self.version = version


# Why a slot is kept whose snapshot may still commit.
_COMMIT_PENDING = "commit pending"


@dataclass(frozen=True, slots=True)
class Grant:
    """The answer to a rank's request for a slot."""

    slot: int  # the slot's number, or -1 if there is none
    reason: str = ""  # why there is none
    later: bool = False  # nothing is denied yet: ask again after the next commit

    @property
    def busy(self) -> bool:
        """Whether the denial is due to a parity round or a checkpoint that holds a slot.

        That slot may be on another node, which then has skipped the snapshot.
        """
        return self.reason.startswith(("reader", "skipped elsewhere"))


@dataclass(slots=True)
class _PeerStanding:
    """Another node's newest standing; see :meth:`Custody.standing`."""

    floor: VersionId
    possible: tuple[VersionId, ...]


@dataclass(slots=True)
class _RankSlots:
    """One rank's slots, and how far the rank has come."""

    slots: list[Slot]
    # The newest snapshot that the rank has begun, skipped or sealed.
    reached: VersionId | None = None


@dataclass(slots=True)
class Custody:
    """The states of all slots of one node.  Every rank has ``slots_per_rank`` of them.

    The snapshot manager's store (``snapshot/store.py``) owns this and the memory itself, and calls
    it from the manager's event loop.  A restarted manager rebuilds it from the images' headers and
    from what its ranks say, through :meth:`seal` and :meth:`writes`.

    A slot is named by its rank and its ``number`` among that rank's slots.
    """

    slots_per_rank: int
    epoch: int = 0  # the current generation
    local_ranks: tuple[int, ...] = ()  # this node's ranks in that generation
    base: VersionId | None = None  # the snapshot that they were restored from, if any
    committed: VersionId | None = None  # the newest committed snapshot, of any generation
    _ranks: dict[int, _RankSlots] = field(default_factory=dict)
    _peers: dict[int, _PeerStanding] = field(default_factory=dict)  # by node

    # ------------------------------------------------------------ generations and commits

    def set_group(self, epoch: int, local_ranks: Sequence[int], base: VersionId | None) -> bool:
        """Begin or update generation ``epoch``.  An older one is ignored, and returns False."""
        if epoch < self.epoch:
            return False
        if epoch > self.epoch:
            self._peers.clear()
        self.epoch = epoch
        self.local_ranks = tuple(local_ranks)
        self.base = base
        return True

    def commit(self, version: VersionId) -> None:
        """Record that every node holds ``version``, unless a newer snapshot is committed."""
        if self.committed is None or version > self.committed:
            self.committed = version

    @property
    def anchor(self) -> VersionId | None:
        """The snapshot that the job would restore from memory now, if any."""
        if self.committed is not None and self.committed.epoch == self.epoch:
            return self.committed
        return self.base

    # ------------------------------------------------------------ one rank's slots

    def slots(self, rank: int) -> list[Slot]:
        """Return the rank's slots.  A rank that is not known yet gets empty ones."""
        return self._slots_of(rank).slots

    def ranks(self) -> list[int]:
        """Return every rank that has slots here, including ranks of earlier generations."""
        return sorted(self._ranks)

    def forget(self, rank: int) -> None:
        """Drop the record of a rank whose slots have been released."""
        self._ranks.pop(rank, None)

    def grant(self, rank: int, version: VersionId | None, *, patient: bool = False) -> Grant:
        """Choose the slot that ``rank`` writes next, and mark it as being written.

        The manager calls this when a rank begins a snapshot, and also after each seal, so that the
        rank has its next slot in advance.  A snapshot that was denied to a rank stays denied, and
        is thereby dead.

        Args:
            rank: the rank that asks.
            version: the snapshot to be written; None for a slot that is granted in advance.
            patient: if a slot may become free with the next commit, don't deny the snapshot but
                return a grant with ``later`` set.
        """
        rank_slots = self._slots_of(rank)
        refusal = self._why_refused(rank, version) if version is not None else ""
        if refusal:
            return Grant(-1, refusal)
        grant = self._grant_free_slot(rank_slots, rank, version)
        if grant.slot < 0 and patient and grant.later:
            return grant

        # Granted or denied, the rank has now passed this snapshot.
        if version is not None:
            rank_slots.reached = version
        return replace(grant, later=False)

    def _grant_free_slot(
        self, rank_slots: _RankSlots, rank: int, version: VersionId | None
    ) -> Grant:
        """Grant the slot whose contents are needed least, or say why all must be kept."""
        # A rank writes one slot at a time, so one that it has not sealed is simply reused.
        writing = self.writing(rank)
        if writing >= 0:
            rank_slots.slots[writing].apply(SlotEvent.GRANT, version)
            return Grant(writing)

        kept_reasons: list[str] = []
        candidates: list[tuple[int, VersionId, int]] = []
        for number, slot in enumerate(rank_slots.slots):
            reason = self._why_kept(slot)
            if reason:
                kept_reasons.append(reason)
            elif slot.allocated:
                candidates.append(self._overwrite_order(slot, number))
        if not candidates:
            return Grant(-1, _denial_reason(kept_reasons), later=_COMMIT_PENDING in kept_reasons)

        slot_number = min(candidates)[2]
        rank_slots.slots[slot_number].apply(SlotEvent.GRANT, version)
        return Grant(slot_number)

    def spare(self, rank: int, number: int) -> bool:
        """Whether this slot may be overwritten or freed."""
        return not self._why_kept(self.slots(rank)[number])

    def slot_to_free(self, rank: int, *, may_write: bool = True) -> int | None:
        """Return the slot whose memory is needed least, or None while all are in use.

        ``may_write`` means that the rank may still be writing the slot that it was granted.
        """
        idle = [
            self._overwrite_order(slot, number)
            for number, slot in enumerate(self.slots(rank))
            if slot.allocated
            and not self._why_kept(slot)
            and not (may_write and slot.state is SlotState.WRITING)
        ]
        return min(idle)[2] if idle else None

    def free(self, rank: int, number: int) -> None:
        """Record that the slot's memory was given back, and that its image is gone."""
        self.slots(rank)[number] = Slot(allocated=False)

    def writing(self, rank: int) -> int:
        """Return the number of the slot that the rank holds for writing, or -1."""
        for number, slot in enumerate(self.slots(rank)):
            if slot.state is SlotState.WRITING:
                return number
        return -1

    def seal(self, rank: int, number: int, version: VersionId) -> None:
        """Record that the rank's image of ``version`` in this slot is complete."""
        rank_slots = self._slots_of(rank)
        rank_slots.slots[number].apply(SlotEvent.SEAL, version)
        self._advance(rank_slots, version)

    def writes(self, rank: int, number: int, version: VersionId | None) -> None:
        """Record that the rank is writing ``version`` to a slot that it already holds.

        The slot was granted in advance, or by an earlier manager.  The manager learns of this from
        the rank, or from the image's header.
        """
        rank_slots = self._slots_of(rank)
        rank_slots.slots[number].apply(SlotEvent.GRANT, version)
        if version is not None:
            self._advance(rank_slots, version)

    def abandon(self, rank: int, number: int) -> None:
        """Mark a slot as empty, because no rank will complete the image in it."""
        self.slots(rank)[number].apply(SlotEvent.ABANDON)

    def withdraw(self, rank: int, version: VersionId) -> list[int]:
        """Discard a sealed image that has proved wrong, and return the slots that held it.

        If ``version`` was committed, it stays the anchor.  So the snapshot before it is kept no
        longer than it would have been, and the next commit replaces both.
        """
        numbers = [
            number
            for number, slot in enumerate(self.slots(rank))
            if slot.state is SlotState.SEALED and slot.version == version
        ]
        for number in numbers:
            self.slots(rank)[number].apply(SlotEvent.WITHDRAW)
        return numbers

    # ------------------------------------------------------------ snapshots

    def sealed(self, version: VersionId) -> list[tuple[int, int]]:
        """Return ``(rank, slot number)`` for every sealed image of ``version`` on this node."""
        return [
            (rank, number)
            for rank in self.ranks()
            for number, slot in enumerate(self._ranks[rank].slots)
            if slot.state is SlotState.SEALED and slot.version == version
        ]

    def sealed_versions(self) -> list[VersionId]:
        """Return every snapshot that has a sealed image on this node, oldest first."""
        return sorted(
            {
                slot.version
                for rank_slots in self._ranks.values()
                for slot in rank_slots.slots
                if slot.state is SlotState.SEALED and slot.version is not None
            }
        )

    @property
    def has_sealed_since_base(self) -> bool:
        """Whether this node holds a sealed image of the current generation."""
        return any(version.epoch == self.epoch for version in self.sealed_versions())

    def complete(self, version: VersionId) -> bool:
        """Whether every local rank has sealed ``version``."""
        ranks = {rank for rank, _ in self.sealed(version)}
        return bool(self.local_ranks) and ranks.issuperset(self.local_ranks)

    def may_seal(self, rank: int, version: VersionId) -> bool:
        """Whether the rank has sealed ``version``, is writing it, or has not reached it yet."""
        rank_slots = self._slots_of(rank)
        if any(s.version == version and s.state is not SlotState.EMPTY for s in rank_slots.slots):
            return True
        return rank_slots.reached is None or rank_slots.reached < version

    def possible(self, version: VersionId) -> bool:
        """Whether every local rank has sealed ``version``, or still can."""
        return all(self.may_seal(rank, version) for rank in self.local_ranks)

    def dead(self, version: VersionId) -> bool:
        """Whether this node or another is known to be unable to complete ``version``."""
        if version.epoch < self.epoch or not self.possible(version):
            return True
        return any(
            version <= peer.floor and version not in peer.possible for peer in self._peers.values()
        )

    def needs_smalls(self, version: VersionId) -> bool:
        """Whether this node must keep other nodes' non-sharded (*small*) state of ``version``.

        A snapshot that is complete here may still commit here although it is dead.  Another node
        may have announced it, and then overwritten it because a newer one was committed there.
        """
        anchor = self.anchor
        if version in (anchor, self.base):
            return True
        if anchor is not None and version < anchor:
            return False
        return not self.dead(version) or (version.epoch == self.epoch and self.complete(version))

    def pin(self, places: Sequence[tuple[int, int]]) -> None:
        """Keep these slots unchanged until :meth:`unpin`.  Each place is ``(rank, number)``."""
        for rank, number in places:
            self.slots(rank)[number].pins += 1

    def unpin(self, places: Sequence[tuple[int, int]]) -> None:
        """Undo one :meth:`pin`."""
        for rank, number in places:
            if rank in self._ranks:
                self.slots(rank)[number].pins -= 1

    def surplus(self) -> list[int]:
        """Return the ranks of earlier generations whose slots are not needed any more.

        Until this generation commits a snapshot, slots that hold the base are still needed.  All
        others can go at once, so that a node whose node rank has changed has room for its new
        ranks.
        """
        has_committed = self.committed is not None and self.committed.epoch == self.epoch
        needed = None if has_committed else self.base
        return [
            rank
            for rank, rank_slots in self._ranks.items()
            if rank not in self.local_ranks
            and not any(
                slot.pins or (needed is not None and slot.version == needed)
                for slot in rank_slots.slots
            )
        ]

    # ------------------------------------------------------------ what nodes tell each other

    def standing(self) -> tuple[VersionId, tuple[VersionId, ...]] | None:
        """Return this node's standing, from which other nodes learn which snapshots are dead.

        It is ``(floor, possible)``.  Every local rank has reached the snapshot ``floor``, and of
        the snapshots up to that, only those in ``possible`` can be complete here.  The result is
        None while a local rank has not reached any snapshot of this generation.
        """
        floors = [self._slots_of(rank).reached for rank in self.local_ranks]
        current_floors = [version for version in floors if version and version.epoch == self.epoch]
        if not current_floors or len(current_floors) < len(floors):
            return None

        versions = {
            slot.version
            for rank in self.local_ranks
            for slot in self.slots(rank)
            if slot.version is not None and slot.version.epoch == self.epoch
        }
        return min(current_floors), tuple(sorted(v for v in versions if self.possible(v)))

    def standing_of(self, node: int) -> tuple[VersionId, tuple[VersionId, ...]] | None:
        """Return the newest standing that another node has sent in this generation, if any."""
        peer = self._peers.get(node)
        return None if peer is None else (peer.floor, peer.possible)

    def hear(self, node: int, floor: VersionId, possible: Sequence[VersionId]) -> None:
        """Record another node's standing, unless it is outdated or of another generation."""
        previous = self._peers.get(node)
        if floor.epoch == self.epoch and (previous is None or floor >= previous.floor):
            self._peers[node] = _PeerStanding(floor, tuple(possible))

    # ------------------------------------------------------------ helpers

    def _slots_of(self, rank: int) -> _RankSlots:
        if rank not in self._ranks:
            self._ranks[rank] = _RankSlots([Slot() for _ in range(self.slots_per_rank)])
        return self._ranks[rank]

    def _advance(self, rank_slots: _RankSlots, version: VersionId) -> None:
        """Record that a rank has reached ``version``, unless it was further already."""
        if rank_slots.reached is None or version > rank_slots.reached:
            rank_slots.reached = version

    def _why_refused(self, rank: int, version: VersionId) -> str:
        """Return why the rank may not begin ``version`` in any slot, or "" if it may.

        If the snapshot is dead, this also records that the rank has skipped it.
        """
        rank_slots = self._slots_of(rank)
        if version.epoch != self.epoch:
            return (
                f"stale: generation {version.epoch} is over, the job is in generation {self.epoch}"
            )
        if rank_slots.reached is not None and version <= rank_slots.reached:
            return f"out of order: step {rank_slots.reached.step} came before step {version.step}"
        if self.dead(version):
            rank_slots.reached = version
            return f"skipped elsewhere: another rank passed step {version.step} over"
        return ""

    def _why_kept(self, slot: Slot) -> str:
        """Return why a slot must stay as it is, or "" if it may be overwritten."""
        # A pin also holds a withdrawn image, because its reader is still reading.
        if slot.pins:
            return "reader"
        version = slot.version
        if slot.state is not SlotState.SEALED or version is None:
            return ""
        anchor = self.anchor
        if version == anchor:
            return "newest committed"
        if (anchor is None or version > anchor) and not self.dead(version):
            return _COMMIT_PENDING
        return ""

    def _overwrite_order(self, slot: Slot, number: int) -> tuple[int, VersionId, int]:
        """Return a sort key ``(class, snapshot, number)`` for a slot that need not be kept.

        Empty slots are overwritten first, then dead snapshots, and then the oldest.  Snapshots
        older than the anchor go last, because they are the fallback if the anchor proves corrupt.
        """
        version = slot.version
        if slot.state is SlotState.EMPTY or version is None:
            return 0, VersionId(0, 0), number
        anchor = self.anchor
        # A snapshot that is newer than the anchor is a candidate only if it is dead.
        is_dead = anchor is not None and version > anchor
        return (1 if is_dead else 2), version, number


def _denial_reason(kept_reasons: Sequence[str]) -> str:
    """Return one message for the user, given the reasons for which each slot is kept."""
    if _COMMIT_PENDING in kept_reasons:
        return (
            f"{_COMMIT_PENDING}: no buffer is free until all nodes confirm the last snapshot "
            "(if this lasts, a rank takes none or the nodes' snapshot managers can't reach "
            "each other)"
        )
    if "reader" in kept_reasons:
        return (
            "reader: no buffer is free while a snapshot is read or written to disk (raise "
            "snapshot.slots if this lasts)"
        )
    return "no snapshot buffer is free: raise snapshot.slots"

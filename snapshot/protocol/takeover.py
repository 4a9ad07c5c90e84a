"""Chooses the surviving rank that finishes a dead rank's snapshot, and says when to stop waiting.

A rank that dies during a capture leaves an unsealed *image*, its part of the snapshot, in its slot.
Without that image the snapshot can't commit, and the job loses the steps since the one before.  But
a rank of the same node that has replicas of the same tensors, as under DDP, can fill in the rest
(``checkpoint/capture/engine.py``).

A *share* names a set of ranks that hold identical tensors.  In identifiers, a *version* is a
snapshot, and an *epoch* is the number of a generation.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from ftrain.comms.protocol.messages import VersionId
from ftrain.snapshot.protocol.custody import Custody, SlotState


@dataclass(frozen=True, slots=True)
class Task:
    """An order that ``survivor`` finish the dead ``rank``'s image of ``version`` in ``slot``."""

    survivor: int
    version: VersionId
    rank: int
    slot: int


@dataclass(slots=True)
class Takeover:
    """Tracks the unfinished images of the dead ranks of one node and generation.

    The snapshot manager reports each death, and sends out the :meth:`tasks`.  After a failure, it
    holds back its inventory while :meth:`waiting` is true, up to a deadline.

    ``keys(rank, slot)`` returns the shares that an image has tensors of, or None if its header
    can't be read yet.  A survivor can finish an image only if its own image has all those shares.
    """

    custody: Custody
    keys: Callable[[int, int], frozenset[str] | None]
    dead: set[int] = field(default_factory=set)  # the local ranks that have ended
    # The survivor that is working on each image, by (snapshot, dead rank).
    _assigned: dict[tuple[VersionId, int], int] = field(default_factory=dict)
    # Each (snapshot, dead rank, survivor) that was answered.  A survivor gets only one attempt.
    _tried: set[tuple[VersionId, int, int]] = field(default_factory=set)

    def new_epoch(self) -> None:
        """Forget all deaths and tasks, because a new generation has begun."""
        self.dead.clear()
        self._assigned.clear()
        self._tried.clear()

    def died(self, rank: int) -> None:
        """Record that a local rank has ended.  Its own tasks go to other survivors."""
        self.dead.add(rank)
        self.unreachable(rank)

    def unreachable(self, rank: int) -> None:
        """Take back the tasks of a rank that has lost its connection.  It may get them again."""
        self._assigned = {
            image: survivor for image, survivor in self._assigned.items() if survivor != rank
        }

    def tasks(self, reachable: Collection[int]) -> list[Task]:
        """Assign the open images to survivors among ``reachable``, and return the new tasks.

        Each image is with one survivor at a time.
        """
        tasks = []
        for rank in sorted(self.dead):
            slot = self.custody.writing(rank)
            version = self.custody.slots(rank)[slot].version if slot >= 0 else None
            if version is None or (version, rank) in self._assigned:
                continue
            survivor = self._choose_survivor(version, rank, slot, reachable)
            if survivor is not None:
                self._assigned[version, rank] = survivor
                tasks.append(Task(survivor, version, rank, slot))
        return tasks

    def answered(self, version: VersionId, rank: int, survivor: int) -> bool:
        """Record that ``survivor`` has ended its task, with or without success.

        Returns False if the task was not assigned to it, so that its answer must be ignored.
        """
        if self._assigned.get((version, rank)) != survivor:
            return False
        del self._assigned[version, rank]
        self._tried.add((version, rank, survivor))
        return True

    def waiting(self) -> bool:
        """Whether a snapshot that is newer than all complete ones can still be completed here."""
        custody = self.custody
        versions = {
            slot.version
            for rank in custody.local_ranks
            for slot in custody.slots(rank)
            if slot.version is not None and slot.version.epoch == custody.epoch
        }
        for version in sorted(versions, reverse=True):
            if custody.complete(version):
                return False
            if self._can_complete(version):
                return True
        return False

    def _can_complete(self, version: VersionId) -> bool:
        """Whether the image of every local rank, dead or alive, is sealed or may still be."""
        for rank in self.custody.local_ranks:
            may_seal = self._can_recover if rank in self.dead else self.custody.may_seal
            if not may_seal(rank, version):
                return False
        return True

    def _can_recover(self, rank: int, version: VersionId) -> bool:
        """Whether a dead rank's image is sealed, or is begun and has a survivor left to try.

        Shares are not compared here.  So if no survivor has the same tensors, as under FSDP, the
        wait for a begun image lasts until its deadline.
        """
        for slot in self.custody.slots(rank):
            if slot.version == version and slot.state is SlotState.SEALED:
                return True
            if slot.version == version and slot.state is SlotState.WRITING:
                return any(
                    self.custody.may_seal(survivor, version)
                    and (version, rank, survivor) not in self._tried
                    for survivor in self._alive()
                )
        return False

    def _choose_survivor(
        self, version: VersionId, rank: int, slot: int, reachable: Collection[int]
    ) -> int | None:
        """Return the least busy survivor that can finish the dead rank's image now, or None."""
        shares = self.keys(rank, slot)
        if shares is None:
            return None
        assignees = list(self._assigned.values())
        candidates = [
            survivor
            for survivor in self._alive()
            if survivor in reachable
            and (version, rank, survivor) not in self._tried
            and self._has_same_tensors(survivor, version, shares)
        ]
        return min(
            candidates, key=lambda survivor: (assignees.count(survivor), survivor), default=None
        )

    def _has_same_tensors(self, survivor: int, version: VersionId, shares: frozenset[str]) -> bool:
        """Whether ``survivor`` has begun ``version`` too, with tensors of all these ``shares``."""
        for number, slot in enumerate(self.custody.slots(survivor)):
            if slot.version == version and slot.state is not SlotState.EMPTY:
                own_shares = self.keys(survivor, number)
                return own_shares is not None and own_shares >= shares
        return False

    def _alive(self) -> list[int]:
        return [rank for rank in self.custody.local_ranks if rank not in self.dead]

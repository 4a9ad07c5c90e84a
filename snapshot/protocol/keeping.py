"""Decides which rounds of parity a node keeps, and until when.

A *round* computes the parity of one snapshot (``protection.py``).  It is *whole* on a node that has
all its own parity of it, and *complete* (``over`` in identifiers) once it is whole on every node.
In identifiers, a *version* is a snapshot, and an *epoch* is the number of a generation.

A node's parity is useful only with all other nodes' parity of the same round.  A round that is not
whole here is complete nowhere, and can be dropped when the next begins.  But a round that is whole
here may be complete without this node's knowledge.  So it is kept until one of these happens:

- A later round is complete whose snapshot is no older.  The second condition is needed because a
  restarted leader may open a round for an older snapshot than was protected before.
- The leader that opened the round has abandoned it, and has opened a later one.
- A new generation begins, and its restore plan names another round.  The coordinator made that plan
  from the inventories of all nodes.

So that the plan stays valid, nothing changes between a node's last inventory and the next
generation (:meth:`Keeping.freeze`).  The ``abandon_`` methods give protection up early, when memory
is short.
"""

from __future__ import annotations

from collections.abc import Iterable

from ftrain.comms.protocol.messages import RoundId, VersionId


class Keeping:
    """The rounds that one node keeps.  ``snapshot/parity/protector.py`` owns it.

    Each method that returns rounds has dropped them, and the caller releases their parity and the
    slots of their snapshots.  A ``number`` names a round of the current generation.
    """

    def __init__(self) -> None:
        self._epoch = 0
        self._frozen = False
        self._versions: dict[RoundId, VersionId] = {}  # each kept round, and its snapshot
        self._whole: set[RoundId] = set()  # the kept rounds that are whole

    @property
    def frozen(self) -> bool:
        """Whether no round may begin or complete, because the last inventory has been taken."""
        return self._frozen

    @property
    def rounds(self) -> dict[RoundId, VersionId]:
        """Every round of which something is kept, and the snapshot that it protects."""
        return dict(self._versions)

    def found(self, round_: RoundId, version: VersionId) -> None:
        """Adopt a whole round that an earlier snapshot manager of this node has left."""
        self._versions[round_] = version
        self._whole.add(round_)

    def new_group(self, epoch: int, kept: RoundId | None) -> list[RoundId]:
        """Begin or repeat generation ``epoch``, and drop all earlier rounds except ``kept``."""
        if epoch < self._epoch:
            return []
        if epoch > self._epoch:
            self._epoch = epoch
            self._frozen = False
        return self._drop(r for r in self._versions if r.epoch < epoch and r != kept)

    def freeze(self) -> None:
        """Let no round begin or complete until the next generation, after the last inventory."""
        self._frozen = True

    def begin(self, number: int, version: VersionId, first: int, over: int) -> list[RoundId]:
        """Keep a round that begins, and drop the rounds that its announcement makes needless.

        The arguments are the fields of :class:`~ftrain.snapshot.protocol.protection.Begin`.
        """
        new_round = RoundId(self._epoch, number)
        newest_complete = RoundId(self._epoch, over)

        # Drop only rounds before the new one.  A restarted node may receive a late message about
        # an old round, and that says nothing about the rounds after it.
        needless = [
            r for r in self._versions if r < new_round and self._is_abandoned(r, first, over)
        ]
        if newest_complete in self._whole:
            needless += self._replaced_by(newest_complete)

        dropped = self._drop(needless)
        self._versions[new_round] = version
        return dropped

    def whole(self, number: int) -> None:
        """Record that this node has computed all its parity of a round."""
        round_ = RoundId(self._epoch, number)
        if round_ in self._versions:
            self._whole.add(round_)

    def is_whole(self, round_: RoundId) -> bool:
        """Whether this node has all its parity of the round."""
        return round_ in self._whole

    def over(self, number: int) -> list[RoundId]:
        """Record that a round is complete, and drop the rounds that it replaces."""
        round_ = RoundId(self._epoch, number)
        if self._frozen or round_ not in self._whole:
            return []
        return self._drop(self._replaced_by(round_))

    def abandon_before(self, number: int) -> list[RoundId]:
        """Drop all rounds before this one, because their slots are needed."""
        return self._drop(r for r in self._versions if r < RoundId(self._epoch, number))

    def abandon_except(self, version: VersionId | None) -> list[RoundId]:
        """Drop all rounds but those that protect ``version``, because their memory is needed."""
        return self._drop(r for r, protected in self._versions.items() if protected != version)

    def _replaced_by(self, over: RoundId) -> list[RoundId]:
        """Return the rounds before the complete round ``over`` whose snapshots are no newer."""
        version = self._versions[over]
        return [r for r, protected in self._versions.items() if r < over and protected <= version]

    def _is_abandoned(self, round_: RoundId, first: int, over: int) -> bool:
        """Whether an earlier round of this generation can never complete, now that a later began.

        Either it is not whole here, or the current leader opened it and has not seen it complete.
        """
        if round_.epoch < self._epoch:
            return False
        return round_ not in self._whole or (round_.number >= first and round_.number > over)

    def _drop(self, rounds: Iterable[RoundId]) -> list[RoundId]:
        dropped = sorted(set(rounds))
        for round_ in dropped:
            del self._versions[round_]
            self._whole.discard(round_)
        return dropped

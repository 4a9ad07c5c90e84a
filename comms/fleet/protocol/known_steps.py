"""Tracks each replica group's step, so that a fleet that starts again waits for the newest state.

Groups train without the coordinator, and don't report each step.  So the step of a group that is
marked as ``training`` is only a lower bound: the group may be any distance ahead.  The step becomes
final when the group leaves in order, or when others go on without it.

In this file, groups are identified by their member numbers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace

from ftrain.comms.fleet.protocol.history import FEW_STEPS
from ftrain.comms.fleet.protocol.messages import GroupState, KnownStep, Member


class KnownSteps:
    """The coordinator's record of each group's step.  ``FleetCoordinator`` owns it.

    The record is part of the coordinator's hard state, so it outlasts the group and the launch.
    ``stored`` is what an earlier coordinator got from :meth:`to_store`.
    """

    def __init__(self, stored: Iterable[KnownStep] = ()) -> None:
        self._groups = {known.member: known for known in stored}
        self._stored = tuple(self._groups.values())
        self._changed = False  # _stored is out of date in a way that is worth a write
        # The groups that were known at a start of the fleet, and so were included or waited for.
        self._considered: set[int] = set()

    def to_store(self) -> tuple[KnownStep, ...]:
        """Return the records for the hard state, as the same object until they have to be stored.

        The progress of a group that keeps training causes no write.
        """
        if self._changed:
            self._stored = tuple(known for _, known in sorted(self._groups.items()))
            self._changed = False
        return self._stored

    def hear(self, group: Member, state: GroupState, *, leaving: bool) -> bool:
        """Record the state that a group reports, and return whether it has just begun to train.

        ``leaving`` says that the group has asked for an orderly leave, which makes its step final.
        """
        before = self._groups.get(group.member)
        if state.step < 0:
            return False

        training = state.trains and not leaving
        after = KnownStep(group.member, group.incarnation, state.step, training)
        if before is not None and not state.trains:
            # The group reports the state that it started with.  Within one incarnation that is
            # nothing new, and must not clear the mark that begin() has set.
            if before.incarnation == group.incarnation:
                return False
            # A group that has crashed and restored its snapshot keeps its step and its mark.  It
            # has lost only the steps since that snapshot, which don't justify a wait for others.
            if state.restarted:
                after = replace(after, step=max(after.step, before.step), training=before.training)
        self._groups[group.member] = after

        still_trains = state.trains and before is not None and before.training and after.training
        self._changed |= after != before and not still_trains
        return state.trains and after.training and not still_trains

    def view_changed(self, before: Collection[int], members: Collection[int]) -> None:
        """Make the steps of the groups outside ``members`` final, if one of ``members`` trains on.

        The coordinator calls this when it grants a view, with the old view's groups as ``before``.
        It also calls it when a member begins to train, with an empty ``before``.
        """
        steps = [known.step for known in self._records_of(members) if known.training]
        if not steps:
            # No member trains on, so the groups that have gone trained last.  They stay marked,
            # since they may go on without a coordinator, and their newest steps are stored.
            self._changed |= any(known.training for known in self._records_of(before))
            return

        for known in list(self._groups.values()):
            if known.training and known.member not in members:
                # A group that has just dropped out was training in step with the members.
                step = max(known.step, *steps) if known.member in before else known.step
                self._groups[known.member] = replace(known, step=step, training=False)
                self._changed = True

    def highest(self, members: Collection[int]) -> int:
        """Return the highest known step of these groups, or 0 if none is known."""
        return max((known.step for known in self._records_of(members)), default=0)

    def missing(self, present: Collection[int]) -> list[KnownStep]:
        """Return the absent groups that have, or may have, newer state than all ``present`` ones.

        A lead of up to ``FEW_STEPS`` does not count.  Nobody is missing if one of the present
        groups was training last, or if none of them reports its step.
        """
        records = self._records_of(present)
        if not records or any(known.training for known in records):
            return []
        threshold = self.highest(present) + FEW_STEPS
        absent = (known for _, known in sorted(self._groups.items()) if known.member not in present)
        return [known for known in absent if known.training or known.step > threshold]

    def begin(self, present: Collection[int]) -> None:
        """Record that the fleet starts from the newest state of the ``present`` groups.

        The groups that have that state are marked as training.  Absent groups that were waited for
        in vain are forgotten, so that no later start waits for them again.  The other absent groups
        still count, in case the present ones later come back with older state.
        """
        self._considered.update(self._groups)
        highest = self.highest(present)
        awaited = self.missing(present)
        for known in list(self._groups.values()):
            if known.member not in present and (known.training or known in awaited):
                del self._groups[known.member]
            elif known.member in present and known.step == highest:
                self._groups[known.member] = replace(known, training=True)
            else:
                continue
            self._changed = True

    def found_newer_state(self, present: Collection[int]) -> bool:
        """Return whether a group that was unknown at :meth:`begin` is ahead of ``present``."""
        threshold = self.highest(present) + FEW_STEPS
        newcomers = self._groups.keys() - self._considered
        return any(known.step > threshold for known in self._records_of(newcomers))

    def cancel_begin(self, present: Collection[int]) -> None:
        """Clear the training marks of ``present``, because their start has been abandoned."""
        for known in self._records_of(present):
            self._groups[known.member] = replace(known, training=False)
        self._changed = True

    def _records_of(self, members: Collection[int]) -> list[KnownStep]:
        return [self._groups[member] for member in members if member in self._groups]

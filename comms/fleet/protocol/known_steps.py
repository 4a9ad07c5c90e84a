"""How far each replica group has come, and which ones a fleet that starts again waits for."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace

from ftrain.comms.fleet.protocol.history import FEW_STEPS
from ftrain.comms.fleet.protocol.messages import GroupState, KnownStep, Member


class KnownSteps:
    """The coordinator's record of each group's step, which outlasts the group and the launch.

    A group that trains says nothing, and needs no coordinator.  So its step is only a lower bound
    until it leaves in order, or until others go on without it.
    """

    def __init__(self, stored: Iterable[KnownStep] = ()) -> None:
        self._known = {one.member: one for one in stored}
        self._stored = tuple(self._known.values())
        self._changed = False
        # The groups that were known at a start, which has included them or waited for them.
        self._considered: set[int] = set()

    def to_store(self) -> tuple[KnownStep, ...]:
        """What the next coordinator has to know.  Steps in between cause no write."""
        if self._changed:
            self._stored = tuple(one for _, one in sorted(self._known.items()))
            self._changed = False
        return self._stored

    def hear(self, group: Member, state: GroupState, *, leaving: bool) -> bool:
        """Take what a group says about its state; returns whether it has begun to train."""
        before = self._known.get(group.member)
        if state.step < 0:
            return False
        now = KnownStep(group.member, group.incarnation, state.step, state.trains and not leaving)
        if before is not None and not state.trains:
            if before.incarnation == group.incarnation:
                return False
            if state.restarted:  # the steps since its snapshot are not worth waiting for
                now = replace(now, step=max(now.step, before.step), training=before.training)
        self._known[group.member] = now
        still_trains = state.trains and before is not None and before.training and now.training
        self._changed |= now != before and not still_trains
        return state.trains and now.training and not still_trains

    def view_changed(self, before: Collection[int], members: Collection[int]) -> None:
        """The groups ``before`` have become ``members``."""
        steps = [one.step for one in self._of(members) if one.training]
        if not steps:
            # Those that have gone trained last, and may go on without a coordinator.
            self._changed |= any(one.training for one in self._of(before))
            return
        for one in list(self._known.values()):
            if one.training and one.member not in members:
                step = max(one.step, *steps) if one.member in before else one.step
                self._known[one.member] = replace(one, step=step, training=False)
                self._changed = True

    def highest(self, members: Collection[int]) -> int:
        """The highest step of these groups."""
        return max((one.step for one in self._of(members)), default=0)

    def missing(self, present: Collection[int]) -> list[KnownStep]:
        """The absent groups that have, or may have, newer state than all ``present`` ones."""
        here = self._of(present)
        if not here or any(one.training for one in here):
            return []
        enough = self.highest(present) + FEW_STEPS
        absent = (one for _, one in sorted(self._known.items()) if one.member not in present)
        return [one for one in absent if one.training or one.step > enough]

    def begin(self, present: Collection[int]) -> None:
        """The fleet begins with the newest state of ``present``.

        It forgets the groups that it has waited for in vain, so that no later start waits again.
        The others still count, in case ``present`` later come back with older state.
        """
        self._considered.update(self._known)
        highest = self.highest(present)
        awaited = self.missing(present)
        for one in list(self._known.values()):
            if one.member not in present and (one.training or one in awaited):
                del self._known[one.member]
            elif one.member in present and one.step == highest:
                self._known[one.member] = replace(one, training=True)
            else:
                continue
            self._changed = True

    def found_newer_state(self, present: Collection[int]) -> bool:
        """Whether a group that was unknown at :meth:`begin` has newer state than ``present``."""
        enough = self.highest(present) + FEW_STEPS
        new = self._known.keys() - self._considered
        return any(one.step > enough for one in self._of(new))

    def cancel_begin(self, present: Collection[int]) -> None:
        """The fleet does not begin with the state of ``present`` after all."""
        for one in self._of(present):
            self._known[one.member] = replace(one, training=False)
        self._changed = True

    def _of(self, members: Collection[int]) -> list[KnownStep]:
        return [self._known[member] for member in members if member in self._known]

"""Which training a replica group's state has come from, and what it loses with another one.

A fleet that starts again continues one group's state, while an absent group may have later steps.
So each start begins a *branch*, and every state lists the branches that have led to it.
"""

from __future__ import annotations

from dataclasses import dataclass

# A lead of so many steps is not worth a wait, a pinned checkpoint or a notification.
FEW_STEPS = 10
# Older branches are forgotten.  States that share none count as unrelated, which keeps the work.
_BRANCHES_MAX = 64

History = tuple[tuple[int, int], ...]
"""Each branch's unique number and first step, oldest first."""

UNRECORDED: History = ((0, 0),)
"""The history of a state that was saved without one."""


def branched(history: History, number: int, step: int) -> History:
    """The history of a fleet that starts from the state of ``step``, as branch ``number``."""
    return (*history, (number, step))[-_BRANCHES_MAX:]


@dataclass(frozen=True, slots=True)
class Position:
    """Where a state is in its history."""

    history: History
    step: int

    def common_step(self, other: Position) -> int:
        """The last step that has led to both states; 0 if there is none."""
        theirs = other._branch_ends()
        ends = self._branch_ends()
        return max((min(end, theirs[one]) for one, end in ends.items() if one in theirs), default=0)

    def _branch_ends(self) -> dict[int, int]:
        starts = [start for _, start in self.history]
        ends = [*starts[1:], self.step]
        return {number: end for (number, _), end in zip(self.history, ends, strict=False)}


def loses_steps(own: Position, shared_step: int, fleet: Position) -> bool:
    """Whether the ``fleet``'s state lacks more than a few of a group's ``own`` steps.

    The group has averaged with others up to ``shared_step``.  DiLoCo's steps since then are lost
    whenever a group leaves, so they count only if the two states have nothing in common.
    """
    common = own.common_step(fleet)
    if common and shared_step <= common:
        return False
    return own.step - common > FEW_STEPS


def is_ordinary_loss(own: Position, saved_step: int, fleet: Position) -> bool:
    """Whether the ``fleet``'s state includes the group's newest checkpoint, of ``saved_step`` (0:
    it has none).  The group then loses no more than in a crash of its node."""
    return 0 < saved_step <= own.common_step(fleet)

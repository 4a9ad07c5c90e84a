"""Records the ancestry of a training state, to tell what a group loses by adopting another one.

A fleet that starts again continues from one group's state, while an absent group may have later
steps.  Step numbers alone therefore don't show whether one state includes another.  So each start
of a fleet begins a *branch*, as in version control, and every state lists the branches that have
led to it.  ``runtime/extensions/replicas/adoption.py`` stores the list, and compares two of them
when a joining group takes the fleet's state.
"""

from __future__ import annotations

from dataclasses import dataclass

# A lead of so many steps is not worth a wait, a pinned checkpoint or a notification.
FEW_STEPS = 10
# Older branches are forgotten.  Two states that share none count as unrelated, which errs on the
# side of keeping a group's checkpoint.
_BRANCHES_MAX = 64

History = tuple[tuple[int, int], ...]
"""Pairs of a branch's unique number and the step that it started from, oldest first."""

UNRECORDED: History = ((0, 0),)
"""The history of a state that was saved without one."""


def branched(history: History, number: int, step: int) -> History:
    """Return ``history`` plus a new branch ``number``, which starts from the state of ``step``."""
    return (*history, (number, step))[-_BRANCHES_MAX:]


@dataclass(frozen=True, slots=True)
class Position:
    """Identifies a training state by its branches, and its step in the last of them."""

    history: History
    step: int

    def common_step(self, other: Position) -> int:
        """Return the step of the two states' newest common ancestor, or 0 if there is none."""
        their_ends = other._branch_ends()
        own_ends = self._branch_ends()
        # On a branch that both have followed, they share the steps until the first one left it.
        shared = (
            min(end, their_ends[branch]) for branch, end in own_ends.items() if branch in their_ends
        )
        return max(shared, default=0)

    def _branch_ends(self) -> dict[int, int]:
        """Return, by branch number, the last step of that branch which this state includes."""
        starts = [start for _, start in self.history]
        ends = [*starts[1:], self.step]
        return {number: end for (number, _), end in zip(self.history, ends, strict=False)}


def loses_steps(own: Position, shared_step: int, fleet: Position) -> bool:
    """Return whether a group loses more than ``FEW_STEPS`` steps by adopting the fleet's state.

    Args:
        own: the group's state.
        shared_step: the last step up to which the group has averaged with others.  DiLoCo's local
            steps since then are lost whenever a group leaves, so they are no reason to return True,
            unless the two states have nothing in common.
        fleet: the state that replaces the group's.
    """
    common = own.common_step(fleet)
    if common and shared_step <= common:
        return False
    return own.step - common > FEW_STEPS


def is_ordinary_loss(own: Position, saved_step: int, fleet: Position) -> bool:
    """Return whether the ``fleet``'s state includes the group's newest checkpoint.

    The group then loses no more than in a crash of its node.  ``saved_step`` is the step of that
    checkpoint, or 0 if there is none.
    """
    return 0 < saved_step <= own.common_step(fleet)

"""Marks on checkpoints that must not be resumed by default, and why.

A mark names a range of versions, so it also covers copies elsewhere and checkpoints that are
published after it.  *Unsound* ones hold bad values, whatever the history is.  *Set aside* ones are
fine: a rollback took them out of the history with a fence (lineage.py), and the mark only keeps
retention from deleting them.  A later rollback can therefore bring them back.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import StrEnum

from ftrain.checkpoint.protocol.lineage import Fence, newest, next_fence
from ftrain.comms.protocol.messages import Skip, VersionId

_STEP_MAX = 2**63 - 1


class MarkKind(StrEnum):
    """Why a checkpoint is not resumed."""

    UNSOUND = "unsound"
    SET_ASIDE = "set aside"


@dataclass(frozen=True, slots=True)
class Mark:
    """Covers the steps after ``after`` that generations ``first_epoch`` to ``epoch`` took."""

    epoch: int
    after: int
    reason: str
    kind: MarkKind = MarkKind.UNSOUND
    first_epoch: int = 0
    until: int = _STEP_MAX  # the last step that it covers

    def covers(self, version: VersionId) -> bool:
        """Whether the mark is about ``version``."""
        ours = self.first_epoch <= version.epoch <= self.epoch
        return ours and self.after < version.step <= self.until

    def __str__(self) -> str:
        return f"{self.kind}: {self.reason}"


def unsound_after(step: int, epoch: int, fences: Iterable[Fence], reason: str) -> tuple[Mark, ...]:
    """Marks for all after ``step`` in the history of generation ``epoch``, and for nothing else:
    a checkpoint that was set aside earlier stays sound."""
    record = newest(fence for fence in fences if fence.fence <= epoch) or Fence(0)
    earlier = [last for last in record.ancestors if last.step > step]
    return (
        *(Mark(v.epoch, step, reason, first_epoch=v.epoch, until=v.step) for v in earlier),
        Mark(epoch, step, reason, first_epoch=record.fence),
    )


@dataclass(frozen=True, slots=True)
class Marks:
    """All marks of a run, and its newest rollback.  One value, so that a rollback is atomic."""

    marks: tuple[Mark, ...] = ()
    rollback: Fence | None = None  # a generation without ranks, which ends the history at a step
    skips: tuple[Skip, ...] = ()  # asked for with rollbacks

    @property
    def epoch(self) -> int:
        """The highest generation that is named; new ones must begin above it."""
        fence = self.rollback.fence if self.rollback else 0
        return max([fence, *(mark.epoch for mark in self.marks)])

    @property
    def fences(self) -> dict[int, Fence]:
        """The rollback's fence by its number, to go with the recorded ones."""
        return {self.rollback.fence: self.rollback} if self.rollback else {}

    def of(self, version: VersionId, *, in_history: bool) -> Mark | None:
        """The mark that applies to a checkpoint; None: it has none."""
        covering = [mark for mark in self.marks if mark.covers(version)]
        unsound = [mark for mark in covering if mark.kind is MarkKind.UNSOUND]
        if unsound:
            return unsound[0]
        return covering[0] if covering and not in_history else None

    def merged(self, other: Marks) -> Marks:
        """Both places' marks, and the newer rollback with its skips."""
        newer = max(self, other, key=lambda marks: max(marks.fences, default=0))
        return replace(newer, marks=tuple(dict.fromkeys((*self.marks, *other.marks))))

    def rolled_back(
        self,
        fence: int,
        target: VersionId,
        fences: Iterable[Fence],
        history: Iterable[VersionId],
        skips: Iterable[Skip] = (),
    ) -> Marks:
        """After a rollback to ``target``, as generation ``fence``, which is above all others.

        What leaves the ``history`` is set aside.  ``skips`` replace those from ``target`` on.
        """
        record = next_fence(fence, target, fences)
        left = [version.step - 1 for version in history if not record.shows(version)]
        reason = f"by a rollback to step {target.step}"
        mark = Mark(fence - 1, min([target.step, *left]), reason, MarkKind.SET_ASIDE)
        past = [
            replace(skip, count=min(skip.count, target.step - skip.step))
            for skip in self.skips
            if skip.step < target.step
        ]
        return Marks((*self.marks, mark), record, tuple(sorted({*past, *skips})))

    def skips_from(self, step: int) -> tuple[Skip, ...]:
        """The skips that a run which resumes at ``step`` still has to make."""
        return tuple(skip for skip in self.skips if skip.step + skip.count > step)

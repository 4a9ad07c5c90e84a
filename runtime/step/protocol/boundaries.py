"""A state machine that tracks which step boundary can still be saved.

A *boundary* is the point between two steps.  The weights and the optimizer state keep their values
from there until the next update.  The rest of the state, such as the RNG and the data position,
changes as soon as the script runs on.  So a boundary can be saved only if it is *described* before
that, which means that its tensors are listed and the rest is copied.  Describing takes time and
most boundaries are never saved, so it is deferred where possible.

Boundary N follows N completed steps, and an *update* is an optimizer step that changes the weights.
The machine *tracks* one boundary at a time, normally the one after the newest update.  A *quick*
description reuses the previous list of tensors, and a *full* one lists them anew.  A boundary is
*missed* if the script runs on before it is described.  A later boundary with the same weights can
then be described as its *substitute*.

:class:`BoundaryState` explains the states.  Each event is a method of :class:`Boundaries`, and it
leaves the state as it is unless this table has a row for it:

================  ====================================  ===========
Event             From                                  To
================  ====================================  ===========
defer             any                                   DEFERRED
describe_quickly  any                                   QUICK
script_ran        DEFERRED                              MISSED
script_ran        QUICK                                 QUICK_ONLY
end_deferral      DEFERRED, MISSED, QUICK, QUICK_ONLY   EMPTY
end_deferral      SUBSTITUTED                           DESCRIBED
describe          EMPTY, CAPTURED                       DESCRIBED
describe          DEFERRED, MISSED                      SUBSTITUTED
captured          DESCRIBED                             CAPTURED
drop_substitute   SUBSTITUTED                           MISSED
drop              any                                   EMPTY
take              any                                   EMPTY
================  ====================================  ===========

Most steps go from DEFERRED to MISSED as they begin, to EMPTY at their update, and to DEFERRED as
they end.  A step with a snapshot ends by going from EMPTY through DESCRIBED to CAPTURED instead.

When it is not known yet whether the loop has ended, the boundary is *set aside*.  That is not a
state but a copy of the machine, which later replaces the original or is thrown away.
"""

from __future__ import annotations

import copy
from enum import Enum, auto
from typing import NamedTuple

# After a step without an update, more such steps are expected for this many steps.
_ACCUMULATION_STEPS = 100


class BoundaryState(Enum):
    """Says whether the tracked boundary has a description or a snapshot, or can still get one."""

    # There is no such boundary, for example because an update has changed the weights.
    EMPTY = auto()
    # It has no description.  It can still get one, because the script has not run on.
    DEFERRED = auto()
    # It has no description, and the script has run on, so it can't be saved.
    MISSED = auto()
    # It was missed.  A later boundary with the same weights is described, and can take its place.
    SUBSTITUTED = auto()
    # It has a quick description, which a full one can replace, because the script has not run on.
    QUICK = auto()
    # It has a quick description, and the script has run on, so it gets no other.
    QUICK_ONLY = auto()
    # It has its final description, and no snapshot.
    DESCRIBED = auto()
    # It has a snapshot.  The description is kept in case that snapshot can't reach a checkpoint.
    CAPTURED = auto()


# Every step uses the states, and reading a global is faster than reading a member from its enum.
_EMPTY = BoundaryState.EMPTY
_DEFERRED = BoundaryState.DEFERRED
_MISSED = BoundaryState.MISSED
_SUBSTITUTED = BoundaryState.SUBSTITUTED
_QUICK = BoundaryState.QUICK
_QUICK_ONLY = BoundaryState.QUICK_ONLY
_DESCRIBED = BoundaryState.DESCRIBED
_CAPTURED = BoundaryState.CAPTURED


class Deferred(NamedTuple):
    """A boundary whose full description was put off.

    ``collectives`` is the number of collectives that the rank had enqueued at that boundary.
    """

    step: int
    collectives: int


class Taken[Description](NamedTuple):
    """The result of :meth:`Boundaries.take`: what can be saved when no further step follows.

    Args:
        description: the description to save, or None if there is none.
        captured: whether the described boundary has a snapshot already.
        missed: the tracked boundary if it was never described, and otherwise None.  If both this
            and ``description`` are set, the description is that of a substitute.
    """

    description: Description | None
    captured: bool
    missed: Deferred | None


class Boundaries[Description]:
    """Tracks one boundary, the newest that is worth saving, and holds its description if any."""

    def __init__(self) -> None:
        self.state = _EMPTY

        # The description and its boundary.  It is None exactly in the states without one.
        self._description: Description | None = None
        self._described_step = -1

        # The boundary that was deferred last.  The state says whether it still matters.
        self._deferred: Deferred | None = None

        # The newest boundaries after an update and after a skipped update, and the last one at
        # which gradient accumulation is expected.  They don't depend on the state.
        self._updated_step = -1
        self._skipped_step = -1
        self._accumulates_until = -1

    # ---- events

    def reached(self, step: int, *, accumulated: bool, updated: bool, skipped: bool) -> None:
        """Record what kind of step has led to boundary ``step``.  :attr:`state` does not change.

        :attr:`holds_update`, :meth:`updated_after` and :meth:`expects_accumulation` use this.

        Args:
            accumulated: the step has only accumulated gradients.
            updated: the step has updated the weights.
            skipped: the step made no update, because its batch was skipped.
        """
        if accumulated:
            self._accumulates_until = step + _ACCUMULATION_STEPS
        if updated:
            self._updated_step = step
        elif skipped:
            self._skipped_step = step

    def defer(self, step: int, collectives: int) -> None:
        """Start tracking boundary ``step`` without describing it yet, and forget the previous one.

        ``collectives`` is the number of collectives that the rank has enqueued so far.  It is kept
        for a later description.
        """
        self.state = _DEFERRED
        self._deferred = Deferred(step, collectives)
        self._description = None

    def describe_quickly(self, step: int, collectives: int, description: Description) -> None:
        """Make ``step`` the tracked boundary, and hold ``description`` as its quick description.

        A full description can replace it until the script runs on.  ``collectives`` is the number
        of collectives that the rank has enqueued so far.
        """
        self.state = _QUICK
        self._deferred = Deferred(step, collectives)
        self._description = description
        self._described_step = step

    def script_ran(self) -> None:
        """Record that the script's code has run since the boundary, and may have changed state.

        A deferred boundary becomes missed, and a quick description can no longer be replaced.
        """
        if self.state is _DEFERRED:
            self.state = _MISSED
        elif self.state is _QUICK:
            self.state = _QUICK_ONLY

    def end_deferral(self) -> None:
        """Stop tracking the boundary if it has no full description; a substitute takes its place.

        Call it before making a full description, so that :meth:`describe` does not store that as a
        substitute.  It is a separate call so that a description that fails is not tried again.
        """
        if self.state is _SUBSTITUTED:
            self.state = _DESCRIBED
        elif self.state in (_DEFERRED, _MISSED, _QUICK, _QUICK_ONLY):
            self.state = _EMPTY
            self._description = None

    def describe(self, step: int, description: Description) -> None:
        """Store ``description``, the full description of boundary ``step``, replacing any other.

        Normally ``step`` becomes the tracked boundary.  But if the tracked boundary is deferred or
        missed, ``step`` becomes its substitute.  Call :meth:`end_deferral` first to prevent that.
        """
        if self.state in (_EMPTY, _CAPTURED):
            self.state = _DESCRIBED
        elif self.state in (_DEFERRED, _MISSED):
            self.state = _SUBSTITUTED
        self._description = description
        self._described_step = step

    def captured(self) -> None:
        """Record that the described boundary has got a snapshot."""
        if self.state is _DESCRIBED:
            self.state = _CAPTURED

    def drop_substitute(self) -> None:
        """Forget the substitute, if there is one, so that the tracked boundary is missed again.

        Call it before a save from which training may resume.  A substitute lies in the middle of a
        gradient accumulation, and its snapshot would lack the accumulated gradients.
        """
        if self.state is _SUBSTITUTED:
            self.state = _MISSED
            self._description = None

    def drop(self) -> None:
        """Forget the tracked boundary and its description, because its tensors will change."""
        self.state = _EMPTY
        self._description = None

    def take(self) -> Taken[Description]:
        """Return the tracked boundary's description and status, and reset the state to EMPTY.

        The reset ensures that the boundary is saved only once.
        """
        undescribed = self.state in (_DEFERRED, _MISSED, _SUBSTITUTED)
        missed = self._deferred if undescribed else None
        taken = Taken(self._description, self.state is _CAPTURED, missed)
        self.drop()
        return taken

    # ---- questions

    def set_aside(self) -> Boundaries[Description]:
        """Return a copy of this state machine, from which the boundary can be saved later.

        The script will have run on by then.  So in the copy, a deferred boundary is already missed,
        and a quick description can no longer be replaced by a full one.
        """
        aside = copy.copy(self)
        aside.script_ran()
        return aside

    @property
    def pending(self) -> Description | None:
        """The description that is held for saving, or None.  Unlike :meth:`take`, this keeps it."""
        return self._description

    @property
    def describable(self) -> Deferred | None:
        """The tracked boundary, if it lacks a full description and can still get one; else None.

        It can get one until the script runs on.
        """
        return self._deferred if self.state in (_DEFERRED, _QUICK) else None

    @property
    def needs_substitute(self) -> bool:
        """Whether the boundary after the newest update has neither description nor substitute."""
        return self.state in (_DEFERRED, _MISSED)

    @property
    def holds_update(self) -> bool:
        """Whether a boundary is tracked, and the step before it made an update.

        It is False for the boundary after a step whose batch was skipped.  It does not say whether
        the boundary has a description.
        """
        if self.state in (_DESCRIBED, _CAPTURED):
            return self._described_step != self._skipped_step
        return self.state is not _EMPTY

    def updated_after(self, step: int) -> bool:
        """Whether an update was completed after boundary ``step``."""
        return self._updated_step > step

    def expects_accumulation(self, step: int) -> bool:
        """Whether the step after boundary ``step`` may well only accumulate gradients.

        That is assumed for ``_ACCUMULATION_STEPS`` steps after each step that only accumulated.
        """
        return step <= self._accumulates_until

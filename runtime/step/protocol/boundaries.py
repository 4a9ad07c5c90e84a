"""Tracks which step boundary can still be saved.

The tensors keep a boundary's values until the next update.  The rest of the state, such as the RNG,
changes as soon as the script runs on, so it has to be *described* (copied) before that.  Most
boundaries are never saved, and their description is deferred::

    defer ─► deferred ─ describe ─► pending ─ take ─► saved, unless it has a snapshot already
                └─ script_ran ─► missed: a later boundary with the same weights may stand in

A boundary that the loop may need after it has run on gets a *quick* description in advance.  It
counts as deferred too, so that a full one can replace it while that is still possible.

Before anything writes to the tensors, ``drop`` forgets both.
"""

from __future__ import annotations

from typing import Generic, NamedTuple, TypeVar

_Description = TypeVar("_Description")
_ACCUMULATION_STEPS = 100  # after a step without an update, for which more of them are expected


class Deferred(NamedTuple):
    """A boundary without a description, and how many collectives the rank had enqueued at it."""

    step: int
    collectives: int


class Boundaries(Generic[_Description]):
    """The step boundaries of one generation, numbered by the steps completed."""

    def __init__(self) -> None:
        self._pending: _Description | None = None
        self._captured = False
        self._deferred: Deferred | None = None
        self._script_ran = False  # since the deferral
        self._quick = False  # the deferred boundary is the pending one
        self._pending_step = self._updated_to = self._skipped_to = self._accumulates_to = -1

    def reached(self, step: int, *, accumulated: bool, updated: bool, skipped: bool) -> None:
        """Note what the step before this boundary has done."""
        if accumulated:
            self._accumulates_to = step + _ACCUMULATION_STEPS
        if updated:
            self._updated_to = step
        elif skipped:
            self._skipped_to = step

    def defer(self, step: int, collectives: int) -> None:
        """Leave the newest boundary without a description for now."""
        self._pending, self._deferred, self._script_ran = None, Deferred(step, collectives), False
        self._quick = False

    def describe_quickly(self, step: int, collectives: int, description: _Description) -> None:
        """:meth:`defer` the newest boundary, and hold a quick description of it meanwhile."""
        self.defer(step, collectives)
        self.describe(step, description)
        self._quick = True

    def script_ran(self) -> None:
        """The script has run on, so a deferred boundary can no longer be described."""
        self._script_ran = True

    def end_deferral(self) -> None:
        """The newest boundary is about to be described.  If that fails, it is not tried again."""
        if self._quick:
            self._pending = None
        self._deferred, self._quick = None, False

    def describe(self, step: int, description: _Description) -> None:
        """Hold the newest boundary's description."""
        self._pending, self._pending_step, self._captured = description, step, False

    def captured(self) -> None:
        """The pending boundary has a snapshot, and is needed again only if protection lapses."""
        self._captured = True

    def drop(self) -> None:
        """The tensors are about to change, so no boundary so far can be saved."""
        self._pending = self._deferred = None
        self._quick = False

    def drop_substitute(self) -> None:
        """Training may continue, so no later boundary can stand in: it lacks the gradients."""
        if self._deferred is not None and not self._quick:
            self._pending = None

    def take(self) -> tuple[_Description | None, bool, Deferred | None]:
        """Remove and return the description, whether it has a snapshot, and a missed boundary."""
        taken = self._pending, self._captured, None if self._quick else self._deferred
        self.drop()
        return taken

    @property
    def pending(self) -> _Description | None:
        """The description that :meth:`take` would return."""
        return self._pending

    @property
    def describable(self) -> Deferred | None:
        """The deferred boundary, if the live state is still the one that it had."""
        return None if self._script_ran else self._deferred

    @property
    def needs_substitute(self) -> bool:
        """Whether no description has the weights of the deferred boundary."""
        return self._deferred is not None and self._pending is None

    @property
    def holds_update(self) -> bool:
        """Whether a boundary is held, other than one after a skipped update."""
        described = self._pending is not None and self._pending_step != self._skipped_to
        return described or self._deferred is not None

    def updated_after(self, step: int) -> bool:
        """Whether an update was completed after boundary ``step``."""
        return self._updated_to > step

    def expects_accumulation(self, step: int) -> bool:
        """Whether a step without an update is likely to follow boundary ``step``."""
        return step <= self._accumulates_to

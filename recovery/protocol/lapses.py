"""The lapse rule: while training advances, so does the newest copy in each tier.

The rule sees only the ranks' progress and the copies that exist.  It knows nothing of how they are
scheduled, so it also finds causes that nobody has foreseen.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum

from ftrain.comms.protocol.messages import Repair

FINAL = "final"  # as a tier: the launch has ended, and its last checkpoint lacks updates
INTERVALS = 3  # that a tier may be behind
_PAUSE_SHARE = 0.25  # of the time limit, at most, is counted between two updates


class Tier(StrEnum):
    """A kind of copy of the training state."""

    SNAPSHOT = "snapshot"
    PARITY = "parity"
    CHECKPOINT = "checkpoint"
    UPLOAD = "upload"


# However short the intervals are, a process may be restarted, or a disk be busy, for this long.
GRACE_S = {Tier.SNAPSHOT: 5.0, Tier.PARITY: 10.0, Tier.CHECKPOINT: 15.0, Tier.UPLOAD: 30.0}


@dataclass(frozen=True, slots=True, kw_only=True)
class Copies:
    """The newest copy in one tier, and how often one is promised."""

    newest: int | None  # its step; None: not known, as after a restart
    start: int  # the step that stands in for it until there is one
    every_steps: int  # 0: no copies are promised at present
    every_s: float = 0.0
    takes_s: float = 0.0  # to make one
    repair_timeout_steps: int = 0  # after a repair, until a copy is due


@dataclass(frozen=True, slots=True)
class Lapse:
    """A tier that is behind; the payload of a ``lapse`` event."""

    tier: str  # a Tier, or FINAL
    step: int  # of the newest update
    saved_step: int
    at_risk_steps: int
    at_risk_s: float
    repair: Repair = Repair.NONE  # the event reports this attempt
    ended: bool = False
    cause: str = ""  # of the lapse or of its end, if one is known

    @classmethod
    def at(cls, tier: str, step: int, saved_step: int, step_s: float, cause: str = "") -> Lapse:
        """Create a lapse, with the steps and seconds of work since ``saved_step``."""
        steps = max(0, step - saved_step)
        return cls(tier, step, saved_step, steps, round(steps * step_s, 3), cause=cause)


class TierWatch:
    """Follows one tier.  ``lapse``: the open one that an earlier coordinator has reported.

    Time counts only when an update has been completed, and each pause only up to a limit.  So an
    evaluation, a restart or a hang is no lapse, however long it takes.

    A lapse ends with a recent copy.  One that was held up by the lapse's cause only shortens it.
    """

    def __init__(self, tier: Tier, lapse: Lapse | None = None) -> None:
        self.tier, self.lapsed = tier, lapse is not None
        self._saved = lapse.saved_step if lapse else -1
        self._step, self._seen_s, self._step_s = -1, 0.0, 0.0
        self.cause = lapse.cause if lapse else ""  # the caller sets it
        self._every_steps, self._every_s = 0, 0.0  # the longest intervals since the newest copy
        self._trained_s = self._unpromised_s = 0.0
        self._remind_steps = 4 * lapse.at_risk_steps if lapse else 0
        self._repair_in_s, self._repair_in_steps = 0.0, 0
        self._late_at: int | None = None  # the step at which this lapse got such a late copy

    def begin(self, step: int, now_s: float) -> None:
        """Before the first :meth:`look` at a generation: its start-up was no training."""
        self._step, self._seen_s = step, now_s

    def look(self, step: int, step_s: float, copies: Copies, now_s: float) -> Lapse | None:
        """All ranks have completed the update of ``step``.  Returns a lapse that has just begun,
        ended, been shortened, or grown to four times the size that was last reported."""
        grace_s = GRACE_S[self.tier]
        self._every_s = max(self._every_s, copies.every_s)
        limit_s = max(grace_s, INTERVALS * max(self._every_s, copies.takes_s))
        steps = max(0, step - self._step)
        trained_s = min(now_s - self._seen_s, _PAUSE_SHARE * limit_s) if steps else 0.0
        if step != self._step:
            self._step, self._seen_s = step, now_s
        self._step_s = step_s
        self._trained_s += trained_s
        self._repair_in_s -= trained_s
        self._repair_in_steps -= steps
        self._unpromised_s = 0.0 if copies.every_steps else self._unpromised_s + trained_s
        newest = copies.start if copies.newest is None else copies.newest
        if self._saved < 0:
            self._saved = newest
            # A new coordinator doesn't start the count again, but gets the time for one copy.
            before_s = min((step - newest) * step_s, limit_s - self._repair_timeout_s(copies))
            self._trained_s = max(0.0, before_s)
        elif copies.newest is not None and newest > self._saved:
            if self.lapsed and not self._is_recent(newest):
                return self._shorten(newest, copies)
            return self._restart_count(newest)
        elif not copies.every_steps and (not self.lapsed or self._unpromised_s > grace_s):
            return self._restart_count(step)
        elif step < self._saved and newest < self._saved:  # training has been rolled back
            self._saved = newest
        self._every_steps = max(self._every_steps, copies.every_steps)
        behind = step - self._saved
        late = behind > INTERVALS * self._every_steps and self._trained_s > limit_s
        if not late or behind < self._remind_steps:
            return None
        self.lapsed, self._remind_steps = True, 4 * behind
        return self.state()

    def state(self, repair: Repair = Repair.NONE, *, ended: bool = False) -> Lapse:
        """How far the tier is behind now."""
        lapse = Lapse.at(self.tier.value, self._step, self._saved, self._step_s, self.cause)
        return replace(lapse, repair=repair, ended=ended)

    @property
    def is_catching_up(self) -> bool:
        """Whether copies arrive again, but the lapse lasts because none of them was recent."""
        return self._late_at is not None

    @property
    def needs_repair(self) -> bool:
        """Whether the lapse has outlasted the previous repair, if there was one."""
        return self.lapsed and self._repair_in_s <= 0 and self._repair_in_steps <= 0

    def await_copy(self, copies: Copies) -> None:
        """Something is being done about the lapse: give it the time for one copy."""
        self._repair_in_s, self._repair_in_steps = (
            self._repair_timeout_s(copies),
            copies.repair_timeout_steps,
        )

    def _repair_timeout_s(self, copies: Copies) -> float:
        return max(GRACE_S[self.tier], INTERVALS * copies.takes_s)

    def _is_recent(self, saved: int) -> bool:
        """A copy that was begun after a late one had arrived is as recent as the tier can be."""
        if self._late_at is not None and saved >= self._late_at:
            return True
        behind = self._step - saved
        recent_s = max(GRACE_S[self.tier], self._every_s)
        return behind <= INTERVALS * self._every_steps or behind * self._step_s <= recent_s

    def _shorten(self, saved: int, copies: Copies) -> Lapse:
        if self._late_at is None:
            self._late_at = self._step
        self._saved = saved
        self.cause = ""
        self._remind_steps = 4 * (self._step - saved)
        self.await_copy(copies)
        return self.state()

    def _restart_count(self, saved: int) -> Lapse | None:
        self._late_at = None
        ended, self.lapsed, self._saved, self.cause = self.lapsed, False, saved, ""
        self._trained_s = self._repair_in_s = self._every_s = 0.0
        self._every_steps = self._remind_steps = self._repair_in_steps = 0
        return self.state(ended=True) if ended else None


def next_repair(tier: Tier, tried: Repair, *, writable: bool) -> Repair | None:
    """The cheapest repair that is left; ``writable``: checkpoints can be written."""
    if tier is Tier.CHECKPOINT and not writable:
        return None
    if tried is Repair.NONE:
        return Repair.RECONNECT
    if tried is Repair.RECONNECT:
        return Repair.RESTART_MANAGER
    if tried is Repair.RESTART_MANAGER and writable and tier is not Tier.PARITY:
        return Repair.RANKS_WRITE
    return None

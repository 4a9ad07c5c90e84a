"""A rank's result, from what its inventory and its repeated steps have shown."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from ftrain.comms.protocol.messages import CheckOutcome, RestartCheck
from ftrain.runtime.check.comparison import shown
from ftrain.runtime.state.resume_notes import Note, Severity

_NAMES_MAX = 5


@dataclass(frozen=True, slots=True)
class ValuesResult:
    """What a rank has found before its first step."""

    rank: int
    notes: Sequence[Note] = ()
    count: int = 0  # of the values that it has compared
    incomplete: str = ""  # why that was not all

    def with_steps(self, steps: RestartCheck, *, compared: bool) -> RestartCheck:
        """``compared``: ``steps`` rests on a repeated step, even if it is unchecked."""
        lost, changed, unknown, possible = (
            [one for one in self.notes if one.severity is severity]
            for severity in sorted(Severity, reverse=True)
        )
        if lost:
            reason = f"{_names(lost)} on rank {self.rank}"
            reason += f", and {steps.reason}" if steps.outcome is CheckOutcome.DIFFERS else ""
            remedies = list(dict.fromkeys(one.remedy for one in lost))[:_NAMES_MAX]
            return _conclusive(steps, CheckOutcome.DIFFERS, reason, "; ".join(map(shown, remedies)))
        doubts = [*unknown, *possible]
        if steps.outcome is CheckOutcome.DIFFERS:
            also = f"; not as before either: {_names(doubts)}" if doubts else ""
            return replace(steps, remedy=steps.remedy + also)
        if steps.outcome is CheckOutcome.CLOSE:
            caveat = f"Later steps may differ, because of {_names(unknown)}"
            return replace(steps, remedy=caveat) if unknown else steps
        if steps.outcome is CheckOutcome.EXACT:  # in two runs that both had the changes
            doubts = unknown
        elif changed:
            return _conclusive(steps, CheckOutcome.CHANGED, _names(changed))
        if doubts:
            seen = f"{steps.reason}; " * (compared and steps.outcome is CheckOutcome.UNCHECKED)
            reason = f"{seen}{_names(doubts)} on rank {self.rank} may not be as before"
            check = _conclusive(steps, CheckOutcome.UNCHECKED, reason)
            return replace(check, conclusive=steps.conclusive or bool(unknown))
        if compared:
            return steps
        if self.incomplete:
            return replace(steps, reason=f"{steps.reason}, and {self.incomplete}")
        reason = f"the restored state and {self.count} other values are the same"
        return replace(steps, outcome=CheckOutcome.EXACT, reason=reason)


def _conclusive(
    steps: RestartCheck, outcome: CheckOutcome, reason: str, remedy: str = ""
) -> RestartCheck:
    return replace(steps, outcome=outcome, reason=reason, remedy=remedy, conclusive=True)


def _names(notes: Sequence[Note]) -> str:
    names = list(dict.fromkeys(one.subject for one in notes))
    more = f" and {len(names) - _NAMES_MAX} more" if len(names) > _NAMES_MAX else ""
    return shown(", ".join(names[:_NAMES_MAX])) + more

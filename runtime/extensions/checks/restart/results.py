"""A rank's result, from what its inventory and its repeated steps have shown."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from ftrain.comms.protocol.messages import CheckOutcome, RestartCheck
from ftrain.runtime.extensions.checks.restart.comparison import shown
from ftrain.runtime.extensions.checks.unsaved.advice import Remedy, remedy_lines
from ftrain.runtime.state.resume_notes import Note, Severity

_NAMES_MAX = 5
_REMEDY_BYTES_MAX = 2500  # a result has 4096


@dataclass(frozen=True, slots=True)
class UnsavedNote(Note):
    """A note about a value that is in no snapshot.  ``remedy`` is an alternative to ``saving``."""

    saving: Remedy = field(kw_only=True)


@dataclass(frozen=True, slots=True)
class ValuesResult:
    """What a rank has found before its first step."""

    rank: int
    notes: Sequence[Note] = ()
    count: int = 0  # of the values that it has compared
    incomplete: str = ""  # why that was not all
    logged: Sequence[str] = ()  # lost values that reach only logs
    entries: Sequence[str] = ()  # of recovery.keep
    left_out: Sequence[str] = ()  # what was not examined, because the inventory's work is limited

    @property
    def about_left_out(self) -> str:
        """A clause that names what was not examined, or ""."""
        names = _listed(self.left_out)
        return names and f"the inventory has no room for all of {names} on rank {self.rank}"

    @property
    def about_logs(self) -> str:
        """A message that names the lost values which are only logged, or ""."""
        return _listed(self.logged) and f"Only logged, and started anew: {_listed(self.logged)}"

    def with_steps(self, steps: RestartCheck, *, compared: bool) -> RestartCheck:
        """Combine with ``steps``; ``compared``: it rests on a repeated step, even if unchecked."""
        check = self._combined(steps, compared=compared)
        is_same = check.outcome in (CheckOutcome.EXACT, CheckOutcome.CLOSE)
        if is_same and self.left_out:  # only the repeated step has shown that
            caveat = f"Later steps may differ, because {self.about_left_out}"
            check = replace(check, remedy=". ".join(filter(None, [check.remedy, caveat])))
        is_alarm = check.outcome is CheckOutcome.DIFFERS
        return check if is_alarm or check.remedy else replace(check, remedy=self.about_logs)

    def _combined(self, steps: RestartCheck, *, compared: bool) -> RestartCheck:
        lost, changed, unknown, possible = (
            [one for one in self.notes if one.severity is severity]
            for severity in sorted(Severity, reverse=True)
        )
        doubts = [*unknown, *possible]
        if lost:
            reason = f"{_names(lost)} on rank {self.rank}"
            reason += f", and {steps.reason}" if steps.outcome is CheckOutcome.DIFFERS else ""
            # Keeping a prefetched batch would not help without the iterator that it comes from.
            edits = [one for one in doubts if isinstance(one, UnsavedNote) and one.saving.other]
            return _conclusive(steps, CheckOutcome.DIFFERS, reason, self._remedy([*lost, *edits]))
        if steps.outcome is CheckOutcome.DIFFERS:
            also = f"; not as before either: {_names(doubts)}" if doubts else ""
            also += f"; {remedy}" if (remedy := self._remedy(doubts)) else ""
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
            remedy = self._remedy(doubts)
            check = _conclusive(
                steps, CheckOutcome.UNCHECKED, reason, remedy and f"Remedy: {remedy}"
            )
            return replace(check, conclusive=steps.conclusive or bool(unknown))
        if compared:
            return steps
        if incomplete := self.about_left_out or self.incomplete:
            return replace(steps, reason=f"{steps.reason}, and {incomplete}")
        reason = f"the restored state and {self.count} other values are the same"
        return replace(steps, outcome=CheckOutcome.EXACT, reason=reason)

    def _remedy(self, notes: Sequence[Note]) -> str:
        """One remedy for all notes, with one ``recovery.keep``: a second would replace it."""
        unsaved = [one for one in notes if isinstance(one, UnsavedNote)]
        lines = remedy_lines((one.saving for one in unsaved), self.entries)
        saving = "; ".join(lines).replace(", add: ", ", add ")
        saving = f"or {saving}" if saving and all(one.remedy for one in unsaved) else saving
        others = list(dict.fromkeys(one.remedy for one in notes if one.remedy))[:_NAMES_MAX]
        return shown("; ".join(filter(None, [*others, saving])), _REMEDY_BYTES_MAX)


def _conclusive(
    steps: RestartCheck, outcome: CheckOutcome, reason: str, remedy: str = ""
) -> RestartCheck:
    return replace(steps, outcome=outcome, reason=reason, remedy=remedy, conclusive=True)


def _names(notes: Sequence[Note]) -> str:
    return _listed([one.subject for one in notes])


def _listed(subjects: Sequence[str]) -> str:
    names = list(dict.fromkeys(subjects))
    more = f" and {len(names) - _NAMES_MAX} more" if len(names) > _NAMES_MAX else ""
    return shown(", ".join(names[:_NAMES_MAX])) + more

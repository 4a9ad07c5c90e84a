"""A rank's result, from what its inventory and its repeated steps have shown."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from ftrain.comms.protocol.messages import CheckOutcome, RestartCheck
from ftrain.runtime.extensions.checks.restart.wording import (
    CHARACTERS_MAX,
    Advice,
    details,
    listed,
    short_remedy,
    shortened,
    whole_remedy,
)
from ftrain.runtime.extensions.checks.unsaved.advice import Remedy
from ftrain.runtime.state.loading.resume_notes import BUFFER, Note, Severity

_NOTE_CHARACTERS_MAX = 100
_KINDS = {
    Severity.LOST: "differs",
    Severity.CHANGED: "changed",
    Severity.UNKNOWN: "may differ",
    Severity.POSSIBLE: "may differ",
}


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

    bookkeeping: Sequence[str] = ()  # lost values of libraries, which no step reads
    room: int = CHARACTERS_MAX  # for the reason and the remedy

    @property
    def about_left_out(self) -> str:
        """A clause that names what was not examined, or ""."""
        names = listed(self.left_out)
        return names and f"the inventory has no room for all of {names} on rank {self.rank}"

    @property
    def about_logs(self) -> str:
        """A message that names the lost values which have no effect on training, or ""."""
        public_first = sorted(self.bookkeeping, key=lambda name: "._" in name)
        kinds = {
            "Only logged": listed(self.logged),
            "Read by no step": listed(public_first, _NOTE_CHARACTERS_MAX),
        }
        return ". ".join(f"{kind}, and started anew: {of}" for kind, of in kinds.items() if of)

    def with_steps(self, steps: RestartCheck, *, compared: bool) -> RestartCheck:
        """Combine with ``steps``; ``compared``: it rests on a repeated step, even if unchecked."""
        check = self._combined(steps, compared=compared)
        is_same = check.outcome in (CheckOutcome.EXACT, CheckOutcome.CLOSE)
        if is_same and self.left_out:  # only the repeated step has shown that
            caveat = f"Later steps may differ, because {self.about_left_out}"
            check = replace(check, remedy=". ".join(filter(None, [check.remedy, caveat])))
        if check.outcome is CheckOutcome.DIFFERS or check.remedy or check.details:
            return check
        names = [*self.logged, *self.bookkeeping]
        is_whole = all(name in self.about_logs for name in names)
        lines = () if is_whole else details((f"started anew: {name}" for name in names), ())
        return replace(check, remedy=self.about_logs, details=lines)

    def _combined(self, steps: RestartCheck, *, compared: bool) -> RestartCheck:
        # A buffer is named first: whatever else differs may have been computed from it.
        notes = sorted(self.notes, key=lambda one: not one.subject.startswith(BUFFER))
        lost, changed, unknown, possible = (
            [one for one in notes if one.severity is severity]
            for severity in sorted(Severity, reverse=True)
        )
        doubts = [*unknown, *possible]
        if lost or steps.outcome is CheckOutcome.DIFFERS:
            return self._alarm(steps, lost, doubts)
        if steps.outcome is CheckOutcome.CLOSE and unknown:
            caveat = f"Later steps may differ, because of {_names(unknown)}"
            return self._with_details(replace(steps, remedy=caveat), unknown)
        if steps.outcome is CheckOutcome.CLOSE:
            return steps
        if steps.outcome is CheckOutcome.EXACT:  # in two runs that both had the changes
            doubts = unknown
        elif changed:
            check = _conclusive(steps, CheckOutcome.CHANGED, _names(changed))
            return self._with_details(check, changed)
        if doubts:
            seen = f"{steps.reason}; " * (compared and steps.outcome is CheckOutcome.UNCHECKED)
            after = f" on rank {self.rank} may not be as before"
            advice = _advice(doubts)
            names, remedy = self._fitted(doubts, advice, len(seen + after))
            reason = seen + names + after
            check = _conclusive(
                steps, CheckOutcome.UNCHECKED, reason, remedy and f"Remedy: {remedy}"
            )
            check = replace(check, conclusive=steps.conclusive or bool(unknown))
            return self._with_details(check, doubts, advice)
        if compared:
            return steps
        if incomplete := self.about_left_out or self.incomplete:
            return replace(steps, reason=f"{steps.reason}, and {incomplete}")
        # An inventory can't see everything, such as an attribute that the first step creates.
        reason = f"the state and {self.count} other values are the same; {steps.reason}"
        return replace(steps, outcome=CheckOutcome.RESTORED, reason=reason)

    def _alarm(self, steps: RestartCheck, lost: list[Note], doubts: list[Note]) -> RestartCheck:
        """Name the causes, and then their effect on the repeated step if there is room."""
        effect = steps.reason if steps.outcome is CheckOutcome.DIFFERS else ""
        causes = lost or [one for one in doubts if one.subject.startswith(BUFFER)]
        if lost:  # keeping a prefetched batch would not help without its iterator
            edits = [one for one in doubts if isinstance(one, UnsavedNote) and one.saving.other]
            advice = _advice([*lost, *edits])
        else:
            others = [one for one in doubts if one not in causes]
            also = [Advice(f"not as before either: {_names(others)}")] * bool(others)
            advice = [*_advice(causes), Advice(steps.remedy), *also, *_advice(others)]
        if causes:
            after = f" on rank {self.rank}"
            names, remedy = self._fitted(causes, advice, len(after))
            reason = names + after
            if effect and len(f"{reason}, and {effect}{remedy}") <= self.room:
                reason += f", and {effect}"
        else:
            reason = shortened(effect, self.room // 2)
            remedy = short_remedy(advice, self.entries, self.room - len(reason))
        check = _conclusive(steps, CheckOutcome.DIFFERS, reason, remedy)
        check = replace(check, conclusive=bool(lost) or steps.conclusive)
        return self._with_details(check, [*lost, *doubts], advice, effect)

    def _fitted(
        self, notes: Sequence[Note], advice: Sequence[Advice], taken: int
    ) -> tuple[str, str]:
        """The names and the remedy, beside ``taken`` characters.  One name comes before the
        remedy, and that before further names."""
        room = self.room - taken
        subjects = [one.subject for one in notes]
        remedy = short_remedy(advice, self.entries, max(0, room - len(listed(subjects, 0))))
        return listed(subjects, room - len(remedy)), remedy

    def _with_details(
        self,
        check: RestartCheck,
        notes: Sequence[Note],
        advice: Sequence[Advice] = (),
        effect: str = "",
    ) -> RestartCheck:
        """Add the lines for the report, unless the reason and the remedy say it all."""
        remedy = whole_remedy(advice, self.entries)
        said = f"{check.reason} {check.remedy}"
        subjects = {one.subject for one in notes}
        is_named = all(re.search(rf"(?<!\S){re.escape(one)}(?![^\s,;])", said) for one in subjects)
        if is_named and all(one in said for one in (effect, *remedy)):
            return check
        names = [f"{_KINDS[one.severity]}: {one.subject}" for one in notes]
        names += [f"differs in the repeated step: {effect}"] * bool(effect)
        return replace(check, details=details(names, remedy))


def _conclusive(
    steps: RestartCheck, outcome: CheckOutcome, reason: str, remedy: str = ""
) -> RestartCheck:
    return replace(steps, outcome=outcome, reason=reason, remedy=remedy, conclusive=True)


def _advice(notes: Sequence[Note]) -> list[Advice]:
    found = (Advice(n.remedy, n.saving if isinstance(n, UnsavedNote) else None) for n in notes)
    return list(dict.fromkeys(one for one in found if one.edit or one.saving))


def _names(notes: Sequence[Note]) -> str:
    return listed(one.subject for one in notes)

"""Puts a launch's differences from a saved run into the user's words.  No I/O, and no decision."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import replace

from ftrain.runtime.extensions.experiment.differences import DIGEST, Difference, distinct
from ftrain.runtime.extensions.experiment.facts import Changes, Facts, OtherWeights
from ftrain.runtime.extensions.experiment.records import ANOTHER_LIMIT, OTHER_DATA, PastChange
from ftrain.runtime.script.arguments import ArgumentChange, argument_changes, stored_name

_SHOWN_MAX = 3  # differences in one line
_DETAILS_MAX = 2  # details of a change in the run's history
_DETAIL_CHARACTERS_MAX = 100


def what_differs(facts: Facts, changes: Changes | None = None) -> str:
    """The first few ``changes``, by default all of ``facts``; "" if there are none.

    The script's arguments come first, and stand for the settings that only repeat them.
    """
    changes = facts.changes if changes is None else changes
    arguments = _arguments(facts)
    others = _beyond_arguments(changes).texts()
    # The reason for a refusal may be among the others, so the arguments never crowd them out.
    shown = [*map(str, arguments[:_SHOWN_MAX]), *others[: max(1, _SHOWN_MAX - len(arguments))]]
    return _listed(list(map(_printable, shown)), len(arguments) + len(others))


def although(facts: Facts, changes: Changes) -> str:
    """The ``changes`` as a clause that begins with a comma; "" if there are none."""
    if not (differs := what_differs(facts, changes)):
        return ""
    return ", although " + "the script's arguments differ: " * bool(changes.arguments) + differs


def past_change(facts: Facts, step: int) -> PastChange | None:
    """What the run's history is to keep, if it trains on from its own ``step``.

    None if only its surroundings differ: the folder, or a library's version.
    """
    changes = worth_naming(facts)
    rest = _beyond_arguments(changes)
    inputs = changes.without_limit()
    settings = [*inputs.arguments, *(one for one in inputs.edits if not one.is_code)]
    found = {
        OTHER_DATA: changes.data or changes.content,
        "other settings": settings or changes.values or changes.trainer,
        ANOTHER_LIMIT: changes.limits,
        "other initial weights": changes.trainable,
        "other code": any(one.is_code for one in changes.edits),
    }
    kinds = tuple(kind for kind, differs in found.items() if differs)
    if not kinds:
        return None
    others = *distinct(rest.values), *filter(None, [rest.limits]), *rest.edits
    details = [
        _before_and_after(one) if isinstance(one, Difference) else str(one)
        for one in (*_arguments(facts), *others)
    ]
    text = _listed([_shortened(one) for one in details[:_DETAILS_MAX]], len(details))
    return PastChange(step=step, kinds=kinds, details=text)


def worth_naming(facts: Facts) -> Changes:
    """Without the weights that are only random, and those that have a message of their own."""
    changes = facts.changes
    is_named = changes.trainable.loaded or facts.unknown_weights
    trainable = changes.trainable if is_named else OtherWeights()
    return replace(changes, frozen=OtherWeights(), trainable=trainable)


def _arguments(facts: Facts) -> list[ArgumentChange | Difference]:
    """The arguments that differ, as they were typed if both commands are known."""
    changes, typed = facts.changes, {}
    programs = facts.record.command.program, facts.situation.program
    if changes.arguments and all(programs):
        try:
            before, after = (shlex.split(one)[1:] for one in programs)
            typed = {stored_name(one.name): one for one in argument_changes(before, after)}
        except ValueError:  # a very long command was cut off inside quotes
            typed = {}
    decisive = (*changes.ignored, *changes.loads, *changes.meaning)
    found = sorted(changes.arguments, key=lambda one: not any(_repeats(d, one) for d in decisive))
    return [typed.get(stored_name(one.name), one) for one in found]


def _beyond_arguments(changes: Changes) -> Changes:
    """``changes`` without the arguments, and without the settings that only repeat one."""

    def adds_something(one: Difference) -> bool:
        return not any(_repeats(one, argument) for argument in changes.arguments)

    return replace(
        changes,
        arguments=(),
        values=tuple(filter(adds_something, changes.values)),
        edits=changes.without_limit().edits,
        limits=changes.limits if changes.limits and adds_something(changes.limits) else None,
    )


def _repeats(one: Difference, argument: Difference) -> bool:
    return one.numbers is not None and one.numbers == argument.numbers


def _before_and_after(one: Difference) -> str:
    """Unlike "is 2, and was 1", this stays true after the next change."""
    before = one.before or "not set"
    after = one.after or "not set"
    if before.startswith(DIGEST) or after.startswith(DIGEST):
        return one.name
    return f"{one.name}: {before} -> {after}"


def _printable(text: str) -> str:
    return "".join(character if character.isprintable() else "?" for character in text)


def _shortened(text: str) -> str:
    text = _printable(text)
    return text if len(text) <= _DETAIL_CHARACTERS_MAX else f"{text[:_DETAIL_CHARACTERS_MAX]}…"


def _listed(shown: Sequence[str], total: int) -> str:
    more = total - len(shown)
    return "; ".join(shown) + f"; and {more} more" * (more > 0)

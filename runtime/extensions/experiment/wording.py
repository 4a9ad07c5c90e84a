"""Puts a launch's differences from a saved run into the user's words.  No I/O, and no decision."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import replace

from ftrain.comms.files.withheld import reveal
from ftrain.runtime.extensions.experiment.differences import (
    DIGEST,
    EVALUATION_DATA,
    Difference,
    distinct,
)
from ftrain.runtime.extensions.experiment.facts import Changes, Facts, Folder, OtherWeights
from ftrain.runtime.extensions.experiment.records import ANOTHER_LIMIT, OTHER_DATA, PastChange
from ftrain.runtime.script.arguments import ArgumentChange, argument_changes
from ftrain.runtime.script.generated import is_same_text
from ftrain.runtime.script.guesses import Rules, is_harmless

_SHOWN_MAX = 3  # differences in one line
_DETAILS_MAX = 2  # details of a change in the run's history
_DETAIL_CHARACTERS_MAX = 100


def what_differs(facts: Facts, changes: Changes | None = None) -> str:
    """The first few ``changes``, by default all of ``facts``; "" if there are none.

    The script's arguments come first, and stand for the settings that only repeat them.
    """
    changes = facts.changes if changes is None else changes
    if not changes.texts():
        return ""
    arguments = _arguments(facts)
    others = _beyond(arguments, changes).texts()
    # The reason for a refusal may be among the others, so the arguments never crowd them out.
    shown = [*map(str, arguments[:_SHOWN_MAX]), *others[: max(1, _SHOWN_MAX - len(arguments))]]
    return _listed(shown, len(arguments) + len(others))


def although(facts: Facts, changes: Changes) -> str:
    """The ``changes`` as a clause that begins with a comma; "" if there are none."""
    if not (differs := what_differs(facts, changes)):
        return ""
    return ", although " + "the script's arguments differ: " * bool(_arguments(facts)) + differs


def past_change(facts: Facts, step: int) -> PastChange | None:
    """What the run's history is to keep, if it trains on from its own ``step``.

    None if only its surroundings differ: the folder, or a library's version and fields.
    """
    changes = worth_naming(facts)
    code = tuple(one for one in changes.drift if one.is_code)
    values = tuple(one for one in changes.values if not _is_evaluation_data(one))
    found = {
        OTHER_DATA: changes.data or changes.content or values != changes.values,
        "other settings": values or changes.trainer or changes.layers,
        ANOTHER_LIMIT: changes.limits,
        "other initial weights": changes.trainable,
        "other code": code,
    }
    kinds = tuple(kind for kind, differs in found.items() if differs)
    if not kinds:
        return None
    arguments = [one for one in _arguments(facts) if not _is_output(one)]
    rest = _beyond(arguments, replace(changes, values=values))
    settings = [*distinct(rest.values), *filter(None, [rest.limits]), *code]
    # "max_epochs: 3 -> 5" says more about the earlier steps than "--max_epochs 5 (new)".
    arguments = [one for one in arguments if not any(_is_named(own, one) for own in settings)]
    details = [*map(str, arguments), *map(_before_and_after, settings)]
    text = _listed([_shortened(one) for one in details[:_DETAILS_MAX]], len(details))
    return PastChange(step=step, kinds=kinds, details=text)


def worth_naming(facts: Facts) -> Changes:
    """Without the weights that are only random, and those that have a message of their own."""
    changes = facts.changes
    is_named = changes.trainable.loaded or facts.unknown_weights
    trainable = changes.trainable if is_named else OtherWeights()
    return replace(changes, frozen=OtherWeights(), trainable=trainable)


def _arguments(facts: Facts) -> list[ArgumentChange]:
    """The script's arguments that differ from the saved run's, and may matter."""
    changes = facts.changes
    programs = facts.record.command.program, facts.situation.program
    if facts.situation.same_command or not all(programs):
        return []
    try:
        before, after = (shlex.split(one)[1:] for one in programs)
    except ValueError:  # a very long command was cut off inside quotes
        return []

    def may_matter(one: ArgumentChange) -> bool:
        if _is_output(one):
            return changes.folder is Folder.OTHER
        is_generated = is_same_text([*map(reveal, one.before)], [*map(reveal, one.after)])
        return not (is_generated or any(map(is_harmless, one.setting.split("."))))

    decisive = (*changes.ignored, *changes.loads, *changes.meaning)
    found = filter(may_matter, argument_changes(before, after))
    return sorted(found, key=lambda one: not any(_repeats(other, one) for other in decisive))


def _beyond(arguments: Sequence[ArgumentChange], changes: Changes) -> Changes:
    """``changes`` without those that repeat an argument, or only follow from other parameters."""

    def adds_something(one: Difference) -> bool:
        # Added or wrapped layers change the attributes of many classes, such as Linear.in_features.
        is_of_layers = one.name[:1].isupper() or not one.in_both
        if changes.model and is_of_layers and one not in changes.meaning:
            return False
        return not any(_repeats(one, argument) for argument in arguments)

    values = [one for one in changes.values if adds_something(one) and not _is_evaluation_data(one)]
    if any(map(_is_evaluation_data, changes.values)):  # in place of the fields of its summary
        values.append(Difference(EVALUATION_DATA, DIGEST, DIGEST))
    return replace(
        changes,
        values=tuple(values),
        drift=tuple(filter(adds_something, changes.drift)),
        limits=changes.limits if changes.limits and adds_something(changes.limits) else None,
        output="" if any(map(_is_output, arguments)) else changes.output,
    )


def _repeats(one: Difference, argument: ArgumentChange) -> bool:
    """An argument that only one launch has does not tell the other launch's value."""
    is_same_value = one.numbers is not None and one.numbers == argument.numbers
    return bool(argument.before and argument.after) and (_is_named(one, argument) or is_same_value)


def _is_named(one: Difference, argument: ArgumentChange) -> bool:
    return one.name.rpartition(".")[2] == argument.setting.rpartition(".")[2]


def _is_evaluation_data(one: Difference) -> bool:
    return one.name.startswith(EVALUATION_DATA)


def _is_output(argument: ArgumentChange) -> bool:
    return bool(Rules.OUTPUT_SETTING.search(argument.setting))


def _before_and_after(one: Difference) -> str:
    """Unlike "is 2, and was 1", this stays true after the next change."""
    before = one.before or "not set"
    after = one.after or "not set"
    if one.is_code or before.startswith(DIGEST) or after.startswith(DIGEST):
        return one.name
    return f"{one.name}: {before} -> {after}"


def _shortened(text: str) -> str:
    text = "".join(character if character.isprintable() else "?" for character in text)
    return text if len(text) <= _DETAIL_CHARACTERS_MAX else f"{text[:_DETAIL_CHARACTERS_MAX]}…"


def _listed(shown: Sequence[str], total: int) -> str:
    more = total - len(shown)
    return "; ".join(shown) + f"; and {more} more" * (more > 0)

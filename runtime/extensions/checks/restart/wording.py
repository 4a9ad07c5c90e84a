"""Fits a result's names and remedies into a few lines, and lists all of them for the report.

A remedy is shown whole or not at all, because a part of one would not work.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from ftrain.runtime.extensions.checks.restart.comparison import shown
from ftrain.runtime.extensions.checks.unsaved.advice import Remedy, remedy_lines

# For a reason and a remedy.  With the words around them that is five lines of 100 columns.
CHARACTERS_MAX = 350
STOP_CHARACTERS_MAX = 240  # the error of recovery.check=stop has more words around them
_NAMES_MAX = 5
_NAMES_CHARACTERS_MAX = 150
_NAME_CHARACTERS_MAX = 90
_DETAILS_BYTES_MAX = 16_000  # a result has 20 KiB
_LINE_OVERHEAD_BYTES = 3
_PARTIAL = "; that is not all"
_TOO_LONG = "too long to show here"


@dataclass(frozen=True, slots=True)
class Advice:
    """What to do about one value.  ``edit`` is an alternative to ``saving``, if it has both."""

    edit: str
    saving: Remedy | None = None


def listed(subjects: Iterable[str], room: int = _NAMES_CHARACTERS_MAX) -> str:
    """The first names, at least one, and how many more there are."""
    names = list(dict.fromkeys(subjects))
    first = [shortened(name, _NAME_CHARACTERS_MAX) for name in names[:_NAMES_MAX]]
    text = ""
    for count in range(len(first), 0, -1):
        text = ", ".join(first[:count]) + f" and {len(names) - count} more" * (count < len(names))
        if len(text) <= min(room, _NAMES_CHARACTERS_MAX):
            break
    return text


def shortened(text: str, room: int) -> str:
    """Printable text that has lost its middle if it is too long."""
    half = (room - 1) // 2
    return _printable(text if len(text) <= room else f"{text[:half]}…{text[-half:]}")


def short_remedy(advice: Sequence[Advice], entries: Sequence[str], room: int) -> str:
    """The remedy for all values if it fits, and else for the first ones.

    It has one ``recovery.keep``, with the present ``entries``: a second would replace it.
    """
    for count in (len(advice), *range(min(len(advice) - 1, _NAMES_MAX), 0, -1)):
        for lines in _forms(advice[:count], entries):
            text = "; ".join(lines) + _PARTIAL * (count < len(advice))
            if len(text) <= room:
                return _printable(text)
    return _TOO_LONG


def whole_remedy(advice: Sequence[Advice], entries: Sequence[str]) -> list[str]:
    """The lines of the remedy for all values."""
    edits = dict.fromkeys(one.edit for one in advice if one.edit)
    saved = [one for one in advice if one.saving]
    lines = remedy_lines((one.saving for one in saved if one.saving), entries)
    lines = [line.replace(", add: ", ", add ") for line in lines]
    if lines and all(one.edit for one in saved):
        lines[0] = f"or {lines[0]}"
    return [*edits, *lines]


def _forms(advice: Sequence[Advice], entries: Sequence[str]) -> Iterator[list[str]]:
    """The whole remedy, then only its setting or only its lines of code, where those suffice."""
    yield whole_remedy(advice, entries)
    settings: list[Advice] = []
    code: list[Advice] = []
    for one in advice:
        saving = one.saving
        if saving and saving.entry and (saving.where or saving.other):
            settings.append(replace(one, saving=replace(saving, where="", other="")))
            code.append(replace(one, saving=replace(saving, entry="")))
        else:
            settings.append(one)
            code.append(one)
    yield whole_remedy(settings, entries)
    yield whole_remedy(code, entries)


def details(names: Iterable[str], remedy: Iterable[str]) -> tuple[str, ...]:
    """The lines for the report.  The names leave the remedy at least half of the room."""
    first = _fitting(names, _DETAILS_BYTES_MAX // 2)
    room = _DETAILS_BYTES_MAX - sum(map(_size, first))
    return (*first, *_fitting((f"remedy: {line}" for line in remedy), room))


def _fitting(lines: Iterable[str], room: int) -> list[str]:
    distinct = list(dict.fromkeys(map(_printable, lines)))
    found = []
    for line in distinct:
        if _size(line) <= room:
            found.append(line)
            room -= _size(line)
    missing = len(distinct) - len(found)
    return found + [f"and {missing} more, for which the report has no room"] * bool(missing)


def _size(line: str) -> int:
    return len(line.encode()) + _LINE_OVERHEAD_BYTES


def _printable(text: str) -> str:
    return shown(text, _DETAILS_BYTES_MAX + 1)  # a line that this cuts fits nowhere

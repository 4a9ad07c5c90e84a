"""Withholds the values in a command, and compares two launches' arguments option by option."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from ftrain.comms.files.withheld import is_plain_value, marker_of, withhold

# The name in ``--name``, ``--name=value`` and Hydra's ``name=value``; it may end with a marker.
ARGUMENT_NAME = re.compile(r"--?[A-Za-z](?:hidden:)?[\w.-]*(?==|$)|[+~]*[A-Za-z_][\w./@-]*(?==)")
HIDDEN = "..."  # stands for a value that not even a terminal gets
_SHELL_WORD = re.compile(r"""(?:[^\s'"]|'[^']*'?|"[^"]*"?)+""")
# After an option, one dash or a name with "=" may also begin a key.
_SURE_OPTION = re.compile(r"--[a-z][\w.-]*|-[A-Za-z]")


def withhold_values(
    command: str, *, is_program: bool = True, keeps: Callable[[str], bool] = lambda _: False
) -> str:
    """A line for a shell with markers for all values, except numbers and those that it ``keeps``.

    The names of options stay, and so does the script or module with which a program begins.
    """
    words = _SHELL_WORD.findall(command)
    shown = words[: 2 if words[:1] == ["-m"] else 1] if is_program else []

    def stored(value: str) -> str:
        is_kept = value == HIDDEN or is_plain_value(value) or keeps(value)
        return shlex.quote(value) if is_kept else withhold(shlex.quote(value))

    def stored_name(name: str) -> str:
        """After one dash, all but the first letter may be a value, as in ``-pPASSWORD``."""
        is_short = name.startswith("-") and not name.startswith("--")
        return name[:2] + stored(name[2:]) if is_short and name[2:] else name

    may_be_value = False
    for quoted in words[len(shown) :]:
        word = _unquoted(quoted)
        name = found[0] if (found := ARGUMENT_NAME.match(word)) else ""
        value = word[len(name) + 1 :]
        is_named = name and (_SURE_OPTION.fullmatch(name) or not may_be_value)
        if word == "--" or (is_named and word == name):
            shown.append(stored_name(word))
        elif is_named and (value.strip("=") or name.startswith("--")):  # base64 may end with "="
            shown.append(f"{stored_name(name)}={value and stored(value)}")
        else:
            shown.append(stored(word))
        may_be_value = word == name and bool(is_named)
    return " ".join(shown)


def _unquoted(word: str) -> str:
    try:
        return "".join(shlex.split(word))
    except ValueError:  # a long command was cut off inside quotes
        return word


@dataclass(frozen=True, slots=True)
class ArgumentChange:
    """An option that is not as it was.  A launch that lacks it has no words."""

    name: str  # as typed; empty for the arguments before the first option
    before: tuple[str, ...]
    after: tuple[str, ...]

    def __str__(self) -> str:
        before = shlex.join(self.before)
        after = shlex.join(self.after)
        if not before:
            text = f"{after} (new)"
        elif not after:
            text = f"{before} (removed)"
        else:  # equal words have had a secret taken out
            text = f"{after} (changed)" if before == after else f"{before} -> {after}"
        return "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)


def by_option(arguments: Sequence[str]) -> dict[str, list[str]]:
    """The values of each option or ``key=``, with its name again before each repetition.

    The arguments before the first option have the name "".
    """
    groups = _by_name(arguments, arguments)
    return {name: values[bool(name) :] for name, (values, _) in groups.items()}


def stored_name(option: str) -> str:
    """An option's name for the records.  What only looks like a name may be a secret."""
    return option if not option or _SURE_OPTION.fullmatch(option) else marker_of(option)


def argument_changes(
    before: Sequence[str],
    after: Sequence[str],
    shown: Callable[[Sequence[str]], list[str]] = list,
) -> list[ArgumentChange]:
    """The options that differ, apart from their order and the spelling ``--name=value``.

    ``shown`` gives the words that people may see, one for each argument.
    """
    old = _by_name(before, shown(before))
    new = _by_name(after, shown(after))
    changes = []
    for name in old | new:
        was, old_words = old.get(name, ([], []))
        now, new_words = new.get(name, ([], []))
        if was != now:
            changes.append(ArgumentChange(name, tuple(old_words), tuple(new_words)))
    return changes


def _by_name(
    arguments: Sequence[str], shown: Sequence[str]
) -> dict[str, tuple[list[str], list[str]]]:
    """For each option or ``key=``: its words to compare, and its words to show."""
    groups: dict[str, tuple[list[str], list[str]]] = {}
    name = ""  # arguments before the first option
    may_be_value = False
    for word, shown_word in zip(arguments, shown, strict=True):
        found = ARGUMENT_NAME.match(word)
        if found and may_be_value and not _SURE_OPTION.fullmatch(found[0]):
            found = None  # as in withhold_values()
        may_be_value = found is not None and word == found[0]
        name = found[0] if found else name
        compared, words = groups.setdefault(name, ([], []))
        compared += word.split("=", 1) if found else [word]
        words.append(shown_word)
    return groups

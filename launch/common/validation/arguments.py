"""A script's arguments as people may see them, and how two launches' arguments differ.

The guess of what is a secret only keeps it off the terminal.  Stored commands withhold any value.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Sequence

from ftrain.runtime.script.arguments import ARGUMENT_NAME, HIDDEN, argument_changes, withhold_values
from ftrain.runtime.script.guesses import Rules

_COMMAND_CHARACTERS_MAX = 4000
_SECRET_FIELD = re.compile(
    rf"{Rules.SECRET_NAME.pattern}[\w'\" -]*[:=]", re.IGNORECASE
)  # as in JSON


def without_secrets(arguments: Sequence[str]) -> list[str]:
    """The arguments, with ``...`` for whatever looks like a secret by its name or its form."""
    shown, name = [], ""
    for word in arguments:
        found = ARGUMENT_NAME.match(word)
        if Rules.SECRET_NAME.search(name) and not word.startswith("--"):
            shown.append(HIDDEN)
            continue
        name = word if found and found[0] == word else ""
        if found and not name:
            value = word[found.end() + 1 :]
            word = f"{found[0]}={HIDDEN if Rules.SECRET_NAME.search(found[0]) else _value(value)}"
        elif not found:
            word = _value(word)
        shown.append(word)
    return shown


def command_text(argv: Sequence[str], *, module: bool = False) -> str:
    """The script or module and its arguments as one line, without secrets."""
    text = shlex.join(["-m"] * module + [argv[0], *without_secrets(argv[1:])])
    return text.encode(errors="replace").decode()[:_COMMAND_CHARACTERS_MAX]


def logged_command(argv: Sequence[str], *, module: bool = False) -> str:
    """:func:`command_text` for the event log: its only values are numbers and existing paths."""
    return withhold_values(command_text(argv, module=module), keeps=os.path.lexists)


def words_text(words: Sequence[str]) -> str:
    """Words as one line for a shell, without secrets and control characters."""
    text = shlex.join(without_secrets(words))[:_COMMAND_CHARACTERS_MAX]
    return "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)


def difference_text(before: Sequence[str], after: Sequence[str]) -> str:
    """Describe the changes without secrets, as in ``--seed 1 -> --seed 2, --steps 30 (new)``; empty
    if only the order or the spelling of options differs."""
    return ", ".join(map(str, argument_changes(before, after, without_secrets)))


def _value(text: str) -> str:
    text = Rules.WEB_PATH.sub(rf"\1{HIDDEN}", Rules.SECRET_TEXT.sub(HIDDEN, text))
    return HIDDEN if _SECRET_FIELD.search(text) else text

"""A script's arguments as people may see them, and how two launches' arguments differ."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence

from ftrain.runtime.script.guesses import Rules

_HIDDEN = "..."
_COMMAND_CHARACTERS_MAX = 4000
_NAME = re.compile(r"--?[A-Za-z][\w.-]*(?==|$)|[+~]*[A-Za-z_][\w./@-]*(?==)")
_SECRET_FIELD = re.compile(
    rf"{Rules.SECRET_NAME.pattern}[\w'\" -]*[:=]", re.IGNORECASE
)  # as in JSON


def without_secrets(arguments: Sequence[str]) -> list[str]:
    """The arguments, with ``...`` for whatever looks like a secret by its name or its form."""
    shown, name = [], ""
    for word in arguments:
        found = _NAME.match(word)
        if Rules.SECRET_NAME.search(name) and not word.startswith("--"):
            shown.append(_HIDDEN)
            continue
        name = word if found and found[0] == word else ""
        if found and not name:
            value = word[found.end() + 1 :]
            word = f"{found[0]}={_HIDDEN if Rules.SECRET_NAME.search(found[0]) else _value(value)}"
        elif not found:
            word = _value(word)
        shown.append(word)
    return shown


def command_text(argv: Sequence[str], *, module: bool = False) -> str:
    """The script or module and its arguments as one line, without secrets."""
    text = shlex.join(["-m"] * module + [argv[0], *without_secrets(argv[1:])])
    return text.encode(errors="replace").decode()[:_COMMAND_CHARACTERS_MAX]


def words_text(words: Sequence[str]) -> str:
    """Words as one line for a shell, without secrets and control characters."""
    text = shlex.join(without_secrets(words))[:_COMMAND_CHARACTERS_MAX]
    return "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)


def difference_text(before: Sequence[str], after: Sequence[str]) -> str:
    """Describe the changes without secrets, as in ``--seed 1 -> --seed 2, --steps 30 (new)``; empty
    if only the order or the spelling of options differs."""
    old, new = _by_name(before), _by_name(after)
    changes = []
    for name in old | new:
        (was, old_words), (now, new_words) = old.get(name, ([], [])), new.get(name, ([], []))
        if was == now:
            continue
        left, right = shlex.join(old_words), shlex.join(new_words)
        if not (was and now):
            changes.append(f"{right} (new)" if now else f"{left} (removed)")
        else:
            changes.append(f"{right} (changed)" if left == right else f"{left} -> {right}")
    return "".join(c if c.isprintable() else ascii(c)[1:-1] for c in ", ".join(changes))


def _value(text: str) -> str:
    text = Rules.WEB_PATH.sub(rf"\1{_HIDDEN}", Rules.SECRET_TEXT.sub(_HIDDEN, text))
    return _HIDDEN if _SECRET_FIELD.search(text) else text


def _by_name(arguments: Sequence[str]) -> dict[str, tuple[list[str], list[str]]]:
    """For each option or ``key=``: its words to compare, and its words to show."""
    groups: dict[str, tuple[list[str], list[str]]] = {}
    name = ""  # arguments before the first option
    for word, shown in zip(arguments, without_secrets(arguments), strict=True):
        found = _NAME.match(word)
        name = found[0] if found else name
        compared, words = groups.setdefault(name, ([], []))
        compared += word.split("=", 1) if found else [word]
        words.append(shown)
    return groups

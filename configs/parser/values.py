"""Converts text to the type of its key: numbers, booleans, durations, sizes and paths.

The key's name gives the unit: one with ``bytes`` is a size, one that ends in ``_s`` or ``_s_max``
is a duration.
"""

from __future__ import annotations

import dataclasses
import os
import re
from fractions import Fraction
from types import UnionType
from typing import Any, get_args, get_origin, get_type_hints

from ftrain.configs.parser.keys import join_key, known_keys

BOOLEANS = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}

_DIGITS = r"[0-9]+(?:_[0-9]+)*"
_NUMBER = rf"(?:{_DIGITS}(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][-+]?[0-9]{{1,2}})?"
_NUMBER_CHARACTERS_MAX = 64
_SECONDS: dict[str, Fraction | int] = {"ms": Fraction(1, 1000), "s": 1, "min": 60, "m": 60}
_SECONDS |= {"h": 3600, "d": 86400}
_DURATION = re.compile(rf"({_NUMBER})\s*({'|'.join(_SECONDS)})\s*")
_BYTES = {"b": 1} | {
    f"{prefix}{suffix}": base**power
    for power, prefix in enumerate("kmgt", 1)
    for suffix, base in (("b", 1000), ("ib", 1024))
}


def converted(tree: Any, key: str = "") -> Any:
    """The tree with typed values. What can't be converted is left for validation to report."""
    if key in known_keys():
        hint = known_keys()[key]
        return _value(key, _as_text(tree) if hint is str else tree, hint)
    if isinstance(tree, dict):
        return {name: converted(value, join_key(key, name)) for name, value in tree.items()}
    return tree


def unit_hint(key: str) -> str:
    """What an error message adds about the units that the key takes."""
    if _is_size(key):
        return "; sizes are bytes, or written like 200MB or 16MiB"
    if _is_duration(key):
        return "; durations are seconds, or written like 500ms, 5m or 1h30m"
    if key.endswith(("share_max", "overhead_max")):
        return "; a share is written like 0.03, for 3 %"
    return ""


def escaped(tree: Any) -> Any:
    """The tree with ``${`` escaped, so that resolved text is not interpolated a second time."""
    if isinstance(tree, dict):
        return {name: escaped(value) for name, value in tree.items()}
    if isinstance(tree, list | tuple):
        return [escaped(value) for value in tree]
    return re.sub(r"(\\*)\$\{", r"\1\1\\${", tree) if isinstance(tree, str) else tree


def _is_size(key: str) -> bool:
    return "bytes" in re.split(r"[._]", key)


def _is_duration(key: str) -> bool:
    return re.search(r"(?<!_per)_s(_max|_min)?$", key) is not None


def _as_text(value: Any) -> Any:
    """Undo what another YAML reader made of ``verify: off`` or ``tee: 3``."""
    if value is None:
        return ""
    if value is False:
        return "off"
    return str(value) if type(value) is int else value


def _value(key: str, value: Any, hint: Any) -> Any:
    if get_origin(hint) is UnionType:
        hint = get_args(hint)[0]
    if isinstance(value, list) and get_origin(hint) is tuple:
        return [_value(key, item, get_args(hint)[0]) for item in value]
    if isinstance(value, dict) and dataclasses.is_dataclass(hint):
        hints = get_type_hints(hint)
        return {name: _value(name, item, hints.get(name)) for name, item in value.items()}
    if hint is int and isinstance(value, float) and _is_size(key) and value.is_integer():
        return int(value)
    if not isinstance(value, str):
        return value
    if hint is bool:
        return BOOLEANS.get(value.strip().lower(), value)
    if hint in (int, float):
        number = _number(key, value.strip(), whole=hint is int)
        return value if number is None or (hint is int and number % 1) else hint(number)
    # A run that is stored under a directory named "~" has to resume from there.
    return os.path.expanduser(value) if value[:1] == "~" and not os.path.exists(value) else value


def _number(key: str, text: str, *, whole: bool) -> Fraction | None:
    if len(text) > _NUMBER_CHARACTERS_MAX:
        return None
    if re.fullmatch(rf"[-+]?{_NUMBER}", text):
        # Whoever writes 1.000 steps may mean a thousand.
        return None if whole and "." in text and "e" not in text.lower() else Fraction(text)
    if _is_size(key):
        size = text.removesuffix("/s") if "per_s" in key else text
        match = re.fullmatch(rf"({_NUMBER})\s*([A-Za-z]*B|[a-z]+)", size)  # Mb would be bits
        if match and match[2].lower() in _BYTES:
            return Fraction(round(Fraction(match[1]) * _BYTES[match[2].lower()]))
    elif _is_duration(key) and text and not _DURATION.sub("", text):
        parts = _DURATION.findall(text)
        return Fraction(sum(Fraction(count) * _SECONDS[unit] for count, unit in parts))
    return None

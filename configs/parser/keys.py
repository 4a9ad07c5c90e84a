"""The groups and keys that exist, their stored names, and suggestions for misspelled ones."""

from __future__ import annotations

import dataclasses
import difflib
import re
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from importlib import resources
from pathlib import Path
from typing import Any, get_type_hints

import msgspec

from ftrain.configs.schema import PUBLIC_KEYS, FaultConfig, FtrainConfig, public_name

BUILT_IN = Path(str(resources.files("ftrain.configs")))
PRESET = "preset"  # a group without keys of its own, which changes other groups' defaults
OVERRIDE = re.compile(
    r"(?P<mode>\+\+|\+|~)?(?P<key>[A-Za-z_][A-Za-z0-9_./@-]*)=(?P<value>.*)|~(?P<deleted>\w+)", re.S
)


def is_override(token: str) -> bool:
    """Whether a command-line token reads as ``group=choice``, ``key=value`` or ``~group``."""
    return OVERRIDE.fullmatch(token) is not None


def groups() -> dict[str, tuple[str, ...]]:
    """Every group and its built-in choices."""
    return {
        group: tuple(sorted(file.stem for file in (BUILT_IN / group).glob("*.yaml")))
        for group in sorted(built_in_groups())
    }


def built_in_groups() -> tuple[str, ...]:
    """The groups that have keys, and the one that sets keys of others."""
    return (*group_types(), PRESET)


@cache
def group_types() -> Mapping[str, Any]:
    """The dataclass that each group fills."""
    hints = get_type_hints(FtrainConfig)
    return {name: hint for name, hint in hints.items() if dataclasses.is_dataclass(hint)}


@cache
def known_keys() -> Mapping[str, Any]:
    """Every key that can be set, with its type."""
    known: dict[str, Any] = {}
    for group, kind in (*group_types().items(), ("faults", FaultConfig)):
        known |= {f"{group}.{name}": hint for name, hint in get_type_hints(kind).items()}
    return {public_name(key): hint for key, hint in known.items()}


def public_tree(config: FtrainConfig) -> dict[str, Any]:
    """The configuration as a user would write it, with the manual's keys and fault kinds."""
    tree = _renamed(msgspec.to_builtins(config), PUBLIC_KEYS)
    for fault in tree["faults"]["schedule"]:
        fault["kind"] = public_name(fault["kind"])
    return tree


def with_stored_keys(tree: Mapping[str, Any]) -> dict[str, Any]:
    """A tree of groups, with the names of the schema's fields in place of the manual's."""
    return _renamed(tree, {public: stored for stored, public in PUBLIC_KEYS.items()})


def _renamed(tree: Mapping[str, Any], names: Mapping[str, str]) -> dict[str, Any]:
    def name(group: str, key: str) -> str:
        return names.get(f"{group}.{key}", key).removeprefix(f"{group}.")

    return {
        group: {name(group, key): value for key, value in keys.items()}
        for group, keys in tree.items()
    }


def join_key(*parts: object) -> str:
    """A dotted key; empty parts are left out."""
    return ".".join(str(part) for part in parts if part != "")


def walk(tree: Any, key: str = "") -> Iterator[tuple[str, Any]]:
    """Every node of nested dicts and lists, parents first, with a key such as ``a.b[0].c``."""
    yield key, tree
    if isinstance(tree, dict):
        for name, value in tree.items():
            yield from walk(value, join_key(key, name))
    elif isinstance(tree, list):
        for index, value in enumerate(tree):
            yield from walk(value, f"{key}[{index}]")


def nearest(word: str, among: Iterable[str]) -> str:
    """A parenthesis that suggests the most similar word, or nothing."""
    found = difflib.get_close_matches(word.lower(), list(among), n=1, cutoff=0.5)
    return f" (did you mean '{found[0]}'?)" if found else ""


def unknown_key(key: str, also: Iterable[str] = ()) -> str:
    """The error message, with the nearest key, or with the group's keys when none is near."""
    text, key = f"there is no key {key!r}", key.lower()
    if key == "seed":  # the nearest key, faults.seed, does not seed the training
        return f"{text}: remove it, and seed the training in the script, with torch.manual_seed()"
    key = public_name(key)
    group, _, name = key.rpartition(".")
    top = [*groups()]
    known = [k for k in (*top, *known_keys(), *also) if "." in k or not group]
    by_name = [k for k in known if k.rpartition(".")[2] == name]
    longer = [k for k in known if k.startswith(key)]
    if near := longer or difflib.get_close_matches(key, known, n=1, cutoff=0.6) or by_name:
        return f"{text}; did you mean '{near[0]}'?"
    place = [k for k in known if k.startswith(f"{group}.")] if group else top
    if not place:
        return f"{text}; the groups are {', '.join(groups())}"
    return f"{text}; {f'{group} has' if group else 'there are'} {', '.join(place)}"

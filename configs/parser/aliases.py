"""Keys with two names: the one in the manual, and the released one that is stored.

Each source of settings is translated to the stored names before it is merged, so a later source
overrides an earlier one under either name. One source can't give the two names different values.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ftrain.comms.errors import ConfigError
from ftrain.configs.parser.values import converted
from ftrain.configs.schema import NEW_KEYS

_STORED_KEYS = {new: old for old, new in NEW_KEYS.items()}


def stored_key(key: str) -> str:
    """The name under which a key, or an item such as ``key[0]``, is stored."""
    name, bracket, rest = key.partition("[")
    return _STORED_KEYS.get(name, name) + bracket + rest


def check_aliases(values: Mapping[str, Any], source: str = "") -> None:
    """Raise ConfigError if ``values``, by dotted key, differ between the two names of a key."""
    for old, new in NEW_KEYS.items():
        given = [converted(values[key], key) for key in (new, old) if key in values]
        if len(given) == 2 and given[0] != given[1] and repr(given[0]) != repr(given[1]):  # NaN
            raise ConfigError(
                f"{source}{': ' if source else ''}{new} is {values[new]}, but its older name {old}"
                f" is {values[old]}: set only {new}"
            )


def with_stored_keys(tree: Mapping[str, Any], source: str = "") -> dict[str, Any]:
    """A tree of groups with the stored names. Raises ConfigError as :func:`check_aliases`."""
    groups = {group: keys for group, keys in tree.items() if isinstance(keys, dict)}
    check_aliases({f"{g}.{k}": v for g, keys in groups.items() for k, v in keys.items()}, source)
    return _renamed(tree, _STORED_KEYS)


def with_public_keys(tree: Mapping[str, Any]) -> dict[str, Any]:
    """A tree of groups with the manual's names."""
    return _renamed(tree, NEW_KEYS)


def _renamed(tree: Mapping[str, Any], names: Mapping[str, str]) -> dict[str, Any]:
    def name(group: str, key: Any) -> Any:
        return names.get(f"{group}.{key}", "").partition(".")[2] or key

    return {
        group: {name(group, key): value for key, value in keys.items()}
        if isinstance(keys, dict)
        else keys
        for group, keys in tree.items()
    }

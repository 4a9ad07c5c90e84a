"""Merges config files and overrides into one tree, and resolves its interpolations."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import takewhile
from typing import Any, get_origin

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.core.override_parser.types import Quote, QuotedString
from hydra.core.utils import setup_globals
from hydra.errors import HydraException
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

from ftrain.comms.errors import ConfigError
from ftrain.configs.parser.keys import (
    OVERRIDE,
    PRESET,
    built_in_groups,
    group_types,
    join_key,
    known_keys,
    nearest,
    unknown_key,
    walk,
)
from ftrain.configs.parser.repository import Layer, Repository
from ftrain.configs.parser.sources import UserConfig

INTERPOLATIONS_MAX = 2000  # lookups to resolve the whole configuration

_VARIABLES = "vars"  # a top-level key that is always the user's
_REFERENCE = re.compile(r"\$\{\s*(?:oc\.(?:select|dict\.\w+):\s*)?(\.*)([\w.\[\]-]++)(?!:)")


def compose(overrides: Sequence[str], user: UserConfig, origins: dict[str, str]) -> dict[str, Any]:
    """The resolved tree. ``origins`` receives ``file:line`` of the keys that the user's files set.

    Raises ConfigError for unknown keys and choices. Values are not checked.
    """
    repository = Repository(user)
    choices, chosen, assignments = _sort_overrides(overrides, repository)
    layers = repository.layers(choices, chosen)
    texts = [v for layer in layers for _, v in walk(layer.document.tree) if isinstance(v, str)]
    references = (name for text in (*texts, *overrides) for _, name in _REFERENCE.findall(text))
    variables = {_VARIABLES, *map(_top, references)} - {*map(_top, known_keys())}
    built_in = list(takewhile(_is_plain, layers))
    config = OmegaConf.create(_combined(built_in))
    for layer in layers[len(built_in) :]:
        _merge(config, layer, variables, origins)
    for match in assignments:
        _check_assignment(match, config, variables, repository)
        key = match["key"]
        with _reporting(f"'{match[0]}' does not compose"):
            OmegaConf.update(config, key, _parse_value(key, match["value"]))
        _forget(origins, key)
    return _interpolated(config)


def override_text(value: Any) -> str:
    """A value in Hydra's override grammar."""
    if isinstance(value, dict):
        return f"{{{','.join(f'{key}:{override_text(item)}' for key, item in value.items())}}}"
    if isinstance(value, list):
        return f"[{','.join(map(override_text, value))}]"
    if isinstance(value, str):
        return QuotedString(value, Quote.single).with_quotes()
    return "null" if value is None else str(value).lower()


def _sort_overrides(
    overrides: Sequence[str], repository: Repository
) -> tuple[list[str], list[str], list[re.Match[str]]]:
    """Group overrides for Hydra, the built-in groups among them, and assignments to keys."""
    choices, chosen, assignments = [], [], []
    for override in overrides:
        match = OVERRIDE.fullmatch(override)
        if match is None:
            raise ConfigError(f"'{override}' is not an override: write group=choice or key=value")
        mode, key, value = match["mode"] or "", match["key"] or match["deleted"], match["value"]
        group, built_in = key.partition("@")[0], key in built_in_groups()
        is_group = key not in known_keys() and repository.group_exists(group)
        if override.startswith("~"):
            if built_in or not is_group:
                raise ConfigError(f"'{override}': keys can't be added or removed, write {key}=...")
            choices.append(override)
        elif is_group:
            several = value.startswith("[") and value.endswith("]")
            names = [n.strip(" '\"") for n in (value[1:-1].split(",") if several else [value])]
            for name in names:
                if not repository.config_exists(f"{group}/{name}"):
                    raise ConfigError(f"'{override}': {repository.no_choice(group, name)}")
            value = override_text(names if several else names[0])
            choices.append(f"{'' if built_in else mode}{key}={value}")
            chosen += [key] if built_in else []
        else:
            assignments.append(match)
    return choices, chosen, assignments


def _is_plain(layer: Layer) -> bool:
    return layer.built_in and layer.package in ("", *group_types())


def _combined(layers: Sequence[Layer]) -> dict[str, Any]:
    """Built-in files, whose groups are flat, in one tree. OmegaConf takes 0.1 s to merge them."""
    tree: dict[str, Any] = {}
    for layer in layers:
        for name, value in _at_package(layer).items():
            tree[name] = tree.get(name, {}) | value if isinstance(value, dict) else value
    return tree


def _at_package(layer: Layer) -> dict[str, Any]:
    tree = layer.document.tree
    for name in reversed(layer.package.split(".") if layer.package else []):
        tree = {name: tree}
    return tree


def _merge(config: DictConfig, layer: Layer, variables: set[str], origins: dict[str, str]) -> None:
    document, tree = layer.document, layer.document.tree
    if not tree:
        return
    required = []
    if not layer.built_in:
        for inner, value in walk(tree):
            key = join_key(layer.package, inner)
            if inner and _top(key) not in variables and (problem := _problem(key, value, layer)):
                raise ConfigError(f"{document.where(inner)}: {problem}")
            if key in known_keys():
                if value == "???" and key not in origins:  # a merge would keep the default
                    required.append(key)
                _forget(origins, key)
            origins[key] = document.where(inner)
    tree = _at_package(layer)
    with _reporting(document.name):
        # A group whose keys are all commented out is null.
        config.merge_with(
            {k: v for k, v in tree.items() if v is not None or k not in group_types()}
        )
        for key in required:
            OmegaConf.update(config, key, "???")


def _problem(key: str, value: Any, layer: Layer) -> str:
    """What is wrong with this key of a file, apart from its value."""
    top, inner = _top(key), key.removeprefix(f"{layer.package}.")
    if key == PRESET:
        return f"{key} must name a choice, as in `{key}: core`"
    if key in group_types():
        valid = isinstance(value, dict | None) or "${" in str(value)
        return "" if valid else f"{key} must hold `key: value` lines, or name a choice"
    if "." in inner and inner in layer.document.tree:
        return f"'{inner}' is command-line syntax: in a file, indent the key under `{top}:`"
    if isinstance(value, dict) and get_origin(known_keys().get(key)) is tuple:
        return f"{key} must be a list: begin each entry with '- '"
    if ".".join(re.split(r"[.\[]", key)[:2]) in known_keys():
        return ""
    if layer.package and inner in group_types():
        return f"this sets '{key}': to set '{inner}', begin the file with `# @package _global_`"
    if top == "hydra":
        return "Hydra's own settings don't apply to ftrain: use launch.run_dir and --config-dir"
    hint = f" (values of your own go under `{_VARIABLES}:`)" if top not in group_types() else ""
    return unknown_key(key, ["defaults"]) + hint


def _check_assignment(
    match: re.Match[str], config: DictConfig, variables: set[str], repository: Repository
) -> None:
    mode, key = match["mode"], match["key"]
    if key in known_keys() or (mode and _top(key) in variables):
        return
    present = [name for name, _ in walk(OmegaConf.to_container(config)) if _top(name) in variables]
    if key in present:
        return
    if mode == "+" and "." not in key:
        raise ConfigError(
            f"'{match[0]}': keys can't be added, and no --config-dir has a group '{key}'"
            f"{nearest(key, repository.group_names())}"
        )
    raise ConfigError(f"'{match[0]}': {unknown_key(key, [*present, *repository.group_names()])}")


def _parse_value(key: str, text: str) -> Any:
    """Parse a value.  Text stays text: tee=0:1,1:3 is no sweep, and run_id=007 is no number."""
    hint = known_keys().get(key, list if text.startswith(("[", "{")) else str)
    hint = str if hint == str | None and text != "null" else hint
    quoted = len(text) > 1 and text[0] == text[-1] and text[0] in "'\""
    simple = re.fullmatch(r"[\w.+-]*", text, re.ASCII)
    if not quoted and (hint is str or (hint in (int, float, bool) and not simple)):
        return text
    override = OverridesParser.create().parse_overrides([f"{key}={text}"])[0]
    return text if override.is_sweep_override() else override.value()


def _interpolated(config: DictConfig) -> dict[str, Any]:
    if not OmegaConf.has_resolver("now"):
        setup_globals()
    _check_interpolations(OmegaConf.to_container(config))
    tree = {}
    with _reporting("the configuration does not compose"):
        for name in dict.fromkeys(map(_top, known_keys())):
            value = config[name]
            if OmegaConf.is_config(value):
                value = OmegaConf.to_container(value, resolve=True, throw_on_missing=True)
            tree[name] = value
    for group in group_types():  # `snapshot: ${vars.snapshot}` brings keys that no file showed
        if not isinstance(tree[group], dict):
            raise ConfigError(f"{group} is no mapping: interpolate a choice in the defaults list")
        for name in tree[group]:
            if f"{group}.{name}" not in known_keys():
                raise ConfigError(unknown_key(f"{group}.{name}"))
    return tree


def _check_interpolations(tree: Any) -> None:
    """Limit the lookups: OmegaConf caches none, so a few nested repeats could take hours."""
    nodes, lookups = dict(walk(tree)), 0
    for start in known_keys():
        pending = [start]
        while pending:
            parent = pending.pop()
            for key, value in walk(nodes.get(parent), parent):
                for dots, name in _REFERENCE.findall(value) if isinstance(value, str) else ():
                    base = key.split(".")[: -len(dots)] if dots else []
                    pending.append(join_key(*base, name))
                    lookups += 1
                    _check_not_empty(start, value, dots + name, pending[-1], nodes)
            if lookups > INTERPOLATIONS_MAX:
                raise ConfigError(
                    f"{start}: its interpolations form a cycle, or are over the limit of"
                    f" {INTERPOLATIONS_MAX} lookups"
                )


def _check_not_empty(key: str, text: str, name: str, target: str, nodes: dict[str, Any]) -> None:
    """Refuse to interpolate a null into text: OmegaConf would put the word None into a path."""
    empty = nodes.get(target, nodes.get(target.rpartition(".")[0], "")) is None
    if empty and f"${{{name}}}" in text and text != f"${{{name}}}":
        raise ConfigError(f"{key} uses {target}, which has no value: give it one")


@contextmanager
def _reporting(subject: str) -> Iterator[None]:
    """Turn the errors of Hydra and OmegaConf into one line."""
    try:
        yield
    except (HydraException, OmegaConfBaseException, TypeError, RecursionError) as error:
        problem = str(error).partition("\n")[0]
        if "maximum recursion depth" in problem:
            problem = "its ${...} interpolations are nested too deeply"
        elif name := re.fullmatch(r"Interpolation key '([A-Z_][A-Z0-9_]*)' not found", problem):
            problem += f": for an environment variable, write ${{oc.env:{name[1]}}}"
        parts = (subject, getattr(error, "full_key", ""), problem)
        raise ConfigError(": ".join(filter(None, parts))) from None


def _top(key: str) -> str:
    return re.split(r"[.\[]", key)[0]


def _forget(origins: dict[str, str], key: str) -> None:
    for old in [old for old in origins if old == key or old.startswith(f"{key}[")]:
        del origins[old]

"""Serves the user's config files and the built-in ones to Hydra, which puts them in order.

Hydra evaluates defaults lists, group overrides and packages. It is given a repository instead of
being initialised, because ``hydra.initialize`` is global: it fails inside a ``@hydra.main`` script,
and would mix that script's ConfigStore with these files.
"""

from __future__ import annotations

import copy
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any

from hydra._internal.config_repository import ConfigRepository
from hydra._internal.config_search_path_impl import ConfigSearchPathImpl
from hydra._internal.defaults_list import create_defaults_list
from hydra.core.default_element import ConfigDefault, GroupDefault, InputDefault
from hydra.core.object_type import ObjectType
from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException, MissingConfigException
from hydra.plugins.config_source import ConfigResult
from omegaconf import OmegaConf
from omegaconf.errors import OmegaConfBaseException

from ftrain.comms.errors import ConfigError
from ftrain.configs.parser.keys import BUILT_IN, PRESET, built_in_groups, nearest
from ftrain.configs.parser.sources import SUFFIXES, UserConfig
from ftrain.configs.parser.values import BOOLEANS
from ftrain.configs.parser.yaml_file import Document, read_document

INCLUDES_MAX = 200

# Configs without a file: the root, the groups that no file lists, and Session's mapping.
_ROOT, _UNLISTED, _MAPPING = "_root_", "_unlisted_", "_mapping_"


@dataclass(frozen=True, slots=True)
class Layer:
    """A file, and the key under which it is merged."""

    document: Document
    package: str

    @property
    def built_in(self) -> bool:
        """Whether the file is ftrain's."""
        return self.document.name.startswith(f"{BUILT_IN}/")


class Repository(ConfigRepository):
    """The config files of one composition."""

    def __init__(self, user: UserConfig) -> None:
        super().__init__(ConfigSearchPathImpl())
        for directory in user.directories:
            if not os.path.isdir(directory):
                hint = ": name a file with --config-name" if os.path.isfile(directory) else ""
                raise ConfigError(f"there is no config directory {directory.absolute()}{hint}")
            if not os.access(directory, os.R_OK | os.X_OK):
                raise ConfigError(f"the config directory {directory} can't be read: no permission")
        self._user = user
        self._directories = (*user.directories, BUILT_IN)
        self._root = _read(BUILT_IN / "config.yaml")
        entries = [entry for entry in self._root.tree.pop("defaults") if entry != "_self_"]
        self._default_choices = {group: name for entry in entries for group, name in entry.items()}
        self._base = {
            group: _read(BUILT_IN / group / f"{name}.yaml")
            for group, name in self._default_choices.items()
        }
        self._documents: dict[str, Document] = {}  # by config path
        self._results: dict[str, ConfigResult | None] = {}
        self._listed: set[str] = set()  # groups in the user's defaults lists
        self._chosen_by: dict[str, list[str]] = {}  # config path -> groups, as in `snapshot: off`
        self._loads = 0

    def layers(self, overrides: Sequence[str], chosen: Sequence[str]) -> list[Layer]:
        """The files to merge, in order, for these group overrides.

        The files of the ``chosen`` groups come last, so that ``snapshot=off`` on the command line
        wins over ``snapshot.enabled`` in a file.  A built-in preset only changes the groups'
        defaults, so whatever the user sets wins over it.
        """
        found = self._ordered(overrides)
        unused = all(layer.built_in for _, layer in found)
        if unused and self.get_group_options(""):
            raise ConfigError(f"{self.no_choice('', 'config')}: choose one with --config-name")

        def files_of(group: str) -> list[Layer]:
            own = [layer for path, layer in found if path.startswith(f"{group}/")]
            return [layer for layer in own if layer.document != self._base[group]] or own

        presets = [layer for layer in files_of(PRESET) if layer.built_in]
        base = [Layer(self._base[group], group) for group in self._base if group != PRESET]
        layers = [Layer(self._root, ""), *(_with_presets(layer, presets) for layer in base)]
        # Hydra lists the groups' defaults after the preset, where they would undo a user's own.
        has_own_preset = any(not layer.built_in for layer in files_of(PRESET))
        for path, layer in found:
            layers += [one for group in self._chosen_by[path] for one in files_of(group)]
            if layer not in base:
                layers.append(layer)
            elif not has_own_preset:
                layers.append(_with_presets(layer, presets))
        layers += [one for group in chosen if group != PRESET for one in files_of(group)]
        return [layer for layer in layers if layer not in presets]

    def no_choice(self, group: str, name: str) -> str:
        """The error message for a config that does not exist."""
        if group and not self.group_exists(group):
            return f"there is no config group '{group}'{nearest(group, self.group_names())}"
        choices = self.get_group_options(group)
        text = f"group '{group}' has no choice"
        if not group:
            text = f"{' or '.join(map(str, self._user.directories)) or 'ftrain'} has no config"
        return f"{text} '{name}'{nearest(name, choices)}; it has {', '.join(choices) or 'none'}"

    def group_names(self) -> list[str]:
        """The built-in groups and the user's."""
        own = (entry.name for folder in self._user.directories for entry in folder.glob("*/"))
        return sorted({*built_in_groups(), *filter(self.group_exists, own)})

    # ---- what Hydra calls

    def group_exists(self, config_path: str) -> bool:
        """Whether a directory of this name holds configs."""
        return bool(self.get_group_options(config_path))

    def config_exists(self, config_path: str) -> bool:
        """Whether there is such a config."""
        return config_path == _ROOT or self._find(config_path) is not None

    def get_group_options(
        self, group_name: str, results_filter: ObjectType | None = ObjectType.CONFIG
    ) -> list[str]:
        """The choices of a group, in all directories."""
        roots = self._directories if group_name else self._user.directories
        folders = filter(os.path.isdir, (root / group_name for root in roots))
        return sorted({f.stem for d in folders for f in d.glob("[!.]*") if f.suffix in SUFFIXES})

    def load_config(self, config_path: str) -> ConfigResult | None:
        """The defaults list and the package of a config; None if it does not exist."""
        self._loads += 1
        if self._loads > 2 * INCLUDES_MAX:  # Hydra loads each one twice
            raise ConfigError(
                f"{self._find(config_path) or config_path}: defaults lists form a cycle, or are"
                f" over the limit of {INCLUDES_MAX} files"
            )
        if config_path not in self._results:
            self._results[config_path] = self._load(config_path)
        return self._results[config_path]

    # ---- details

    def _ordered(self, overrides: Sequence[str]) -> list[tuple[str, Layer]]:
        try:
            parsed = OverridesParser.create().parse_overrides(list(overrides))
            found = create_defaults_list(
                self, _ROOT, parsed, prepend_hydra=False, skip_missing=False
            )
        except ConfigError:
            raise
        except MissingConfigException as error:
            group, _, name = (error.missing_cfg_file or "").rpartition("/")
            raise ConfigError(self._mention(group, name) + self.no_choice(group, name)) from None
        except (HydraException, OmegaConfBaseException, ValueError) as error:
            raise ConfigError(self._explain(" ".join(str(error).split()))) from None
        return [
            (path, Layer(self._documents[path], default.package or ""))
            for default in found.defaults
            if (path := default.config_path or "") in self._documents
        ]

    def _mention(self, group: str, name: str) -> str:
        """``file:line: `` of the defaults entry that asks for this config."""
        for path, document in self._documents.items():
            result = self._results[path]
            for index, entry in enumerate((result and result.defaults_list) or ()):
                value = entry.value if isinstance(entry, GroupDefault) else entry.get_name()
                if value == name:
                    key = group if group in self._chosen_by[path] else f"defaults[{index}]"
                    return f"{document.where(key)}: "
        return ""

    def _explain(self, text: str) -> str:
        """Hydra's message, with the file's path and the nearest group."""
        unused = re.search(r"(?:Could not|Invalid Defaults List) override '/?([^'@:]+)", text)
        if unused and not self.group_exists(unused[1]):
            text = text[: unused.start()] + self.no_choice(unused[1], "")
        match = re.match(r"In '?([^':]+)'?: ", text)
        if match and match[1] in self._documents:
            return f"{self._documents[match[1]].where('defaults')}: {text[match.end() :]}"
        return text

    def _find(self, config_path: str) -> Path | None:
        names = [config_path + suffix for suffix in SUFFIXES]
        if config_path.endswith(SUFFIXES):
            names = [config_path]
        for folder in self._directories if "/" in config_path else self._user.directories:
            found = [folder / name for name in names if os.path.isfile(folder / name)]
            if len(found) > 1:
                raise ConfigError(f"both {found[0]} and {found[1]} exist: remove one")
            if found:
                return found[0]
            if config_path == self._user.name and os.path.isfile(folder / config_path):
                return folder / config_path
        return None

    def _load(self, path: str) -> ConfigResult | None:
        defaults: list[InputDefault]
        package = None
        if path == _ROOT:
            name = _MAPPING if self._user.mapping is not None else self._user.name
            primary = ConfigDefault(path=name or "config", package="_global_", optional=not name)
            defaults = [ConfigDefault(path=_UNLISTED), primary]
        elif path == _UNLISTED:  # Hydra walks lists backwards, so it has seen the user's by now
            choices = self._default_choices.items()
            defaults = [GroupDefault(group=g, value=v) for g, v in choices if g not in self._listed]
        else:
            if path == _MAPPING:
                document = Document("Session(config=)", dict(self._user.mapping or {}))
            elif file := self._find(path):
                document = _read(file)
                if path == self._user.name and not file.stat().st_size:  # a failed `--cfg job >`
                    raise ConfigError(f"{file} is empty: write {{}} in it to use the defaults")
            else:
                return None
            defaults, package = self._take_defaults(path, document), document.package
            self._documents[path] = document
        return ConfigResult("ftrain", path, OmegaConf.create(), {"package": package}, defaults)

    def _take_defaults(self, path: str, document: Document) -> list[InputDefault]:
        """Remove the defaults list from a document, and group choices such as ``snapshot: off``."""
        tree, where = document.tree, document.where("defaults")
        entries = tree.pop("defaults", None) or []
        if not isinstance(entries, list):
            raise ConfigError(f"{where}: defaults must be a list: begin each entry with '- '")
        try:
            defaults = self._create_defaults_list(path, OmegaConf.create(entries))
        except (ValueError, AssertionError, OmegaConfBaseException) as error:
            problem = str(error).partition("\n")[0]
            raise ConfigError(f"{where}: invalid defaults list: {problem}") from None
        at_top = "/" not in path or path == self._user.name or document.package == "_global_"
        self._chosen_by[path] = [
            group for group in built_in_groups() if at_top and _is_choice(tree.get(group))
        ]
        for group in self._chosen_by[path]:
            choice = str(tree.pop(group))
            defaults.append(GroupDefault(group=f"/{group}", value=choice, override=True))
        for entry in defaults:
            if isinstance(entry, GroupDefault) and entry.group and not entry.package:
                group = os.path.join("/", os.path.dirname(path), entry.group)[1:]
                if group in built_in_groups() and isinstance(entry.value, str):
                    entry.value = self._choice(group, entry.value)
                if at_top and not entry.override:
                    self._listed.add(group)
        return defaults

    def _choice(self, group: str, name: str) -> str:
        """A tool that rewrites YAML turns ``off`` into ``false``: accept any boolean."""
        choices, enabled = self.get_group_options(group), BOOLEANS.get(name.lower())
        if name in choices or enabled is None:
            return name
        if "off" in choices:
            return "default" if enabled else "off"
        return "none" if "none" in choices and not enabled else name


_read_once = cache(read_document)


def _read(path: Path) -> Document:
    """A file's contents, which the caller may change. Built-in files are parsed only once."""
    return copy.deepcopy(_read_once(path)) if path.is_relative_to(BUILT_IN) else read_document(path)


def _with_presets(layer: Layer, presets: Sequence[Layer]) -> Layer:
    """A group's file of defaults, with the values that the presets have for that group."""
    tree = layer.document.tree
    for preset in presets:
        tree = tree | preset.document.tree.get(layer.package, {})
    return replace(layer, document=replace(layer.document, tree=tree))


def _is_choice(value: Any) -> bool:
    return isinstance(value, bool) or (isinstance(value, str) and "${" not in value)

"""Where the user's configuration comes from."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

SUFFIXES = (".yaml", ".yml")


@dataclass(frozen=True, slots=True)
class UserConfig:
    """Config directories in search order, and the primary config."""

    directories: tuple[Path, ...] = ()
    name: str = ""  # "": "config", if a directory has it
    mapping: dict[str, Any] | None = None  # the primary config itself, from Session(config=)


def locate(directories: Sequence[str], name: str) -> UserConfig:
    """Find the config.  Without directories, ``name`` is a path, and its folder has the groups."""
    found = [Path(os.path.expanduser(directory)) for directory in directories]
    path = Path(os.path.expanduser(name))
    if name and not found and os.path.isdir(path):
        found, name = [path], "config"
    elif name and (not found or path.is_absolute()):
        found, name = [path.parent, *found], path.name
    return UserConfig(tuple(found), name)

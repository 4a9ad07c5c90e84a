"""Keeps a branch of a run from inheriting kept paths into the original's folder.

A script may delete old files by a kept list of their paths.  A *branch* is a copy of the run in
another run directory.  If its command no longer names a folder, the paths in there are not its own.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import PurePath
from typing import Any

import xxhash

from ftrain.runtime.script.budget import Budget
from ftrain.runtime.script.guesses import is_path
from ftrain.runtime.script.objects import attributes, items
from ftrain.runtime.script.walk import Walk

_BUDGET = Budget(depth=8, width=1024)


def origin_of(run_dir: str | os.PathLike[str], arguments: Iterable[object]) -> list[int]:
    """The digests of the run directory, and then of each argument as a path."""
    return [_digest(run_dir), *(_digest(str(one).rpartition("=")[2]) for one in arguments)]


def foreign_keys(values: Mapping[str, Any], then: Sequence[int], now: Sequence[int]) -> list[str]:
    """The keys of the ``values`` with such paths.  They were saved under the origin ``then``."""
    folders = set(then[1:]).difference(now)
    if then[:1] == now[:1] or not (folders and now):
        return []
    return [key for key, value in values.items() if _has_path_in(value, folders)]


def _has_path_in(value: Any, folders: set[int]) -> bool:
    walk = Walk([value], _BUDGET)
    for part in walk:
        if is_path(part):
            if not folders.isdisjoint(map(_digest, PurePath(part).parents)):
                return True
        else:
            keys = list(part) if isinstance(part, dict) else []
            walk.add([*keys, *items(part, _BUDGET.width)[1], *attributes(part).values()])
    return False


def _digest(path: str | os.PathLike[str]) -> int:
    return xxhash.xxh32_intdigest(os.fsencode(os.path.abspath(path)))

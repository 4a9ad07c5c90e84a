"""Tells the script's own Python modules from those of libraries, by where their files are."""

from __future__ import annotations

import sys
from pathlib import Path
from types import ModuleType
from typing import Any

from ftrain.comms.host.source_files import installed_in, is_own_file

# The answers so far, by a module's file, because finding them reads the disk.
_own_files: dict[str, bool] = {}
_installed_files: dict[str, bool] = {}


def globals_of(module: Any) -> dict[str, Any]:
    """A Python module's globals, read without triggering a lazy module's imports."""
    variables: dict[str, Any] = vars(ModuleType)["__dict__"].__get__(module)
    return variables


def is_scripts(module: str) -> bool:
    """Whether the module of this name is the script's own, and not an installed library's."""
    if module == "__main__" or not is_outside_site_packages(module):
        return module == "__main__"
    path = globals_of(sys.modules[module])["__file__"]
    if path not in _installed_files:
        _installed_files[path] = _is_installed(module, path)
    return not _installed_files[path]


def has_met_installed_module() -> bool:
    """Whether :func:`is_scripts` has so far seen a library installed outside ``site-packages``.

    ``pip install --target`` installs libraries that way.  An earlier ftrain release took them for
    the script's code, so the restart check can't fully compare with that release's checkpoints.
    """
    return any(_installed_files.values())


def _is_installed(module: str, path: str) -> bool:
    """Whether ``path``, the file of the module named ``module``, belongs to an installed package.

    It does if a ``*.dist-info/RECORD`` beside the top-level package lists it, as pip's records do.
    """
    depth = module.count(".") + Path(path).name.startswith("__init__.")
    parents = Path(path).parents
    if depth >= len(parents):
        return False
    return Path(path).relative_to(parents[depth]).as_posix() in installed_in(parents[depth])


def is_outside_site_packages(module: str) -> bool:
    """Whether the module's file is outside ``site-packages``, the standard library and ftrain.

    The answer is True for ``__main__``, and False for a module that is not loaded or has no file.
    The form of saved state depends on this answer, so it must not change between releases.
    """
    if module == "__main__" or module.startswith("ftrain."):
        return module == "__main__"
    loaded = sys.modules.get(module)
    if not issubclass(type(loaded), ModuleType):
        return False
    path = globals_of(loaded).get("__file__")
    if type(path) is not str:
        return False
    if path not in _own_files:
        _own_files[path] = is_own_file(path)
    return _own_files[path]

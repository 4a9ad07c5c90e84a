"""Keeps the internal names of the releases up to 0.4.0 working after code has moved.

:class:`MovedModules` serves a released module that no longer has a file.  A module that has lost
names, or a package that has lost modules, ends with ``__getattr__ = moved_names(__name__)``.  The
old name always yields the same object as the new one.  ftrain itself uses the new paths only.

- ``paths.py``: the tables of moved modules, and of renamed classes and functions.
- ``attributes.py``: the table of moved and renamed attributes of classes.
- The other modules: released classes and functions that ftrain itself does not use.
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any

from ftrain._compat.paths import MOVED, PREFIXES, RENAMED

_IMPORT_ROOT = os.path.dirname(os.path.dirname(__file__))
_MOVES_MAX = 3  # how often one module may have moved


def current_name(released: str) -> str:
    """The present name of a module or package that has moved as a whole; otherwise ""."""
    name = released
    for _ in range(_MOVES_MAX):
        name = _moved_once(name)
        if not name or _exists(name, ".py") or _exists(name, "/__init__.py"):
            return name
    return ""


def _moved_once(module: str) -> str:
    prefix = rest = module.removeprefix("ftrain.")
    while prefix and prefix not in PREFIXES:
        prefix = prefix.rpartition(".")[0]
    return f"ftrain.{PREFIXES[prefix]}{rest[len(prefix) :]}" if prefix else ""


def _exists(module: str, suffix: str) -> bool:
    return os.path.exists(os.path.join(_IMPORT_ROOT, *module.split(".")[1:]) + suffix)


def moved_names(released: str) -> Callable[[str], Any]:
    """A module ``__getattr__`` that finds the names of ``released`` where they are now."""

    def find(name: str) -> Any:
        if not name.startswith("__"):
            if current_name(f"{released}.{name}"):
                return importlib.import_module(f"{released}.{name}")
            for module in _modules_of(released):
                for candidate in (RENAMED.get(name, name), name):
                    if candidate in vars(module):
                        return vars(module)[candidate]
        raise AttributeError(f"module {released!r} has no attribute {name!r}")

    return find


def _modules_of(released: str) -> list[ModuleType]:
    current = current_name(released).removeprefix("ftrain.")
    names = current, *MOVED.get(current or released.removeprefix("ftrain."), ())
    return [importlib.import_module(f"ftrain.{name}") for name in names if name]


class MovedModules:
    """Finder and loader for released modules without a file; last in ``sys.meta_path``."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        """The spec of a moved module; None for any other name."""
        package, _, rest = name.partition(".")
        if package != "ftrain" or not ((new := current_name(name)) or rest in MOVED):
            return None
        # A moved package gets an empty path, so that its files are not loaded a second time.
        is_package = bool(new) and not _exists(new, ".py")
        return ModuleSpec(name, self, origin=__file__, is_package=is_package)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let the import system create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        """Put a moved module in its place, or else forward its names, for ``import *`` too."""
        released, current = module.__name__, current_name(module.__name__)
        if current and not hasattr(module, "__path__"):
            sys.modules[released] = importlib.import_module(current)
            return
        names = {n for new in _modules_of(released) for n in vars(new) if n[0] != "_"}
        names |= {old for old, new in RENAMED.items() if new in names}
        vars(module).update(__getattr__=moved_names(released), __all__=sorted(names))

    def get_code(self, name: str) -> CodeType:
        """What ``python -m`` runs for a moved module."""
        new = current_name(name) or "ftrain." + MOVED[name.removeprefix("ftrain.")][0]
        source = f"import runpy; runpy.run_module({new!r}, run_name='__main__', alter_sys=True)"
        return compile(source, __file__, "exec")

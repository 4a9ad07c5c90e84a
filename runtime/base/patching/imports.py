"""Acts on a module when the program imports it, so that ftrain need not import it early."""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

_Action = Callable[[ModuleType], object]
# Called with the name of a module that is as its import has left it.
BEFORE_ACTIONS: list[Callable[[str], None]] = []
_actions: dict[str, list[_Action]] = {}


def when_imported(name: str, action: _Action) -> None:
    """Call ``action(module)`` now if the module is imported, and else right after its import.

    ``package.*`` stands for each module of that package that is imported from now on.
    """
    if (module := sys.modules.get(name)) is not None:
        action(module)
    else:
        _actions.setdefault(name, []).append(action)
        sys.meta_path[:] = [_FINDER, *(one for one in sys.meta_path if one is not _FINDER)]


def forget(name: str, action: _Action) -> None:
    """Undo :func:`when_imported`."""
    if action in _actions.get(name, ()):
        _actions[name].remove(action)


def _actions_of(name: str) -> list[_Action]:
    package = name.partition(".")[0]
    return [*_actions.get(name, ()), *_actions.get(f"{package}.*", ())]


class _Finder:
    """Asks the other finders, and wraps the loader that they return."""

    def __init__(self) -> None:
        self._asking: set[str] = set()  # another library's hook may ask all finders too

    def find_spec(self, name: str, *args: Any, **kwargs: Any) -> ModuleSpec | None:
        if not _actions_of(name) or name in self._asking:
            return None
        self._asking.add(name)
        try:
            finders = [one for one in sys.meta_path if hasattr(one, "find_spec")]
            specs = (one.find_spec(name, *args, **kwargs) for one in finders)
            spec: ModuleSpec | None = next(filter(None, specs), None)
        finally:
            self._asking.discard(name)
        if spec is not None and spec.loader is not None:
            loader: Any = _Loader(spec.loader)
            spec.loader = loader
        return spec


class _Loader:
    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any, *args: Any, **kwargs: Any) -> None:
        module.__loader__ = module.__spec__.loader = self._loader
        name = module.__spec__.name
        self._loader.exec_module(module, *args, **kwargs)
        for observer in BEFORE_ACTIONS:
            observer(name)
        for action in _actions_of(name):
            action(module)


_FINDER = _Finder()

"""Acts on a module when the program imports it, so that ftrain need not import it early."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

_Action = Callable[[ModuleType], None]
# Called with the name of a module that is as its import has left it.
BEFORE_ACTIONS: list[Callable[[str], None]] = []


def when_imported(name: str, action: _Action) -> None:
    """Call ``action(module)`` now if the module is imported, and else right after its import."""
    if (module := sys.modules.get(name)) is not None:
        action(module)
    else:
        sys.meta_path.insert(0, _Finder(name, action))


class _Finder:
    """Asks the finders behind it, and wraps the loader that they return."""

    def __init__(self, name: str, action: _Action) -> None:
        self._name, self._action = name, action
        self._asking = False

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name != self._name or self._asking:  # another library's hook may ask all finders too
            return None
        self._asking = True
        try:
            finders = [one for one in sys.meta_path if hasattr(one, "find_spec")]
            spec = next(filter(None, (one.find_spec(name, path, target) for one in finders)), None)
        finally:
            self._asking = False
        if spec is not None and spec.loader is not None:
            loader: Any = _Loader(spec.loader, self._action)
            spec.loader = loader
        return spec


class _Loader:
    def __init__(self, loader: Any, action: _Action) -> None:
        self._loader, self._action = loader, action

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        module.__loader__ = module.__spec__.loader = self._loader
        name = module.__spec__.name
        self._loader.exec_module(module)
        for observer in BEFORE_ACTIONS:
            observer(name)
        self._action(module)

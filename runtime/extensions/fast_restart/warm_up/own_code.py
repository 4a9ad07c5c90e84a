"""Runs the user's modules again from the top, in a way that keeps Dynamo's traces valid.

Dynamo stores a trace with its code object, and guards it by the identity of classes and of the
dictionary of globals.  So each run gets the same code objects, modules and classes, emptied.  All
values in them are new, and Dynamo's guards decide whether a trace still fits.
"""

from __future__ import annotations

import abc
import builtins
import functools
import sys
import types
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from importlib.machinery import ModuleSpec, SourceFileLoader
from typing import Any

from ftrain.comms.host.source_files import is_source_tree_file
from ftrain.runtime.base.patching.patches import Patches

_OF_EVERY_CLASS = ("__dict__", "__weakref__", "__module__", "__doc__")
_OF_ABSTRACT_CLASSES = ("_abc_impl", "__abstractmethods__")
_IMPLICIT = {
    "__new__": staticmethod,
    "__init_subclass__": classmethod,
    "__class_getitem__": classmethod,
}
_WRAPPERS_MAX = 8


class OwnCode:
    """The user's modules and classes, over all runs of the script in this process."""

    def __init__(self) -> None:
        self.main = types.ModuleType("__main__")
        self._codes: dict[str, types.CodeType] = {}
        self._modules: dict[tuple[str, str | None], types.ModuleType] = {}
        self._classes: dict[tuple[str, types.CodeType, int], type] = {}
        self._imported: list[tuple[str, types.ModuleType]] = []  # in the current run
        self._defined: Counter[types.CodeType] = Counter()  # likewise

    def install(self, patches: Patches) -> None:
        """Reuse what earlier runs have made, until ``patches`` is closed."""
        patches.wrap(SourceFileLoader, "get_code", self._get_code)
        patches.wrap(SourceFileLoader, "create_module", self._create_module)
        patches.wrap(builtins, "__build_class__", self._build_class)

    def same_code(self, code: types.CodeType) -> types.CodeType:
        """An earlier run's code object for this file, unless the file was edited."""
        if self._codes.get(code.co_filename) != code:
            self._codes[code.co_filename] = code
        return self._codes[code.co_filename]

    def owns(self, value: Any) -> bool:
        """Whether it is one of the user's functions or classes, wraps one, or is an instance."""
        for _ in range(_WRAPPERS_MAX):
            kind = type(value)
            if kind is types.FunctionType:
                if value.__code__.co_filename in self._codes:
                    return True
                value = vars(value).get("__wrapped__")
            elif kind in (types.MethodType, staticmethod, classmethod):
                value = value.__func__
            elif kind in (functools.partial, functools.partialmethod):
                value = value.func
            elif kind is property:
                value = value.fget
            else:
                owner = value if issubclass(kind, type) else kind
                module = type.__getattribute__(owner, "__dict__").get("__module__")
                return type(module) is str and (module == "__main__" or module in self._names)
        return False

    @functools.cached_property
    def _names(self) -> set[str]:
        return {name for name, _ in self._modules}

    def end_run(self) -> None:
        """Empty the modules, so that their values are freed and the next run imports them."""
        kept = _installed_by_dynamo()
        for name, module in (("__main__", self.main), *reversed(self._imported)):
            if name != "__main__" and sys.modules.get(name) is module:
                del sys.modules[name]
            _detach_from_package(name, module)
            namespace = vars(module)
            for key in list(namespace):
                if not (key.startswith("__import_") or (id(namespace), key) in kept):
                    del namespace[key]
            namespace.update(__name__=name, __doc__=None, __package__=None, __spec__=None)
        for kind in self._classes.values():
            _empty(kind)
        self._imported.clear()
        self._defined.clear()

    def _get_code(self, get: Callable[..., Any], loader: Any, name: str) -> Any:
        code = get(loader, name)
        return self.same_code(code) if code and is_source_tree_file(code.co_filename) else code

    def _create_module(self, create: Callable[..., Any], loader: Any, spec: ModuleSpec) -> Any:
        if not is_source_tree_file(spec.origin):
            return create(loader, spec)
        module = self._modules.setdefault((spec.name, spec.origin), types.ModuleType(spec.name))
        if any(module is one for _, one in self._imported):  # this run loads it a second time
            module = types.ModuleType(spec.name)
        self._imported.append((spec.name, module))
        vars(self).pop("_names", None)
        return module

    def _build_class(
        self, build: Callable[..., Any], body: Any, name: str, /, *bases: Any, **named: Any
    ) -> Any:
        code = body.__code__
        if code.co_filename not in self._codes:
            return build(body, name, *bases, **named)
        self._defined[code] += 1
        key = code.co_filename, code, self._defined[code]
        earlier = self._classes.get(key)
        if earlier is not None and earlier.__bases__ == (types.resolve_bases(bases) or (object,)):
            refill = functools.partial(_refill, earlier)
            return build(body, name, *bases, **named | {"metaclass": refill})
        made = build(body, name, *bases, **named)
        if type(made) in (type, abc.ABCMeta) and "__slots__" not in vars(made):
            self._classes[key] = made
        return made


def _empty(kind: type) -> None:
    for name in vars(kind).keys() - {*_OF_EVERY_CLASS, *_OF_ABSTRACT_CLASSES}:
        with suppress(AttributeError, TypeError):  # the interpreter's own
            type.__delattr__(kind, name)


def _refill(kind: Any, name: str, bases: object, namespace: dict[str, Any], /, **named: Any) -> Any:
    """What ``type`` does with the namespace of a class statement, for a class that exists."""
    if (cell := namespace.pop("__classcell__", None)) is not None:
        cell.cell_contents = kind
    namespace.pop("__classdictcell__", None)
    if "__eq__" in namespace:
        namespace.setdefault("__hash__", None)
    for key, value in {"__doc__": None, **namespace}.items():
        implicit = _IMPLICIT.get(key) if isinstance(value, types.FunctionType) else None
        type.__setattr__(kind, key, implicit(value) if implicit else value)
    for key, value in namespace.items():
        if (set_name := getattr(type(value), "__set_name__", None)) is not None:
            set_name(value, kind, key)
    super(kind, kind).__init_subclass__(**named)
    return abc.update_abstractmethods(kind)


def _detach_from_package(name: str, module: types.ModuleType) -> None:
    """A namespace package stays imported, and ``from package import module`` would find it."""
    package, _, last = name.rpartition(".")
    if package in sys.modules and vars(sys.modules[package]).get(last) is module:
        del vars(sys.modules[package])[last]


def _installed_by_dynamo() -> set[tuple[int, str]]:
    """The globals that compiled code needs, each with the id of its dictionary."""
    hooks = sys.modules["torch._dynamo.utils"].CleanupManager.instance.values
    return {(id(hook.scope), hook.name) for of_code in list(hooks.values()) for hook in of_code}

"""Extends a look at the script to all that its values lead to: objects inside containers and
other objects, closures, class attributes, hooks, and the globals of its other modules."""

from __future__ import annotations

import io
import logging
import sys
import threading
from argparse import Namespace
from collections import deque
from collections.abc import Mapping
from enum import Enum, auto
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

import torch
from torch.nn import Module

from ftrain.runtime.state.kept import KEPT
from ftrain.runtime.unsaved.values import Look, Owner, own_classes
from ftrain.runtime.values.objects import (
    CONTAINERS,
    GENERATORS,
    attributes,
    class_name,
    classes,
    defines,
    globals_of,
    is_scripts,
    items,
    module_of,
    packages_of,
)
from ftrain.runtime.values.walker import (
    CODE,
    Globals,
    closure_scope,
    code_name,
    holds_state,
    is_atom,
    parts_of_code,
)

VALUES_MAX = 8192
_CONTAINER_MAX = 64  # items; a larger container is read as one value
_DEPTH_MAX = 8
_HOOKS = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks")
_HANDLES = {id(one) for one in (io.IOBase, logging.Handler, threading.Thread, BaseException)}
_WHOLE = {id(one) for one in (*GENERATORS, torch.Tensor, Enum, int, float, str)}


class _Way(Enum):
    """How the search goes on from an object."""

    NOWHERE = auto()
    ITEMS = auto()
    ATTRIBUTES = auto()  # which become values
    THROUGH = auto()  # a library's object, which may hold the script's
    LAYERS = auto()
    CODE = auto()
    GLOBALS = auto()


class Reach:
    """Adds values and owners to ``look``."""

    def __init__(self, look: Look) -> None:
        self.modules: dict[str, Mapping[str, Any]] = {}  # the globals of those that it has added
        self.complete = True
        self._look, self._ways = look, dict[int, tuple[type, _Way]]()
        self._seen = {*look.owners, *KEPT.held()}
        self._scopes = {loop.scope.partition(":")[0] for loop in look.loops}
        self._pending: deque[tuple[Owner, int]] = deque()

    def search(self, registered: Mapping[str, Any]) -> None:
        """Breadth first, so that a limit leaves out what is farthest from the loop."""
        look = self._look
        for (home, name), value in list(look.values.items()):
            if isinstance(home, str):
                self._add(Owner(value, False, (home, name), name, None, f"{home}:{name}"), 0)
            else:
                self._add_part(look.owners[home], f".{name}", value, 0)
        for owner in list(look.owners.values()):
            self._add_class(type(owner.value))
        for name, one in {**registered, "the loader": look.loader}.items():
            self._through(Owner(one, saved=True, label=name), 0)
        for number, layer in enumerate(look.layers):
            if any(map(vars(layer).get, _HOOKS)):
                self._add_hooks(layer, f"layer {number}")
        while self._pending:
            if len(look.values) > VALUES_MAX or len(self._seen) > 4 * VALUES_MAX:
                self.complete = False
                return
            self._visit(*self._pending.popleft())

    def _add(self, owner: Owner, depth: int) -> None:
        value = owner.value
        if self._way(value) is _Way.NOWHERE or id(value) in self._seen:
            return
        if id(value) not in self._look.saved and depth < _DEPTH_MAX:
            self._seen.add(id(value))
            self._pending.append((owner, depth))

    def _add_part(self, owner: Owner, step: str, value: Any, depth: int) -> None:
        if self._way(value) is not _Way.NOWHERE:
            path, parent = owner.path and owner.path + step, (id(owner.value), step.lstrip("."))
            self._add(Owner(value, False, owner.variable, path, parent, owner.label + step), depth)

    def _add_class(self, kind: type) -> None:
        if id(kind) not in self._seen and is_scripts(module_of(kind)):
            self._add(Owner(kind, saved=False), 0)

    def _add_hooks(self, layer: Module, label: str) -> None:
        held = vars(layer)
        for key in _HOOKS:
            for number, hook in enumerate(held[key].values()) if held.get(key) else ():
                self._add(Owner(hook, saved=False, label=f"{label}.{key}[{number}]"), 0)

    def _way(self, value: Any) -> _Way:
        if id(kind := type(value)) not in self._ways:
            self._ways[id(kind)] = kind, _Way.NOWHERE if is_atom(value) else _way_of(kind)
        return self._ways[id(kind)][1]

    def _visit(self, owner: Owner, depth: int) -> None:
        value, way = owner.value, self._way(owner.value)
        if way is _Way.ITEMS:
            count, inside = items(value, _CONTAINER_MAX)
            keys: Any = dict.keys(value) if issubclass(type(value), dict) else range(count)
            for key, part in zip(keys, inside, strict=False) if count <= _CONTAINER_MAX else ():
                if self._way(part) is not _Way.NOWHERE and is_atom(key):
                    self._add_part(owner, f"[{key!r}]", part, depth + 1)
        elif way is _Way.THROUGH:
            self._through(owner, depth + 1)
        elif way is _Way.CODE:
            self._code(owner, depth + 1)
        elif way is _Way.GLOBALS:
            self._globals(globals_of(value))
        elif way is _Way.LAYERS:
            self._add_hooks(value, owner.label)
            for name, layer in vars(value).get("_modules", {}).items():
                self._add_part(owner, f".{name}", layer, depth)
        if way is _Way.ATTRIBUTES or (way is _Way.LAYERS and _is_scripts_class(type(value))):
            self._add_class(type(value))
            for name, part in self._look.add_owner(owner):
                self._add_part(owner, f".{name}", part, depth + 1)

    def _through(self, owner: Owner, depth: int) -> None:
        if id(owner.value) not in self._look.owners and "ftrain" not in packages_of(
            type(owner.value)
        ):
            for name, part in attributes(owner.value).items():
                self._add_part(owner, f".{name}", part, depth)

    def _code(self, owner: Owner, depth: int) -> None:
        """What a function or a class holds, other than code, becomes a value of that owner."""
        value, look = owner.value, self._look
        is_class, is_function = issubclass(type(value), type), type(value) is FunctionType
        if is_class and not is_scripts(module_of(value)):
            return
        if is_class:
            name = class_name(value)
            owner = Owner(value, False, None, name, None, f"{module_of(value)}:class {name}")
        home = closure_scope(value) if is_function else id(value)
        for name, part in parts_of_code(value).items():
            if (id(value), name) in KEPT.names or (home, name) in KEPT.names:
                continue
            if type(part) is Globals:
                self._globals(part.variables)
                continue
            self._add_part(owner, f".{name}", part, depth)
            on_stack = is_function and any(loop.scope == home for loop in look.loops)
            if (is_class or is_function) and not on_stack and not _is_code(part):
                look.owners[id(value)], look.values[id(value), name] = owner, part

    def _globals(self, variables: Mapping[str, Any]) -> None:
        module = str(variables.get("__name__"))
        if module in self._scopes or not is_scripts(module):
            return
        self._scopes.add(module)
        self.modules[module] = variables
        homes = module, id(sys.modules.get(module))
        kept = {name for home, name in KEPT.names if home in homes}
        for name, value in list(variables.items()):
            if not name.startswith("__") and name not in kept:
                self._add(Owner(value, False, (module, name), name, None, f"{module}:{name}"), 1)
                if not (_is_code(value) and code_name(value) in (name, "")):
                    self._look.values[module, name] = value


def _is_code(value: Any) -> bool:
    kind = type(value)
    return not is_atom(value) and (
        issubclass(kind, (*CODE, ModuleType)) or defines(kind, "__get__")
    )


def _is_scripts_class(kind: type) -> bool:
    return any(is_scripts(module_of(one)) for one in own_classes(kind))


def _way_of(kind: type) -> _Way:
    bases = set(map(id, classes(kind)))
    if bases & (_HANDLES | _WHOLE) or packages_of(kind) & {"tqdm", "torchmetrics", "ftrain"}:
        return _Way.NOWHERE
    if issubclass(kind, CONTAINERS):
        return _Way.NOWHERE if issubclass(kind, set | frozenset) else _Way.ITEMS
    if issubclass(kind, Module):
        return _Way.LAYERS
    if issubclass(kind, CODE):
        return _Way.CODE
    if issubclass(kind, ModuleType):
        return _Way.GLOBALS
    is_record = issubclass(kind, SimpleNamespace | Namespace) or defines(
        kind, "__dataclass_fields__"
    )
    if (is_record and holds_state(kind)) or _is_scripts_class(kind):
        return _Way.ATTRIBUTES
    return _Way.THROUGH if defines(kind, "state_dict") and holds_state(kind) else _Way.NOWHERE

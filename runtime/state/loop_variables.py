"""Finds a variable that the script sets before its loop, changes in it, and does not save.

A restarted script sets such a variable again, perhaps from ``session.step``.  A process that rolls
back in place keeps its later value.
"""

from __future__ import annotations

import inspect
import io
import random
import sys
import weakref
from argparse import Namespace
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from types import GeneratorType, SimpleNamespace
from typing import Any

import numpy as np
import torch

_DEPTH_MAX = 3  # a variable, its items or attributes, and theirs
_ITEMS_MAX = 64
_ARRAY_BYTES_MAX = 1 << 16
_SCALARS = (type(None), bool, int, float, complex, str, bytes, np.generic)

_Key = tuple[object, str]  # the scope, and the name


class LoopVariables:
    """The variables of the script's functions that are on the stack, and of their modules."""

    def __init__(self) -> None:
        self._names: set[_Key] | None = None
        self._values: dict[_Key, object] = {}

    def remember(self, saved: Iterable[object]) -> None:
        """A loop begins; ``saved``: the objects that a restore writes to.

        A name that first appears in a loop is set there before it is read, or a restart would fail.
        """
        found, ids = dict(_variables()), set(map(id, saved))
        self._names = set(found) if self._names is None else self._names
        self._values = {key: _summary(found[key], ids) for key in found if key in self._names}

    def changed(self, saved: Iterable[object]) -> str:
        """The name of a variable that may have changed since then; "" if there is none."""
        ids = set(map(id, saved))
        for key, value in _variables():
            if key in self._values and self._values[key] != _summary(value, ids):
                return key[1]
        return ""


def _variables() -> Iterator[tuple[_Key, object]]:
    """Of the function with the loop, and of those that called it unless they are a library's."""
    frame, has_loop = inspect.currentframe(), True
    while frame is not None:
        module, code = str(frame.f_globals.get("__name__")), frame.f_code
        wraps_loop = code.co_flags & inspect.CO_GENERATOR  # such as a progress bar
        passed = wraps_loop or module == "contextlib" or module.startswith("ftrain.")
        if not passed and (has_loop or _is_scripts(module)):
            has_loop, scopes = False, {module: frame.f_globals}
            if frame.f_locals is not frame.f_globals:
                scopes[f"{module}.{code.co_qualname}"] = frame.f_locals
            for scope, variables in scopes.items():
                named = list(variables.items())
                yield from (((scope, name), value) for name, value in named if name[:1] != "_")
        frame = frame.f_back


def _summary(value: Any, saved: Collection[int], depth: int = 1) -> object:
    """Equal for a value that has not changed.  It keeps no tensor alive, and reads none."""
    kind = type(value)
    if issubclass(kind, _SCALARS):
        return value if issubclass(kind, str | bytes) else repr(value)  # NaN equals itself
    if id(value) in saved or issubclass(kind, torch.nn.Parameter | io.IOBase | type):
        return None
    if issubclass(kind, torch.Tensor):
        return _Identity(value), 0 if value.is_inference() else value._version
    if issubclass(kind, np.ndarray):
        return value.tobytes() if value.nbytes <= _ARRAY_BYTES_MAX else _Identity(value)
    if (state := _generator_state(value)) is not None:
        return state
    if hasattr(kind, "__next__"):  # its position can't be read, so it equals nothing
        idle = kind is GeneratorType and (value.gi_running or value.gi_frame is None)
        return None if idle else object()
    if issubclass(kind, dict | list | tuple | set | deque):
        items = value.values() if issubclass(kind, dict) else value
    elif _holds_state(kind):
        items = getattr(value, "__dict__", {}).values()
    else:
        return None
    shown = islice(items, _ITEMS_MAX * (depth < _DEPTH_MAX))
    return len(items), [_summary(item, saved, depth + 1) for item in shown]


def _generator_state(value: object) -> object:
    if type(value) is random.Random:
        return value.getstate()
    if type(value) is torch.Generator:
        return value.get_state().numpy().tobytes()
    if type(value) is np.random.Generator:
        return repr(value.bit_generator.state)
    if type(value) is np.random.RandomState:
        return repr(value.get_state())
    return None


def _holds_state(kind: type) -> bool:
    plain = issubclass(kind, SimpleNamespace | Namespace)
    return plain or hasattr(kind, "state_dict") or _is_scripts(kind.__module__)


def _is_scripts(module: str) -> bool:
    """Whether a module is the script's own.  Libraries' objects change for their own reasons."""
    path = getattr(sys.modules.get(module), "__file__", None) or "/lib/python"
    return module == "__main__" or not (module.startswith("ftrain.") or "/lib/python" in path)


class _Identity:
    def __init__(self, value: object) -> None:
        self._reference = weakref.ref(value)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Identity) and self._reference() is other._reference()

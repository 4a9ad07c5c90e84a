"""Small summaries of a script's values, which differ if the value has changed.

They run none of the script's code, such as ``__eq__``, ``__len__`` or a property.  They advance no
iterator, keep no tensor alive, wait for no GPU, and look at a bounded part of a large value.
"""

from __future__ import annotations

import io
import random
import sys
import weakref
from argparse import Namespace
from collections import deque
from collections.abc import Collection
from itertools import islice
from types import GeneratorType, GetSetDescriptorType, MemberDescriptorType, SimpleNamespace
from typing import Any

import numpy as np
import torch

_DEPTH_MAX = 3  # a variable, its items or attributes, and theirs
_ITEMS_MAX = 64
_ARRAY_BYTES_MAX = 1 << 16
_CONTAINERS = (dict, list, tuple, set, deque)
_File = io.IOBase.__mro__[1]  # a check against the abstract class would call a metaclass
_NUMBERS = {int: int.__index__, float: float.hex, complex: complex.__repr__}  # NaN equals itself


class Summaries:
    """``saved``: the ids of objects that a restore writes to, whose changes don't count."""

    def __init__(self, saved: Collection[int]) -> None:
        self.saved = saved

    def of(self, value: Any, depth: int = 1) -> object:
        """Equal for a value that has not changed."""
        kind = type(value)
        if (scalar := _scalar(value)) is not None:
            return scalar
        if id(value) in self.saved or issubclass(kind, (_File, type)):
            return None
        if issubclass(kind, torch.Tensor):
            return self.of_tensor(value)
        if issubclass(kind, np.ndarray):
            array = np.asarray(value)
            return array.tobytes() if array.nbytes <= _ARRAY_BYTES_MAX else Identity(value)
        if (state := generator_state(value)) is not None:
            return state
        if defines(kind, "__next__"):
            return self.of_iterator(value)
        if not issubclass(kind, _CONTAINERS):
            if not self.holds_state(kind):
                return None
            value = attributes(value)
            value.pop("_opt_called", None)  # a scheduler's mark on a framework's wrapped optimizer
        count, shown = items(value, _ITEMS_MAX * (depth < _DEPTH_MAX))
        return count, [self.of(item, depth + 1) for item in shown]

    def of_tensor(self, tensor: torch.Tensor) -> object:
        """Its identity, and torch's count of the writes to it."""
        if issubclass(type(tensor), torch.nn.Parameter):
            return None
        return Identity(tensor), writes(tensor)

    def of_iterator(self, iterator: Any) -> object:
        """Its position can't be read, so it equals nothing unless it is running or has ended."""
        idle = type(iterator) is GeneratorType and (iterator.gi_running or not iterator.gi_frame)
        return None if idle else object()

    def holds_state(self, kind: type) -> bool:
        """Whether to look at an instance's attributes."""
        plain = issubclass(kind, SimpleNamespace | Namespace)
        return plain or defines(kind, "state_dict") or is_scripts(module_of(kind))


class Identity:
    """Equal for the same object, which it does not keep alive."""

    def __init__(self, value: object) -> None:
        self._reference = weakref.ref(value)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Identity) and self._reference() is other._reference()


def _scalar(value: Any) -> object:
    kind = type(value)
    if value is None:
        return ()
    for base in (str, bytes):
        if issubclass(kind, base):
            return base.__len__(value), base.__getitem__(value, slice(_ARRAY_BYTES_MAX))
    for number, exact in _NUMBERS.items():
        if issubclass(kind, number):
            return exact(value)
    return np.generic.tobytes(value) if issubclass(kind, np.generic) else None


def writes(tensor: torch.Tensor) -> int:
    """How often it was written to, other than through ``.data``."""
    with torch._C.DisableTorchFunction():
        return 0 if tensor.is_inference() else tensor._version


def generator_state(value: Any) -> object:
    """The state of a random number generator; None for other values."""
    if type(value) is random.Random:
        return value.getstate()
    if type(value) is torch.Generator:
        return value.get_state().numpy().tobytes()
    if type(value) is np.random.Generator:
        return repr(value.bit_generator.state)
    if type(value) is np.random.RandomState:
        return repr(value.get_state())
    return None


def items(value: Any, limit: int) -> tuple[int, list[Any]]:
    """The length and the first values of a built-in container; none for other objects."""
    for base in _CONTAINERS:
        if issubclass(type(value), base):
            every = dict.values(value) if base is dict else vars(base)["__iter__"](value)
            return vars(base)["__len__"](value), list(islice(every, limit))
    return 0, []


def attributes(value: object) -> dict[str, Any]:
    """What an object stores in its ``__dict__`` and its slots."""
    found: dict[str, Any] = {}
    for kind in classes(type(value)):
        members = class_members(kind)
        if type(getter := members.get("__dict__")) in (GetSetDescriptorType, MemberDescriptorType):
            found.update(dict.items(getter.__get__(value)))  # type: ignore[union-attr]
        for name, member in members.items() if "__slots__" in members else ():
            if type(member) is MemberDescriptorType:
                try:
                    found[name] = member.__get__(value)
                except AttributeError:  # an empty slot
                    continue
    return found


def classes(kind: type) -> tuple[type, ...]:
    """The class and its bases, without asking a metaclass."""
    found: tuple[type, ...] = vars(type)["__mro__"].__get__(kind)
    return found


def class_members(kind: type) -> dict[str, Any]:
    """What the class itself defines."""
    members: dict[str, Any] = vars(type)["__dict__"].__get__(kind)
    return members


def defines(kind: type, name: str) -> bool:
    """Whether the class or one of its bases defines ``name``."""
    return any(name in class_members(one) for one in classes(kind))


def module_of(kind: type) -> str:
    """The name of the module that defines the class."""
    return str(vars(type)["__module__"].__get__(kind))


def is_scripts(module: str) -> bool:
    """Whether a module is the script's own.  Libraries' objects change for their own reasons."""
    path = getattr(sys.modules.get(module), "__file__", None) or "/lib/python"
    return module == "__main__" or not (module.startswith("ftrain.") or "/lib/python" in path)

"""Looks into objects and classes without calling a property, a metaclass or another method."""

from __future__ import annotations

import random
import sys
import weakref
from collections import deque
from itertools import islice
from types import GetSetDescriptorType, MemberDescriptorType
from typing import Any

import numpy as np
import torch

from ftrain.checkpoint.formats.value_types import DICTS, FrozenDict, dict_base

CONTAINERS: tuple[type, ...] = (dict, list, tuple, set, frozenset, deque, FrozenDict)
GENERATORS = (
    random.Random,
    torch.Generator,
    np.random.Generator,
    np.random.RandomState,
    np.random.BitGenerator,
)
_MRO, _MEMBERS, _MODULE = (
    vars(type)[name].__get__ for name in ("__mro__", "__dict__", "__module__")
)
_OF_ANNOTATIONS = frozenset({"__annotate__", "__annotate_func__", "__annotations_cache__"})
ATOMS = frozenset({type(None), bool, int, float, str, bytes})
_ATOM_IDS = set(map(id, ATOMS))
MODULE_ATTRIBUTES = frozenset(vars(torch.nn.Module()))
PARTS_MAX = 4096  # attributes or variables that a search takes from one object or scope
_KEY_LENGTH_MAX = 4096


def weak_reference(value: object) -> weakref.ref[Any]:
    """Return a weak reference to ``value``, or raise TypeError if it has no usable ones."""
    # torch 2.11 frees these without clearing their weak references, which crashes the process.
    if issubclass(type(value), torch.Stream | torch.Event):
        raise TypeError("a weak reference to a stream or an event is not safe")
    return weakref.ref(value)


class Identity:
    """Identifies an object without keeping it alive.  Two are equal if their object is the same.

    Raises TypeError for an object that has no usable weak references.
    """

    def __init__(self, value: object) -> None:
        self._reference = weak_reference(value)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Identity) and self._reference() is other._reference()


def writes(tensor: torch.Tensor) -> int:
    """Return the tensor's version counter, which goes up with each in-place write.

    Writes through ``.data`` are not counted.  An inference tensor has no counter, and gives 0.
    """
    with torch._C.DisableTorchFunction():
        return 0 if tensor.is_inference() else tensor._version


def generator_state(value: Any) -> Any:
    """Return the state of a Python, torch or NumPy random number generator, to compare with ``==``.

    The result is None for any other value, and for ``random.SystemRandom``, which has no state.
    """
    kind = type(value)
    if issubclass(kind, random.Random):
        return None if issubclass(kind, random.SystemRandom) else random.Random.getstate(value)
    if issubclass(kind, torch.Generator):
        return torch.Generator.get_state(value).numpy().tobytes()
    kind = type(value := source_of(value))
    is_numpys = issubclass(kind, np.random.BitGenerator) and module_of(kind).startswith("numpy.")
    return _without_arrays(value.state) if is_numpys else None


def source_of(generator: Any) -> Any:
    """Return the ``BitGenerator`` that holds the state of a NumPy ``Generator`` or ``RandomState``.

    Any other value is returned unchanged.
    """
    has_source = type(generator) is np.random.Generator or type(generator) is np.random.RandomState
    return generator._bit_generator if has_source else generator


def _without_arrays(state: Any) -> Any:
    if type(state) is dict:
        return tuple(map(_without_arrays, state.values()))
    return state.tobytes() if type(state) is np.ndarray else state


def items(value: Any, limit: int) -> tuple[int, list[Any]]:
    """Return the length of a built-in container, and a list of its first ``limit`` values.

    A dict gives its values, not its keys.  An object that is no such container gives ``(0, [])``.
    """
    if (kind := type(value)) is list or kind is tuple:
        return len(value), list(value[:limit])
    for base in CONTAINERS:
        if issubclass(kind, base):
            every = vars(base)["values" if base in DICTS else "__iter__"](value)
            return vars(base)["__len__"](value), list(islice(every, limit))
    return 0, []


def keyed_items(value: Any, limit: int) -> tuple[int, list[tuple[Any, Any]]]:
    """Return a built-in container's length, and its first ``limit`` items as ``(key, value)``.

    For a sequence, the key is the index.  A set gives no items, because their order differs between
    processes.  An object that is no such container gives ``(0, [])``.
    """
    kind = type(value)
    if kind is list or kind is tuple:
        return len(value), list(enumerate(value[:limit]))
    if base := dict_base(value):
        return base.__len__(value), list(islice(base.items(value), limit))
    count, first = items(value, limit)
    return count, [] if issubclass(kind, (set, frozenset)) else list(enumerate(first))


def subscript(key: Any, position: int) -> str:
    """Return the text that names a container's item, such as ``['lr']`` for the key "lr".

    ``position`` is the item's index in the container.  It is used only for a very long str or bytes
    key, which is shortened, as in ``['abc'... at 7]``.
    """
    is_long = (type(key) is str or type(key) is bytes) and len(key) > _KEY_LENGTH_MAX
    return f"[{key[:32]!r}... at {position}]" if is_long else f"[{key!r}]"


def attributes(value: object, limit: int = sys.maxsize) -> dict[str, Any]:
    """Return an object's stored attributes by name, from its ``__dict__`` and its ``__slots__``.

    At most ``limit`` entries are taken from the ``__dict__``.
    """
    found: dict[str, Any] = {}
    for kind in _MRO(type(value)):
        members = _MEMBERS(kind)
        if type(getter := members.get("__dict__")) in (GetSetDescriptorType, MemberDescriptorType):
            held = getter.__get__(value)
            is_whole = type(held) is dict and len(held) <= limit
            found.update(held if is_whole else islice(dict.items(held), limit))
        for name, member in members.items() if "__slots__" in members else ():
            if type(member) is MemberDescriptorType:
                try:
                    found[name] = member.__get__(value)
                except AttributeError:  # an empty slot
                    continue
    return found


def classes(kind: type) -> tuple[type, ...]:
    """Return the class and all of its bases: its ``__mro__``, read without running a metaclass."""
    found: tuple[type, ...] = _MRO(kind)
    return found


def class_members(kind: type) -> dict[str, Any]:
    """Return the class's own ``__dict__``, which has no inherited members."""
    members: dict[str, Any] = _MEMBERS(kind)
    return members


def written_members(kind: type) -> dict[str, Any]:
    """Return a copy of :func:`class_members` without what Python adds for the class's annotations.

    The function that evaluates them looks like a special method, but training never calls it.  Its
    closure holds the class's whole namespace, and so would lead a search to every method.
    """
    return {name: one for name, one in class_members(kind).items() if name not in _OF_ANNOTATIONS}


def defines(kind: type, name: str) -> bool:
    """Whether the class or one of its bases defines ``name``."""
    return any(name in _MEMBERS(one) for one in _MRO(kind))


def module_of(kind: type) -> str:
    """The name of the module that defines the class."""
    return str(_MODULE(kind))


def class_name(kind: type) -> str:
    """The class's qualified name, without the module."""
    return str(vars(type)["__qualname__"].__get__(kind))


def is_loader(kind: type) -> bool:
    """Whether the class is a data loader: its name or a base's name starts with ``DataLoader``."""
    return any(class_name(one).startswith("DataLoader") for one in _MRO(kind))


def packages_of(kind: type) -> set[str]:
    """The top-level packages that define the class and its bases."""
    return {module_of(one).partition(".")[0] for one in _MRO(kind)}


def is_atom(value: object) -> bool:
    """Whether the value is None, or exactly a bool, an int, a float, a str or bytes."""
    return id(type(value)) in _ATOM_IDS

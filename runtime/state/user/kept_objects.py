"""Decides how ``ftrain.keep`` saves a value: whole, through its ``state_dict``, or in parts.

An object is *kept in parts* if a snapshot can't store it whole, so its attributes are saved
instead.
"""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Iterator
from enum import Enum
from itertools import repeat
from types import FunctionType, SimpleNamespace
from typing import Any

import numpy as np
import torch

from ftrain.checkpoint.formats.value_types import class_kind, take_apart
from ftrain.runtime.script.budget import Budget
from ftrain.runtime.script.modules import is_outside_site_packages
from ftrain.runtime.script.objects import (
    CONTAINERS,
    attributes,
    class_members,
    defines,
    items,
    module_of,
)
from ftrain.runtime.script.walk import Walk, id_of_value

STATE_FORM = "state_dict()"  # the only key of a dict that stands for an object with that method
_SIMPLE = (int, float, complex, str, bytes, np.generic, np.ndarray, torch.Tensor, Enum, torch.dtype)
_BUILT_IN = (*_SIMPLE, *CONTAINERS, type, FunctionType)
_NOT_PLAIN = {"ftrain", "torch", "numpy", *sys.stdlib_module_names}
# The first items of a container stand for all of it.
_BUDGET = Budget(depth=3, width=16)


def has_state(kind: type) -> bool:
    """Whether the class ``kind`` has both ``state_dict`` and ``load_state_dict``."""
    return defines(kind, "state_dict") and defines(kind, "load_state_dict")


def can_store(value: Any, depth: int = 0) -> bool:
    """Whether a snapshot can store ``value`` whole, as it can a number or a list of arrays.

    The result is False for an ordinary object of the script, and for a leaf tensor that requires a
    gradient.  Only the first items of a container are checked, and only a few levels deep.
    ``depth`` counts those levels in recursive calls.
    """
    kind = type(value)
    if value is None or issubclass(kind, _SIMPLE):
        return not (issubclass(kind, torch.Tensor) and value.requires_grad and value.is_leaf)
    if issubclass(kind, CONTAINERS):
        inside = items(value, _BUDGET.width)[1]
    elif _is_record(kind):
        inside = list(attributes(value).values())
    else:
        return not is_outside_site_packages(module_of(kind)) and take_apart(value) is not None
    return depth > _BUDGET.depth or all(map(can_store, inside, repeat(depth + 1)))


def can_keep(value: Any) -> bool:
    """Whether ``ftrain.keep`` can save ``value``, or at least some of its attributes."""
    if has_state(type(value)) or can_store(value):
        return True
    return is_kept_in_parts(value) and any(kept_parts(value))


def is_kept_in_parts(value: object) -> bool:
    """Whether ``ftrain.keep`` saves ``value`` attribute by attribute, and not whole.

    True for classes, functions and most instances of custom classes.  False for iterators, storable
    dataclasses, objects with ``state_dict`` and ``load_state_dict``, and instances of classes from
    ftrain, torch, NumPy or the standard library.
    """
    kind = type(value)
    if issubclass(kind, _BUILT_IN):
        return issubclass(kind, type | FunctionType)
    if _package(kind) in _NOT_PLAIN:
        return False
    is_dataclass = defines(kind, "__dataclass_fields__") and bool(class_kind(kind))
    return not (is_dataclass or has_state(kind) or defines(kind, "__next__"))


def kept_parts(value: Any) -> Iterator[tuple[str, Any, str, Any]]:
    """Yield ``(path, holder, name, attribute's value)`` for each storable attribute of ``value``.

    Nested objects are searched too, a few levels deep, if their class is from the same top-level
    package as ``value``'s class.  For example, ``value.meter.total`` gives
    ``("meter.total", value.meter, "total", 3.5)``.
    """
    package = _package(type(value))
    # The depth is taken from the path, which counts the dots in an attribute's name too.
    walk = Walk([("", value)], Budget(), identify=id_of_value)
    for path, holder in walk:
        is_class = issubclass(type(holder), type)
        for name, part in list((class_members(holder) if is_class else attributes(holder)).items()):
            kind = type(part)
            if name.startswith("__") or part is value or issubclass(kind, type | FunctionType):
                continue
            if not (_is_record(kind) or is_kept_in_parts(part)):
                if can_store(part):
                    yield path + name, holder, name, part
            elif _package(kind) == package and path.count(".") < _BUDGET.depth:
                walk.add([(f"{path}{name}.", part)])


def _is_record(kind: type) -> bool:
    return kind is SimpleNamespace or kind is Namespace or defines(kind, "__dataclass_fields__")


def _package(kind: type) -> str:
    return module_of(kind).partition(".")[0]

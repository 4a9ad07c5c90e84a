"""Prepares a value that nobody has registered for a snapshot, where it must not end training."""

from __future__ import annotations

import sys
from argparse import Namespace
from collections import Counter, OrderedDict, UserDict, defaultdict, deque
from collections.abc import Callable, Collection
from enum import Enum
from math import inf
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from ftrain.checkpoint.formats.codec import encode_tree, is_plain
from ftrain.checkpoint.formats.value_types import (
    DICTS,
    attributes_of,
    class_kind,
    defined_class,
    set_attributes,
)
from ftrain.comms.errors import StateError
from ftrain.runtime.script.budget import Budget
from ftrain.runtime.script.guesses import is_path, is_secret
from ftrain.runtime.script.objects import ATOMS
from ftrain.runtime.state.models.nested import is_plain_class
from ftrain.runtime.state.tensors.sharding import is_dtensor
from ftrain.runtime.state.user.user_state import ValueCheck, has_built_in_factory

# Each item takes a microsecond or two of every step.
_BUDGET = Budget(depth=16, items=20_000)
_NUMBERS_PER_ITEM = 16
_ITEMS_PER_TENSOR = 15
_BATCH = "ftrain.batch"  # the key of a dict that stands for a tokenizer's or processor's output
_OBJECT = "ftrain.attributes"  # and of one that stands for a plain object


class UnstorableError(Exception):
    """A value can't be saved.  The message says why, worded to follow the value's name."""


class TooLargeError(UnstorableError):
    """Copying the value would slow the steps down."""


class Storable:
    """``tree`` stands for ``value`` and shares its tensors.  Raises :class:`UnstorableError`.

    Args:
        check: knows which classes a restarted process has.
        has_factories: a new process has the value's defaultdicts, whose factories are not saved.
        is_own: whether objects of a class may be saved by their attributes.  That is done for
            those to which only a container in ``value`` refers, since a restore makes new ones.
        is_replaced: ``value`` itself may be such an object, as steps replace it anyway.
    """

    def __init__(
        self,
        value: Any,
        check: ValueCheck,
        *,
        has_factories: bool,
        is_own: Callable[[type], bool] | None = None,
        is_replaced: bool = False,
    ) -> None:
        self._unshared = _unshared_objects(value, is_own) if is_own else set()
        if is_replaced and is_own and is_own(type(value)) and not is_record(type(value)):
            self._unshared = {id(value), *_unshared_objects(attributes_of(value), is_own)}
        self.tensor_bytes = 0.0  # infinite with a DTensor, which can't be part of the small state
        self.other_bytes = 0
        self.has_paths = self.has_secrets = False
        self._check, self._has_factories, self._items = check, has_factories, 0
        self.tree = self._convert(value, 0)

    def _convert(self, value: Any, depth: int) -> Any:
        kind = type(value)
        self._count(1)
        if kind in ATOMS:
            self.other_bytes += len(value) if kind in (str, bytes) else 0
            if kind is str:
                self.has_paths |= is_path(value)
                self.has_secrets |= is_secret("", value)
            return value
        if depth > _BUDGET.depth:
            raise UnstorableError("is nested too deeply, or contains itself")
        if isinstance(value, torch.Tensor):
            return self._tensor(value)
        if kind in (*DICTS, OrderedDict, Counter, defaultdict):
            return self._dict(value, depth + 1)
        if kind in (list, tuple, set, frozenset):
            return kind(self._all(value, depth + 1))
        if kind is deque:
            return deque(self._all(value, depth + 1), value.maxlen)
        if isinstance(value, UserDict) and kind.__module__.startswith("transformers."):
            held = vars(value) | ({"_encodings": None} if "_encodings" in vars(value) else {})
            return {_BATCH: (kind.__module__, kind.__qualname__), **self._dict(held, depth + 1)}
        return self._object(value, depth + 1)

    def _object(self, value: Any, depth: int) -> Any:
        kind: Any = type(value)
        is_unshared = id(value) in self._unshared
        unknown = (is_unshared or class_kind(kind)) and "<locals>" in kind.__qualname__
        if unknown or self._check(value):
            raise UnstorableError(f"holds a {kind.__name__}, whose class a restart may not have")
        if is_unshared:
            name = kind.__module__, kind.__qualname__
            return {_OBJECT: name, **self._dict(attributes_of(value), depth)}
        if class_kind(kind) == "namedtuple":
            return tuple.__new__(kind, self._all(value, depth))
        if is_record(kind):
            made = kind() if kind in (SimpleNamespace, Namespace) else object.__new__(kind)
            set_attributes(made, self._dict(attributes_of(value), depth))
            return made
        self.has_paths |= is_path(value)
        is_array = kind is np.ndarray
        self.other_bytes += value.nbytes if is_array else 0
        try:
            if not isinstance(value, Enum):
                encode_tree(np.empty(0, value.dtype) if is_array else value)
        except StateError:
            raise UnstorableError(f"holds a {kind.__name__}") from None
        return value

    def _all(self, values: Collection[Any], depth: int) -> list[Any]:
        fits = len(values) <= _BUDGET.items * _NUMBERS_PER_ITEM
        if fits and set(map(type, values)) <= {int, float}:
            self._count(len(values) // _NUMBERS_PER_ITEM)
            return list(values)
        return [self._convert(one, depth) for one in values]

    def _dict(self, value: dict[Any, Any], depth: int) -> Any:
        pairs = zip(self._all(value, depth), self._all(value.values(), depth), strict=True)
        if str in map(type, value.values()):
            self.has_secrets |= any(is_secret(key, one) for key, one in value.items())
        if not isinstance(value, defaultdict):
            return type(value)(dict(pairs))
        if has_built_in_factory(value):
            return defaultdict(value.default_factory, pairs)
        if not self._has_factories:
            raise UnstorableError("holds a defaultdict whose factory a restart would not have")
        return dict(pairs)

    def _tensor(self, tensor: torch.Tensor) -> torch.Tensor:
        self._count(_ITEMS_PER_TENSOR)
        if tensor.requires_grad and tensor.is_leaf:
            raise UnstorableError("holds a tensor that requires a gradient")
        if is_dtensor(tensor):
            self.tensor_bytes = inf
        elif type(tensor) not in (torch.Tensor, torch.nn.Parameter) or not is_plain(tensor):
            raise UnstorableError("holds a tensor that is not plain and dense")
        elif tensor.nbytes and not tensor.untyped_storage().nbytes():
            raise UnstorableError("holds a tensor whose storage was freed")
        else:
            self.tensor_bytes += tensor.nbytes
        return tensor.detach()

    def _count(self, items: int) -> None:
        self._items += items
        if self._items > _BUDGET.items:
            raise TooLargeError("has too many items to copy in every step")


def _unshared_objects(value: Any, is_own: Callable[[type], bool]) -> set[int]:
    """The ids of the plain objects in nested dicts and lists, to which nothing else refers."""
    found: set[int] = set()
    (unshared,) = _references([object()])
    pending = [value]
    for holder in pending:
        if type(holder) not in (dict, OrderedDict, defaultdict, list, deque):
            continue
        parts = holder.values() if isinstance(holder, dict) else holder
        if len(pending) + len(parts) > _BUDGET.items or set(map(type, parts)) <= ATOMS:
            continue
        for count, part in zip(_references(parts), parts, strict=True):
            kind = type(part)
            if count == unshared and kind not in ATOMS and is_own(kind) and not is_record(kind):
                found.add(id(part))
                pending.append(getattr(part, "__dict__", None))
            else:
                pending.append(part)
    return found


def _references(values: Collection[Any]) -> list[int]:
    """The reference counts, plus a number that depends on the version of Python."""
    return list(map(sys.getrefcount, values))


def is_record(kind: type) -> bool:
    """Whether it is a dataclass or a namespace."""
    return kind in (SimpleNamespace, Namespace) or class_kind(kind) == "dataclass"


def rebuilt(saved: Any, live: Any = None) -> Any:
    """The value that a :class:`Storable` tree stands for, with the factories of ``live``.

    Raises :class:`UnstorableError` if this process lacks the class of an object.
    """
    if type(saved) in (list, tuple):
        return type(saved)(map(rebuilt, saved))
    if type(saved) is deque:
        return deque(map(rebuilt, saved), saved.maxlen)
    if not isinstance(saved, DICTS):
        return saved
    there = live if isinstance(live, DICTS) else {}
    factory = getattr(live, "default_factory", None) if isinstance(live, defaultdict) else None
    content = {
        key: rebuilt(value, there[key] if key in there else factory and factory())
        for key, value in saved.items()
    }
    if _OBJECT in content:
        return _plain_object(content, live)
    if _BATCH in content:
        kind = defined_class(*content.pop(_BATCH))
        if kind is not None and issubclass(kind, UserDict):
            made = object.__new__(kind)
            set_attributes(made, content)
            return made
        return content["data"]
    if isinstance(saved, defaultdict) or factory is not None:
        return defaultdict(getattr(saved, "default_factory", factory), content)
    return type(saved)(content)


def _plain_object(content: dict[str, Any], live: Any) -> Any:
    module, name = content.pop(_OBJECT)
    kind = defined_class(module, name)
    if kind is None or not is_plain_class(kind):
        raise UnstorableError(f"holds a {name}, which is not defined")
    made: Any = object.__new__(kind)
    own = attributes_of(live) if type(live) is kind else {}
    # After a resize the saved object may be that of a rank with another GPU.
    devices = {key: one for key, one in own.items() if isinstance(one, torch.device)}
    set_attributes(made, content | devices)
    return made


def holds_arrays(value: Any) -> bool:
    """Whether a :class:`Storable` tree has a tensor or an array of more than one element."""
    if isinstance(value, torch.Tensor | np.ndarray):
        return bool(np.prod(value.shape) > 1)
    if is_record(type(value)):
        value = attributes_of(value)
    if isinstance(value, (*DICTS, list, tuple, deque)):
        return any(map(holds_arrays, value.values() if isinstance(value, DICTS) else value))
    return False

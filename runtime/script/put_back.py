"""Restores saved contents in place, into the objects that the script already refers to.

Take ``losses = session.state.setdefault("losses", [])``.  After a restart that line runs again and
gets the restored list.  After a rollback in the same process it does not, so ``losses`` is still
the old list.  The restore must therefore overwrite that list, and not replace it.

A *record* here is a ``SimpleNamespace``, an ``argparse.Namespace``, or a dataclass that ftrain can
save.
"""

from __future__ import annotations

import random
from argparse import Namespace
from collections import deque
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from ftrain.checkpoint.formats.value_types import (
    DICTS,
    FrozenDict,
    attributes_of,
    class_kind,
    set_attributes,
)

_GENERATORS = (random.Random, torch.Generator, np.random.RandomState, np.random.Generator)


def put_back(live: Any, contents: Any) -> None:
    """Overwrite the object ``live`` in place with ``contents``.

    ``live`` is a container, record, tensor, array or random number generator.  For a record,
    ``contents`` has its attributes by name.  For a generator, ``contents`` is its state.
    """
    if isinstance(live, dict | set):
        live.clear()
        live.update(contents)
    elif isinstance(live, list | bytearray):
        live[:] = contents
    elif isinstance(live, deque):
        live.clear()
        live.extend(contents)
    elif isinstance(live, torch.Tensor):
        if _is_writable_with(live, contents):
            live.detach().copy_(contents)
        else:
            live.data = contents
    elif isinstance(live, np.ndarray):
        np.copyto(live, contents)
    elif _is_record(type(live)):
        set_attributes(live, contents)
    elif isinstance(live, random.Random):
        live.setstate(contents)
    elif isinstance(live, np.random.Generator):
        live.bit_generator.state = contents
    else:
        live.set_state(contents)


def remember(value: Any, undo: ExitStack) -> None:
    """Back up ``value`` and all objects nested in it, so that changes to them can be undone.

    It adds callbacks to ``undo``.  Closing ``undo`` writes the backups into the same objects.
    """
    if isinstance(value, torch.Tensor):
        undo.callback(_put_back_if_changed, value, value.detach().clone())
    elif _is_mutable(value):
        undo.callback(put_back, value, _copy_of_contents(value))
    for child in value if isinstance(value, set) else _children(value).values():
        remember(child, undo)


class HeldValue:
    """Remembers ``value`` and the objects now nested in it, which a restore overwrites in place.

    The script may hold references to these.  With ``deep=False``, only ``value`` is remembered.

    An object that the script puts into ``value`` later is replaced and not overwritten, because it
    may share memory with a batch or a parameter.
    """

    def __init__(self, value: Any, *, deep: bool = True) -> None:
        self._value = value
        held = _children(value) if deep else {}
        self._children = {key: HeldValue(child) for key, child in held.items()}

    def refill(self, live: Any, saved: Any) -> Any:
        """Restore the value ``saved``, into the script's object ``live`` if possible.

        It returns the object that the script should use from now on:

        - ``live``, overwritten in place, with its items restored in the same way;
        - for a tuple or a frozendict, a new one of the restored items;
        - ``saved``, if ``live`` is not the object that this ``HeldValue`` was created with, is
          immutable, has another type, or is a NumPy array of another shape.
        """
        if live is not self._value or type(live) is not type(saved):
            return saved
        children = self.merged(_children(live), _children(saved))
        if isinstance(live, tuple):
            return getattr(live, "_make", type(live))(list(children.values()))
        if type(live) is FrozenDict:
            return FrozenDict(children)
        if not _is_mutable(live) or (isinstance(live, np.ndarray) and live.shape != saved.shape):
            return saved
        if isinstance(live, list | deque):
            put_back(live, children.values())
        elif isinstance(live, dict) or _is_record(type(live)):
            put_back(live, children)
        else:
            put_back(live, _generator_state(saved) if isinstance(live, _GENERATORS) else saved)
        return live

    def merged(self, live: dict[Any, Any], saved: dict[Any, Any]) -> dict[Any, Any]:
        """Restore a container's items, in place where possible, and return them by key.

        ``live`` has the current items, and ``saved`` the saved ones.  For each key of ``saved``,
        the result has the saved item, or the live item overwritten with it.  Only items that were
        in the container when this ``HeldValue`` was created are overwritten.
        """
        return {
            key: self._children[key].refill(live[key], value)
            if key in live and key in self._children
            else value
            for key, value in saved.items()
        }


def _is_record(kind: type) -> bool:
    """Whether the class is a namespace, or a dataclass that a snapshot can hold."""
    return issubclass(kind, SimpleNamespace | Namespace) or class_kind(kind) == "dataclass"


def _is_mutable(value: Any) -> bool:
    """Whether :func:`put_back` can overwrite the value in place.

    It can for a mutable container, record, tensor, writable array or random number generator.
    """
    if isinstance(value, np.ndarray):
        return value.flags.writeable
    kinds = (dict, set, list, deque, bytearray, torch.Tensor, *_GENERATORS)
    return isinstance(value, kinds) or _is_record(type(value))


def _children(value: Any) -> dict[Any, Any]:
    """Return a dict of the values in ``value``, by key, index or attribute name.

    It is empty unless ``value`` is a dict, list, tuple, deque or record.
    """
    if isinstance(value, DICTS):
        return dict(value)
    if isinstance(value, list | tuple | deque):
        return dict(enumerate(value))
    return attributes_of(value) if _is_record(type(value)) else {}


def _copy_of_contents(value: Any) -> Any:
    if isinstance(value, list | deque | set | bytearray | np.ndarray):
        return value.copy()
    if isinstance(value, dict) or _is_record(type(value)):
        return _children(value)
    return _generator_state(value)


def _generator_state(generator: Any) -> Any:
    if isinstance(generator, random.Random):
        return generator.getstate()
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    if isinstance(generator, np.random.RandomState):
        return generator.get_state(legacy=False)
    return generator.get_state()


def _is_writable_with(live: torch.Tensor, saved: torch.Tensor) -> bool:
    return live.shape == saved.shape and live.layout is torch.strided


def _put_back_if_changed(live: torch.Tensor, saved: torch.Tensor) -> None:
    # Autograd and the change detectors count every write, even one that changes nothing.
    if not (_is_writable_with(live, saved) and torch.equal(live, saved)):
        put_back(live, saved)

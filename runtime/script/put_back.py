"""Puts saved contents back into the objects that the script already refers to.

After ``losses = session.state.setdefault("losses", [])`` a new process gets the restored list.  A
process that rolls back in place still has the old one, which therefore has to stay in the state.

A *record* here is a namespace, or a dataclass that a snapshot can hold.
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

from ftrain.checkpoint.formats.value_types import attributes_of, class_kind, set_attributes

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
    """Copy the contents of ``value`` and of all objects nested in it, so that they can be restored.

    Closing ``undo`` writes the copies back into the same objects.
    """
    if isinstance(value, torch.Tensor):
        undo.callback(_put_back_if_changed, value, value.detach().clone())
    elif _is_mutable(value):
        undo.callback(put_back, value, _copy_of_contents(value))
    for child in value if isinstance(value, set) else _children(value).values():
        remember(child, undo)


class HeldValue:
    """Remembers which objects make up a value, so that a restore can overwrite them in place.

    These objects are called *held*: the script may have references to them, for example from before
    the training loop.  With ``deep=False``, only ``value`` itself is held, and nothing inside it.

    Objects that are stored in the value later are replaced and never overwritten, because they may
    share memory with a batch or a parameter.
    """

    def __init__(self, value: Any, *, deep: bool = True) -> None:
        self._value = value
        held = _children(value) if deep else {}
        self._children = {key: HeldValue(child) for key, child in held.items()}

    def refill(self, live: Any, saved: Any) -> Any:
        """Write the contents of ``saved`` into ``live`` if possible, and return the object to use.

        The result is ``live`` if that is the held object, is mutable, and has the type of ``saved``
        (for a NumPy array, also its shape).  A held tuple is rebuilt from its refilled items.  In
        all other cases the result is ``saved``.
        """
        if live is not self._value or type(live) is not type(saved):
            return saved
        children = self.merged(_children(live), _children(saved))
        if isinstance(live, tuple):
            return getattr(live, "_make", type(live))(list(children.values()))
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
        """Return a dict like ``saved`` that reuses the held objects among the values of ``live``.

        Both dicts have the children of this value by key.  Each reused object is overwritten in
        place with the contents of its saved counterpart, by :meth:`refill`.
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
    """Whether :func:`put_back` can write to the value."""
    if isinstance(value, np.ndarray):
        return value.flags.writeable
    kinds = (dict, set, list, deque, bytearray, torch.Tensor, *_GENERATORS)
    return isinstance(value, kinds) or _is_record(type(value))


def _children(value: Any) -> dict[Any, Any]:
    """Return a dict of the values in ``value``, by key, index or attribute name.

    It is empty unless ``value`` is a dict, list, tuple, deque or record.
    """
    if isinstance(value, dict):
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

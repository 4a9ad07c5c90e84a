"""``session.state``: which values may go into it, and how changes to them are undone."""

from __future__ import annotations

import random
import sys
from argparse import Namespace
from collections import defaultdict, deque
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from ftrain.checkpoint.formats.value_types import (
    FACTORIES,
    attributes_of,
    class_kind,
    set_attributes,
)


class ValueCheck:
    """Finds values that can be encoded but would not come back as they are.

    Create it where the state is restored: it notes which classes exist at that point.
    """

    def __init__(self) -> None:
        self._modules = set(sys.modules)
        self._globals = set(vars(sys.modules["__main__"]))

    def __call__(self, value: Any) -> str:
        """Why ``value`` is refused; "" if it is not."""
        kind = type(value)
        if isinstance(value, torch.Tensor):
            if value.requires_grad and value.is_leaf:
                return (
                    "requires a gradient, and would come back without: store tensor.detach(), or "
                    "make it a parameter of a registered module"
                )
        elif kind is defaultdict and value.default_factory not in FACTORIES.values():
            return f"is a defaultdict whose factory can't be saved: use {', '.join(FACTORIES)}"
        elif class_kind(kind) and self._is_late(kind):
            return (
                f"is a {kind.__qualname__}, which a restart could not restore: define or import "
                "that class before creating the Session"
            )
        return ""

    def _is_late(self, kind: type) -> bool:
        if kind.__module__ != "__main__":
            return kind.__module__ in sys.modules and kind.__module__ not in self._modules
        name = kind.__qualname__.partition(".")[0]
        return name not in self._globals and name in vars(sys.modules["__main__"])


def remember(value: Any, undo: ExitStack) -> None:
    """Have ``undo`` reset ``value`` and all that it holds in place: the script refers to them."""
    children: Any = ()
    if isinstance(value, dict):
        undo.callback(_refill, value, dict(value))
        children = value.values()
    elif isinstance(value, list | deque | set | bytearray):
        undo.callback(_refill, value, value.copy())
        children = () if isinstance(value, bytearray) else value
    elif isinstance(value, tuple):
        children = value
    elif isinstance(value, torch.Tensor):
        undo.callback(_overwrite, value, value.detach().clone())
    elif isinstance(value, np.ndarray) and value.flags.writeable:
        undo.callback(np.copyto, value, value.copy())
    elif isinstance(value, SimpleNamespace | Namespace) or class_kind(type(value)) == "dataclass":
        undo.callback(set_attributes, value, attributes_of(value))
        children = attributes_of(value).values()
    else:
        _remember_generator(value, undo)
    for child in children:
        remember(child, undo)


def _remember_generator(value: Any, undo: ExitStack) -> None:
    if isinstance(value, random.Random):
        undo.callback(value.setstate, value.getstate())
    elif isinstance(value, torch.Generator):
        undo.callback(value.set_state, value.get_state())
    elif isinstance(value, np.random.RandomState):
        undo.callback(value.set_state, value.get_state(legacy=False))
    elif isinstance(value, np.random.Generator):
        undo.callback(setattr, value.bit_generator, "state", value.bit_generator.state)


def _refill(live: Any, saved: Any) -> None:
    live.clear()
    (live.update if isinstance(live, dict | set) else live.extend)(saved)


def _overwrite(live: torch.Tensor, saved: torch.Tensor) -> None:
    if live.shape != saved.shape or live.layout is not torch.strided:
        live.data = saved
    elif not torch.equal(live, saved):
        live.detach().copy_(saved)

"""Restores ``session.state`` into the objects that the script already refers to.

After ``losses = session.state.setdefault("losses", [])`` a new process gets the restored list.  A
process that rolls back in place still has the old one, which therefore has to stay in the state.
"""

from __future__ import annotations

from argparse import Namespace
from collections import deque
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from ftrain.checkpoint.formats.value_types import attributes_of, class_kind, set_attributes
from ftrain.runtime.state.random_state import GENERATORS, generator_state, set_generator_state


class HeldValue:
    """A value and all that it holds, by identity, as the training loop begins.

    Values that were stored later are replaced and never overwritten: they may share memory with
    a batch or a parameter.
    """

    def __init__(self, value: Any, *, deep: bool = True) -> None:
        self._value = value
        held = _children(value) if deep else {}
        self._children = {key: HeldValue(child) for key, child in held.items()}

    def refill(self, live: Any, saved: Any) -> Any:
        """What replaces ``live``: itself with the content of ``saved`` if it is the held value."""
        if live is not self._value or type(live) is not type(saved):
            return saved
        content = self.merged(_children(live), _children(saved))
        if isinstance(live, dict | set):
            live.clear()
            live.update(content if isinstance(live, dict) else saved)
        elif isinstance(live, list | deque | bytearray):
            live.clear()
            live.extend(saved if isinstance(live, bytearray) else content.values())
        elif isinstance(live, tuple):
            return getattr(live, "_make", type(live))(list(content.values()))
        elif _has_attributes(live):
            set_attributes(live, content)
        elif not _copy_leaf(live, saved):
            return saved
        return live

    def merged(self, live: dict[Any, Any], saved: dict[Any, Any]) -> dict[Any, Any]:
        """Return ``saved``, with each held child of ``live`` refilled in place of its copy."""
        return {
            key: self._children[key].refill(live[key], value)
            if key in live and key in self._children
            else value
            for key, value in saved.items()
        }


def _has_attributes(value: Any) -> bool:
    return isinstance(value, SimpleNamespace | Namespace) or class_kind(type(value)) == "dataclass"


def _children(value: Any) -> dict[Any, Any]:
    if isinstance(value, dict):
        return dict(value)
    if isinstance(value, list | tuple | deque):
        return dict(enumerate(value))
    return dict(attributes_of(value)) if _has_attributes(value) else {}


def _copy_leaf(live: Any, saved: Any) -> bool:
    """Give a tensor, an array or a generator the content of another; False for other values."""
    if isinstance(live, torch.Tensor):
        if live.shape != saved.shape or live.layout is not torch.strided:
            live.data = saved
        else:
            live.detach().copy_(saved)
    elif isinstance(live, np.ndarray) and live.flags.writeable and live.shape == saved.shape:
        np.copyto(live, saved)
    elif isinstance(live, GENERATORS):
        set_generator_state(live, generator_state(saved))
    else:
        return False
    return True

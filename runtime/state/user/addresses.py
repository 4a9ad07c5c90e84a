"""Says where one of the script's values is, in a way that holds in every process."""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping
from enum import Enum, auto
from typing import Any

import msgspec
import torch

from ftrain.checkpoint.formats.value_types import set_attributes
from ftrain.runtime.script.frames import live_variables
from ftrain.runtime.script.look import Key
from ftrain.runtime.script.objects import PARTS_MAX, attributes, keyed_items

Step = str | tuple[str | int]
"""An attribute's name, or a container's key in a tuple."""


class Unset(Enum):
    """The value of a variable or attribute that does not exist at present."""

    UNSET = auto()


UNSET = Unset.UNSET


class Address(msgspec.Struct, frozen=True, array_like=True):
    """A variable or an attribute.  It is looked up at each use, since steps may replace objects.

    Args:
        root: a scope (``frames.py``), or the label of a registered object or layer.
        steps: the way from there.  After a scope, the first step is a variable.
    """

    root: str
    steps: tuple[Step, ...]

    @property
    def name(self) -> str:
        """The name of the variable or attribute."""
        return str(self.steps[-1])

    def beside(self, name: str) -> Address:
        """Another attribute of the same object, or another variable of the same scope."""
        return Address(self.root, (*self.steps[:-1], name))


class Slot:
    """The variable or attribute at ``address``, as it is now.  Don't store it: it holds a frame.

    Args:
        objects: the registered objects and layers, by their labels.
    """

    def __init__(self, address: Address, objects: Mapping[str, Any]) -> None:
        self._name = address.name
        self._variables: MutableMapping[str, Any] | None = None
        self.keys_on_the_way: list[Key] = []  # of what leads to it, and then its own
        steps = address.steps[:-1]
        holder = objects.get(address.root, UNSET)
        if holder is UNSET and (variables := live_variables(address.root)) is not None:
            if steps:
                self.keys_on_the_way.append((address.root, str(steps[0])))
                holder, steps = variables.get(str(steps[0]), UNSET), steps[1:]
            else:
                self._variables = variables
        for step in steps:
            self.keys_on_the_way.append((id(holder), str(step)))
            holder = _part(holder, step)
        self._holder = holder
        self.key: Key = (address.root if self._variables is not None else id(holder), self._name)
        self.keys_on_the_way.append(self.key)

    @property
    def exists(self) -> bool:
        """Whether the scope or the object is there, so that :meth:`set` can be called."""
        return self._variables is not None or not (self._holder is UNSET or self._holder is None)

    def get(self) -> Any:
        """The value, or ``UNSET``.  No code of the script runs."""
        if self._variables is not None:
            return self._variables.get(self._name, UNSET)
        return _part(self._holder, self._name)

    def set(self, value: Any) -> None:
        """Assign ``value``."""
        if self._variables is not None:
            self._variables[self._name] = value
        elif self._name in _buffers(self._holder):
            _buffers(self._holder)[self._name] = value
        else:
            set_attributes(self._holder, {self._name: value})


def _buffers(holder: Any) -> dict[str, Any]:
    return vars(holder)["_buffers"] if issubclass(type(holder), torch.nn.Module) else {}


def _part(holder: Any, step: Step) -> Any:
    if holder is UNSET:
        return UNSET
    if isinstance(step, tuple):
        return dict(keyed_items(holder, PARTS_MAX)[1]).get(step[0], UNSET)
    return attributes(holder).get(step, _buffers(holder).get(step, UNSET))

"""Observes whether the first update after a restart reads some attributes, in any code."""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from ftrain.runtime.base.patching.catalog import RESTART_CHECK
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.script.objects import defines

Attribute = tuple[type, str]
"""A class, and the name of an attribute or a buffer of its objects."""

_ABSENT: Any = object()


class ReadWatch:
    """Puts a descriptor into the class of each attribute, until :meth:`close`."""

    def __init__(self, attributes: Iterable[Attribute] = ()) -> None:
        self._patches = Patches(RESTART_CHECK)
        self._watched: dict[Attribute, _Watched] = {}
        for kind, name in dict.fromkeys(attributes):
            watched = _Watched(name, inspect.getattr_static(kind, name, _ABSENT))
            with suppress(AttributeError, TypeError):  # the class refuses, so it counts as read
                self._patches.replace(kind, name, watched)
                self._watched[kind, name] = watched

    def was_read(self, attribute: Attribute) -> bool:
        """Whether it was read of any object of the class, or could not be watched."""
        return attribute not in self._watched or self._watched[attribute].was_read

    def close(self) -> None:
        """Give the classes their own members back."""
        self._patches.close()


class _Watched:
    """Acts like the attribute.  ``member`` is what the class had under its name, such as a slot.

    The methods are simple enough for ``torch.compile`` to trace.
    """

    def __init__(self, name: str, member: Any) -> None:
        self.was_read = False
        self._name = name
        self._member = member
        self._stores = defines(type(member), "__set__")
        self._binds = defines(type(member), "__get__")

    def __get__(self, owner: Any, kind: type | None = None) -> Any:
        if owner is not None:
            self.was_read = True
        if owner is not None and not self._stores:
            if self._name in owner.__dict__:
                return owner.__dict__[self._name]
            if self._name in owner.__dict__.get("_buffers", ()):
                return owner._buffers[self._name]
        if self._member is _ABSENT:
            raise AttributeError(self._name)
        return self._member.__get__(owner, kind) if self._binds else self._member

    def __set__(self, owner: Any, value: Any) -> None:
        if self._stores:
            self._member.__set__(owner, value)
        else:
            owner.__dict__[self._name] = value

    def __delete__(self, owner: Any) -> None:
        if self._stores:
            self._member.__delete__(owner)
        elif owner.__dict__.pop(self._name, _ABSENT) is _ABSENT:
            raise AttributeError(self._name)

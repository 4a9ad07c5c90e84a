"""Checks that a snapshot can restore the values in ``session.state`` and ``ftrain.keep``."""

from __future__ import annotations

import sys
from collections import defaultdict
from typing import Any

import torch

from ftrain.checkpoint.formats.value_types import (
    FACTORIES,
    class_kind,
)


def has_built_in_factory(value: defaultdict[Any, Any]) -> bool:
    """Whether ``value.default_factory`` is None or a standard type that a snapshot can store.

    Examples are ``int``, ``list`` and ``Counter``.  A lambda can't be stored.
    """
    # Comparing with == would call the __eq__ of a factory that is the script's object.
    return id(value.default_factory) in map(id, FACTORIES.values())


class ValueCheck:
    """Finds values that a snapshot can encode, but that a restart could not restore faithfully.

    One such value is an instance of a class that the script defines only after the point where
    state is restored.  Create the check at that point: it notes which modules and globals exist.
    """

    def __init__(self) -> None:
        self._modules = set(sys.modules)
        self._globals = set(vars(sys.modules["__main__"]))

    def __call__(self, value: Any) -> str:
        """Return why a restart could not restore ``value``, or "" if no problem is found.

        The text continues a sentence that begins with the value's name: "requires a gradient, ...".
        The items of a container are not checked.
        """
        kind = type(value)
        if isinstance(value, torch.Tensor):
            if value.requires_grad and value.is_leaf:
                return (
                    "requires a gradient, and would come back without: store tensor.detach(), or "
                    "make it a parameter of a registered module"
                )
        elif kind is defaultdict and not has_built_in_factory(value):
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

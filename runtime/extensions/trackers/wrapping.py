"""Replaces a library's function or method for the rest of the process."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ftrain.runtime.base.patching.catalog import TRACKERS
from ftrain.runtime.base.patching.patches import Patches

PATCHES = Patches(TRACKERS)


def around(owner: Any, name: str) -> Callable[[Callable[..., Any]], None]:
    """Decorator: ``owner.name(...)`` calls the function, with the original as first argument.

    A version of the library that has no such name is left as it is.
    """

    def replace(function: Callable[..., Any]) -> None:
        if hasattr(owner, name):
            PATCHES.wrap(owner, name, function)

    return replace

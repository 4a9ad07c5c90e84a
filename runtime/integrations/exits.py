"""Recognizes a hook that ends the program with ``sys.exit(0)`` while a trainer trains."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from ftrain.runtime.script.functions import mentioned_names

_EXITS = frozenset({"exit", "quit", "SystemExit"})


def may_exit(owners: Collection[object], hooks: Iterable[str]) -> bool:
    """Whether one of these methods names an exit in its own code."""
    methods: Iterable[Any] = (getattr(owner, hook, None) for hook in hooks for owner in owners)
    functions = (method for method in methods if hasattr(method, "__code__"))
    return any(_EXITS.intersection(mentioned_names(function)) for function in functions)


@contextmanager
def on_clean_exit(call: Callable[[], None]) -> Iterator[None]:
    """Run ``call`` if the block exits with code 0, and let the exit go on."""
    try:
        yield
    except SystemExit as error:
        if error.code in (0, None):
            call()
        raise

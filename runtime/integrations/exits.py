"""Recognizes a hook that ends the program with ``sys.exit(0)`` while a trainer trains."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager

_EXITS = frozenset({"exit", "quit", "SystemExit"})


def may_exit(owners: Collection[object], hooks: Iterable[str]) -> bool:
    """Whether one of these methods names an exit in its own code."""
    methods = (getattr(owner, hook, None) for hook in hooks for owner in owners)
    codes = (getattr(method, "__code__", None) for method in methods)
    return any(_EXITS.intersection(code.co_names) for code in codes if code is not None)


@contextmanager
def on_clean_exit(call: Callable[[], None]) -> Iterator[None]:
    """Run ``call`` if the block exits with code 0, and let the exit go on."""
    try:
        yield
    except SystemExit as error:
        if error.code in (0, None):
            call()
        raise

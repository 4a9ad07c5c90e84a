"""Finds a variable that the script sets before its loop, changes in it, and does not save.

A restarted script sets such a variable again, perhaps from ``session.step``.  A process that rolls
back in place keeps its later value.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterable, Iterator
from types import FrameType
from typing import Any

from ftrain.runtime.state.kept import KEPT
from ftrain.runtime.state.summaries import Summaries, is_scripts
from ftrain.runtime.state.temporaries import temporaries

_Key = tuple[object, str]  # the scope, and the name


class LoopVariables:
    """The variables of the script's functions that are on the stack, and of their modules."""

    def __init__(self) -> None:
        self._names: set[_Key] | None = None
        self._values: dict[_Key, object] = {}

    def remember(self, saved: Iterable[object]) -> None:
        """A loop begins; ``saved``: the objects that a restore writes to.

        A name that first appears in a loop is set there before it is read, or a restart would fail.
        """
        found, summaries = dict(_variables()), Summaries(set(map(id, saved)))
        self._names = set(found) if self._names is None else self._names
        self._values = {key: summaries.of(found[key]) for key in found if key in self._names}

    def changed(self, saved: Iterable[object]) -> list[str]:
        """The names of the variables that may have changed since then, and may be read again."""
        summaries = Summaries(set(map(id, saved)))
        found = [
            key
            for key, value in dict(_variables()).items()
            if key in self._values and key not in KEPT.names  # a restore sets those
            if self._values[key] != summaries.of(value)
        ]
        if not found or (frame := next(script_frames(inspect.currentframe()), None)) is None:
            return [name for _, name in found]
        scope, harmless = list(_scopes(frame))[-1], temporaries(frame)
        return [name for where, name in found if where != scope or name not in harmless]


def _variables() -> Iterator[tuple[_Key, object]]:
    for frame in script_frames(inspect.currentframe()):
        for scope, variables in _scopes(frame).items():
            named = list(variables.items())
            yield from (((scope, name), value) for name, value in named if name[:1] != "_")


def _scopes(frame: FrameType) -> dict[str, dict[str, Any]]:
    """The innermost one is the last."""
    module = str(frame.f_globals.get("__name__"))
    scopes = {module: frame.f_globals}
    if frame.f_code.co_flags & inspect.CO_OPTIMIZED or frame.f_locals is not frame.f_globals:
        scopes[f"{module}:{frame.f_code.co_qualname}"] = local_variables(frame)
    return scopes


def script_frames(frame: FrameType | None) -> Iterator[FrameType]:
    """The function with the loop, and those that called it unless they are a library's."""
    has_loop = True
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        wraps_loop = frame.f_code.co_flags & inspect.CO_GENERATOR  # such as a progress bar
        passed = wraps_loop or module == "contextlib" or module.startswith("ftrain.")
        if not passed and (has_loop or is_scripts(module)):
            has_loop = False
            yield frame
        frame = frame.f_back


def local_variables(frame: FrameType) -> dict[str, Any]:
    """A copy of them.  Before Python 3.13 the frame would keep one too, and its tensors alive."""
    shown, code = frame.f_locals, frame.f_code
    found = dict(shown)
    unshared = sys.getrefcount(shown) <= 3  # the frame's, ours, the argument: no locals() is held
    if type(shown) is dict and code.co_flags & inspect.CO_OPTIMIZED and unshared:
        for name in (*code.co_varnames, *code.co_cellvars, *code.co_freevars):
            shown.pop(name, None)
    return found

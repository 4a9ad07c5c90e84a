"""Finds a variable that the script sets before its loop, changes in it, and does not save.

A restarted script sets such a variable again, perhaps from ``session.step``.  A process that rolls
back in place keeps its later value.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Container, Iterable, Iterator, Sequence
from types import FrameType
from typing import Any

from ftrain.runtime.script.objects import is_scripts, packages_of
from ftrain.runtime.script.temporaries import temporaries
from ftrain.runtime.state.user.kept import KEPT
from ftrain.runtime.state.values.walker import Budget, Change, Reading, Walker

_Key = tuple[object, str]  # the scope, and the name
Attribute = tuple[object, str]
_BUDGET = Budget(items=1 << 15, nbytes=1 << 26, elements=256)  # of each variable
_SET_BY_SAVING = (
    "dtype",
    "architectures",
    "auto_map",
)  # save_pretrained() writes them to the config


class LoopVariables:
    """The variables of the script's functions that are on the stack, and of their modules."""

    def __init__(self) -> None:
        self._names: set[_Key] | None = None
        self._values: dict[_Key, Reading] = {}
        self._attributes: Sequence[Attribute] = ()

    def remember(self, saved: Iterable[object], attributes: Sequence[Attribute] = ()) -> None:
        """A loop begins; ``saved``: the objects that a restore writes to, but for ``attributes``.

        A name that first appears in a loop is set there before it is read, or a restart would fail.
        """
        self._attributes = attributes
        self._values = _read(saved, self._names, attributes)
        self._names = set(self._values) if self._names is None else self._names

    def compare(self, saved: Iterable[object]) -> dict[str, Change]:
        """The variables that may be read again and are not known to be as they were, by name."""
        now = _read(saved, self._values.keys(), self._attributes)
        changes = {key: self._values[key].compare(reading) for key, reading in now.items()}
        found = [key for key, change in changes.items() if change is not Change.SAME]
        if found and (frame := next(script_frames(inspect.currentframe()), None)) is not None:
            scope, harmless = list(_scopes(frame))[-1], temporaries(frame)
            found = [
                (where, name) for where, name in found if where != scope or name not in harmless
            ]
        return {key[1]: changes[key] for key in found}

    def changed(self, saved: Iterable[object]) -> list[str]:
        """The names of the variables that :meth:`compare` returns."""
        return list(self.compare(saved))


def _read(
    saved: Iterable[object], names: Container[_Key] | None, attributes: Iterable[Attribute]
) -> dict[_Key, Reading]:
    """Read the script's variables, except the kept ones, which a restore sets."""
    found, skipped = dict[_Key, object](), {*map(id, saved), *KEPT.held()}
    for frame in script_frames(inspect.currentframe()):
        skipped.add(id(frame.f_globals))
        for scope, variables in _scopes(frame).items():
            for name, value in list(variables.items()):
                if name[:1] != "_" and (names is None or (scope, name) in names):
                    found[scope, name] = value
    found = {key: value for key, value in found.items() if key not in KEPT.names}
    for owner, name in attributes:
        found[id(owner), f"{type(owner).__name__}.{name}"] = vars(owner).get(name)
    configs = [id(one) for one in found.values() if "transformers" in packages_of(type(one))]
    ignored = KEPT.names | {(config, name) for config in configs for name in _SET_BY_SAVING}
    walker = Walker(skipped, _BUDGET, follows_code=True, kept=ignored)
    return dict(zip(found, walker.of_each(found.values()), strict=True))


def _scopes(frame: FrameType) -> dict[str, dict[str, Any]]:
    """The frame's variables by scope, innermost scope last."""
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
    """Copy a frame's locals, and clear its own copy, which pins tensors before Python 3.13."""
    shown, code = frame.f_locals, frame.f_code
    found = dict(shown)
    unshared = sys.getrefcount(shown) <= 3  # the frame's, ours, the argument: no locals() is held
    if type(shown) is dict and code.co_flags & inspect.CO_OPTIMIZED and unshared:
        for name in (*code.co_varnames, *code.co_cellvars, *code.co_freevars):
            shown.pop(name, None)
    return found

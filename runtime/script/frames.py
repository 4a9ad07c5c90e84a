"""Finds the script's frames on the calling thread's stack, and reads their variables.

A *scope* is a name for a set of variables that is the same in every process: the module's name for
globals, and ``module:function`` for locals.  Don't store a frame, because it keeps the script's
tensors alive.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator, MutableMapping
from types import FrameType
from typing import Any

from ftrain.runtime.script.modules import is_scripts


def callers() -> Iterator[FrameType]:
    """Yield the frames of the current thread's stack, from the caller's own frame outwards."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        yield frame
        frame = frame.f_back


def script_frames() -> Iterator[FrameType]:
    """Yield the frame that has the training loop, and then the script's own frames further out.

    The loop is assumed to be in the innermost frame outside ftrain and ``contextlib``, even if that
    frame is a library's.  Generators are skipped, because they only wrap the steps, as a progress
    bar does.
    """
    is_first = True
    for frame in callers():
        module = module_name(frame)
        if is_generator(frame) or module == "contextlib" or module.startswith("ftrain."):
            continue
        if is_first or is_scripts(module):
            is_first = False
            yield frame


def loop_frame() -> FrameType | None:
    """Return the frame that is iterating over the calling generator.

    Called inside ``Session.steps()``, this gives the frame with ``for ... in session.steps()``.
    Generators in between, such as a progress bar, are skipped.  The result is None if no generator
    is running, or if only generators are further out.
    """
    has_met_generator = False
    for frame in callers():
        if is_generator(frame):
            has_met_generator = True
        elif has_met_generator:
            return frame
    return None


def is_generator(frame: FrameType) -> bool:
    """Whether the frame belongs to a generator."""
    return bool(frame.f_code.co_flags & inspect.CO_GENERATOR)


def is_function(frame: FrameType) -> bool:
    """Whether the frame belongs to a function, and not to the body of a module or a class."""
    return bool(frame.f_code.co_flags & inspect.CO_OPTIMIZED)


def module_name(frame: FrameType) -> str:
    """The name of the module whose code the frame runs."""
    return str(frame.f_globals.get("__name__"))


def function_name(frame: FrameType) -> str:
    """The qualified name of the frame's function, or ``<module>``."""
    return frame.f_code.co_qualname


def local_scope(frame: FrameType) -> str:
    """Return ``module:function``, the scope name of the frame's local variables."""
    return f"{module_name(frame)}:{function_name(frame)}"


def line_of(frame: FrameType) -> int:
    """The line that the frame has reached."""
    return frame.f_lineno


def global_variables(frame: FrameType) -> dict[str, Any]:
    """The globals of the frame's module.  This is the live dict, not a copy."""
    return frame.f_globals


def local_variables(frame: FrameType) -> dict[str, Any]:
    """A copy of the frame's local variables."""
    return dict(frame.f_locals)


def live_variables(scope: str) -> MutableMapping[str, Any] | None:
    """The variables of a ``scope`` of the script's stack, to read and assign; else None."""
    for frame in script_frames():
        if module_name(frame) == scope:
            return frame.f_globals
        if is_function(frame) and local_scope(frame) == scope:
            return frame.f_locals
    return None


def visible_variables(frame: FrameType) -> dict[str, Any]:
    """A copy of the globals and locals that the frame's code can read."""
    return frame.f_globals | local_variables(frame)


def variables_by_scope(frame: FrameType) -> dict[str, dict[str, Any]]:
    """Return a dict from scope name to variables: the frame's globals, and then its locals.

    The globals are the live dict, and the locals are a copy.  A module's top level has only
    globals.
    """
    scopes = {module_name(frame): frame.f_globals}
    if is_function(frame) or frame.f_locals is not frame.f_globals:
        scopes[local_scope(frame)] = local_variables(frame)
    return scopes

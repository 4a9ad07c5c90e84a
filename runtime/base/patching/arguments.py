"""Passes the arguments that a wrapper does not know on to the function that it wraps.

Any release of Python or of a library may add a parameter, or begin to pass one by name.  A wrapper
declares only the parameters that it needs, and must not break such a call.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from inspect import Parameter
from typing import Any

_Call = Callable[..., Any]
_POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_NAMED = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)


class KnownArguments:
    """The arguments that ``around(original, ...)`` takes after ``original``.

    Attributes:
        required: how many of them can be given by position and have no default.
        most: how many can be given by position.
        names: those that can be given by name; None if it takes any name.
    """

    def __init__(self, around: _Call, original: _Call) -> None:
        self._original = original
        parameters = _parameters(around)
        if parameters[0].kind in _POSITIONAL:
            del parameters[0]
        kinds = {one.kind for one in parameters}
        self._positional = [one for one in parameters if one.kind in _POSITIONAL]
        names = frozenset(one.name for one in parameters if one.kind in _NAMED)
        self.required = sum(one.default is Parameter.empty for one in self._positional)
        self.most = sys.maxsize if Parameter.VAR_POSITIONAL in kinds else len(self._positional)
        self.names = None if Parameter.VAR_KEYWORD in kinds else names

    @functools.cached_property
    def _theirs(self) -> list[Parameter]:
        return [one for one in _parameters(self._original) if one.kind in _POSITIONAL]

    def call(self, around: _Call, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Call ``around`` with the arguments that it knows; its ``original`` adds the others."""
        original, theirs, kwargs = self._original, self._theirs, dict(kwargs)
        # The library's name for a parameter need not be the wrapper's.
        for one in theirs[len(args) : len(self._positional)]:
            if one.name not in kwargs:
                break
            args += (kwargs.pop(one.name),)
        # By name if possible, because the wrapper may pass the earlier ones by name.
        args, surplus = args[: self.most], args[self.most :]
        names = [one.name for one in theirs[len(args) :][: len(surplus)] if one.kind in _NAMED]
        if len(names) == len(surplus):
            kwargs, surplus = dict(zip(names, surplus, strict=True), **kwargs), ()
        known = kwargs.keys() if self.names is None else self.names
        unknown = {name: kwargs.pop(name) for name in list(kwargs) if name not in known}

        def with_unknown(*args: Any, **kwargs: Any) -> Any:
            return original(*args, *surplus, **unknown | kwargs)

        return around(with_unknown if surplus or unknown else original, *args, **kwargs)


def _parameters(function: _Call) -> list[Parameter]:
    try:
        return list(inspect.signature(function).parameters.values())
    except TypeError, ValueError:  # native functions may have no signature
        return [Parameter("args", Parameter.VAR_POSITIONAL), Parameter("kw", Parameter.VAR_KEYWORD)]

"""The one way in which ftrain replaces a function of another library, and undoes that."""

from __future__ import annotations

import functools
import inspect
import pkgutil
from collections.abc import Callable
from contextlib import ExitStack
from types import FunctionType, ModuleType
from typing import Any

from ftrain.comms.errors import SessionError
from ftrain.runtime.base.patching.arguments import KnownArguments
from ftrain.runtime.base.patching.catalog import ATTACH, Feature
from ftrain.runtime.base.patching.imports import forget, when_imported
from ftrain.runtime.base.patching.switches import guarded, shielded, with_own_code

_Call = Callable[..., Any]
_ABSENT = object()


class Patches(ExitStack):
    """Wraps functions and methods.  Leaving its ``with`` block restores them."""

    def __init__(self, feature: Feature = ATTACH) -> None:
        super().__init__()
        self._feature = feature

    def wrap(self, owner: Any, name: str, around: Callable[..., Any]) -> Callable[..., Any]:
        """Have ``owner.name(...)`` call ``around(original, ...)``; returns the wrapper.

        ``owner`` is a module, a class, or a single object, whose copies are not affected.
        Arguments for which ``around`` has no parameter are added to its calls of ``original``.
        """
        original: Any = getattr(owner, name, None)
        if original is None:
            label = getattr(owner, "__name__", type(owner).__name__)
            text = f"{label} has no {name}(), which {self._feature.name} needs"
            if self._feature.key:
                raise AttributeError(text)
            raise SessionError(
                f"{text}: this version of the framework is not supported, so install an earlier one"
            )
        found = inspect.getattr_static(owner, name, None) if isinstance(owner, type) else None
        kind = type(found) if isinstance(found, classmethod | staticmethod) else None
        original = getattr(found, "__func__", None) if kind else original
        call, active = shielded(self._feature, around), [True]
        known = KnownArguments(around, original)
        required, most, names = known.required, known.most, known.names

        @with_own_code
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            if not active:
                return original(*args, **kwargs)
            # Checked here, because most calls fit, and some wrappers run in every step.
            if required <= len(args) <= most and (names is None or names.issuperset(kwargs)):
                return call(original, *args, **kwargs)
            return known.call(call, args, kwargs)

        value: Any = functools.update_wrapper(wrapper, original)
        if not isinstance(owner, type | ModuleType):
            value = functools.update_wrapper(_OfOneObject(wrapper), original)
            value.place = owner, name
        self.replace(owner, name, kind(value) if kind else value)
        self.callback(active.clear)  # a library may have kept the wrapper, or wrapped it in turn
        return wrapper

    def replace(self, owner: Any, name: str, value: Any) -> None:
        """Set an attribute, where a wrapper won't do.  The caller guards the code in ``value``."""
        self.callback(_restore, owner, name, value, vars(owner).get(name, _ABSENT))
        _set(owner, name, value)

    def when_imported(self, module: str, action: Callable[[ModuleType], object]) -> None:
        """Call ``action(module)`` now if the module is imported, and else after its import."""
        when_imported(module, call := guarded(self._feature)(action))
        self.callback(forget, module, call)


def wrap_with(patches: Patches, owner: type, name: str, make: Callable[[_Call], _Call]) -> None:
    """Replace a method by ``make(original)``: cheaper than :meth:`Patches.wrap`, but unguarded."""
    original = getattr(owner, name)
    patches.replace(owner, name, functools.update_wrapper(make(original), original))


class WatchedBuiltin:
    """A built-in function of ``module`` that passes the arguments of each call to ``watch`` too.

    Unlike a Python function, it does not become a method as a class's attribute.  It equals the
    original, because shutil looks functions up in sets such as ``os.supports_follow_symlinks``.
    ``watch`` is called first, or else ``after`` a call that has succeeded.
    """

    __wrapped__: _Call

    def __init__(
        self, module: ModuleType, name: str, watch: Callable[..., object], *, after: bool = False
    ) -> None:
        functools.update_wrapper(self, getattr(module, name), updated=())
        self._place, self._watch, self._after = f"{module.__name__}:{name}", watch, after

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if not self._after:
            self._watch(*args, **kwargs)
        try:
            result = self.__wrapped__(*args, **kwargs)
        except OSError as error:
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
            raise  # the traceback ends in the caller, as it would without ftrain
        if self._after:
            self._watch(*args, **kwargs)
        return result

    def __eq__(self, other: object) -> bool:
        return bool(self.__wrapped__ == other)

    def __hash__(self) -> int:
        return hash(self.__wrapped__)

    def __reduce__(self) -> tuple[Any, ...]:
        return pkgutil.resolve_name, (self._place,)


class _OfOneObject(functools.partial[Any]):
    """One object's wrapper.  A pickle or copy of the object gets its own method instead."""

    place: tuple[Any, str]

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, self.place


def _restore(owner: Any, name: str, value: Any, before: Any) -> None:
    """Undo a patch, in any order: a wrapper under another one is removed with that one."""
    if vars(owner).get(name) is value:
        while (undone := getattr(before, "_ftrain_undone", None)) and undone[0] is before:
            before = undone[1]
        _set(owner, name, before)
    elif isinstance(value, FunctionType | _OfOneObject):
        vars(value)["_ftrain_undone"] = value, before  # functools.wraps copies it to others


def _set(owner: Any, name: str, value: Any) -> None:
    if isinstance(owner, type):
        delattr(owner, name) if value is _ABSENT else setattr(owner, name, value)
    elif value is _ABSENT:
        del vars(owner)[name]
    else:
        vars(owner)[name] = value  # past a __setattr__ that refuses it

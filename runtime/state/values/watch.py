"""Keeps results that were computed from live objects for as long as those are unchanged.

Comparing the addresses of an object's parts is far cheaper than reading them again.  Nothing here
refers to a mutable object, so the script's objects are freed as if it did not exist.
"""

from __future__ import annotations

import ctypes
import weakref
from collections.abc import Callable, Collection, Hashable, Iterable
from dataclasses import dataclass
from itertools import chain, compress
from pathlib import PosixPath
from types import CodeType, FunctionType
from typing import Any

import torch
import xxhash

from ftrain.checkpoint.formats.value_types import FrozenDict
from ftrain.runtime.script.budget import Budget
from ftrain.runtime.script.modules import globals_of
from ftrain.runtime.script.objects import PARTS_MAX, attributes, class_members, classes, items

View = Callable[[Any], Collection[Any]]
"""Returns some parts of an object: the same objects in each call, until it changes."""

DICT_VIEWS: tuple[View, ...] = (dict.keys, dict.values)
_SCALAR_IDS = set(map(id, (complex, range, CodeType, PosixPath, torch.dtype)))
_IMMUTABLE_IDS = {*map(id, (type(None), bool, int, float, str, bytes)), *_SCALAR_IDS}
_TEXT_MAX = 1 << 16  # a longer string is not kept alive
# What one watch may cover.
_BUDGET = Budget(width=4096, items=1 << 15)
# Watching more parts of one value would cost more than reading the value.
_VALUE_PARTS_MAX = _BUDGET.width + 256
_RUN_MIN, _RUN_MAX = 8, 512  # items


class UnwatchableError(Exception):
    """The addresses of a value's parts don't show whether it has changed."""


class Watch:
    """Detects changes to ``roots`` and the parts that ``views_of`` leads to.

    Make it before reading them, so that it notices what another thread changes meanwhile.

    An address may be reused.  So it holds on to immutable parts, notices when a function or a class
    is freed, and compares the classes of the other parts, which need a view of all else that
    matters.  It takes the names of functions and classes for constant.
    """

    def __init__(self, roots: list[Any], views_of: Callable[[Any], Iterable[View]]) -> None:
        self.objects: set[int] = set()  # the ids of its parts, other than numbers and strings
        self._steps: list[tuple[View, list[int], list[int], bytes, tuple[int, int]]] = []
        parts: list[Any] = [roots]
        pending: dict[View, list[int]] = {tuple: [0]}  # with the positions of the holders
        code: dict[int, Any] = {}
        while pending:
            holders = pending.pop(view := next(iter(pending)))
            seen = _viewed(view, map(parts.__getitem__, holders), _BUDGET.items - len(parts))
            found = tuple(chain.from_iterable(seen))
            mask = bytearray(id(type(one)) not in _IMMUTABLE_IDS for one in found)
            for index, one in list(compress(enumerate(found), mask)):
                if is_code := (kind := type(one)) is FunctionType or issubclass(kind, type):
                    mask[index] = False
                if id(one) not in self.objects:
                    self.objects.add(id(one))
                    code[id(one if is_code else kind)] = one if is_code else kind
                    for other in views_of(one):
                        pending.setdefault(other, []).append(len(parts) + index)
            parts += found
            lengths = list(map(len, seen))
            self._steps.append((view, holders, lengths, bytes(mask), _signature(found, mask)))
        self._held = list(
            {id(one): one for one in parts[1:] if id(one) not in self.objects}.values()
        )
        self.objects.update(id(one) for one in self._held if id(type(one)) in _SCALAR_IDS)
        if any(map(_is_long_text, self._held)):
            raise UnwatchableError
        self._freed: list[object] = []
        self._code = [weakref.ref(one, self._freed.append) for one in code.values()]

    def parts(self, roots: list[Any]) -> list[Any] | None:
        """All that it watches, always in the same order; None if any has changed."""
        parts: list[Any] = [roots]
        for view, holders, lengths, mask, signature in self._steps:
            seen = list(map(view, map(parts.__getitem__, holders)))
            if list(map(len, seen)) != lengths:
                return None
            parts += (found := tuple(chain.from_iterable(seen)))
            if self._freed or _signature(found, mask) != signature:
                return None
        return parts


def _viewed(view: View, holders: Iterable[Any], room: int) -> list[Collection[Any]]:
    """The view of each holder, if they have at most ``room`` parts in all."""
    seen = []
    for holder in holders:
        seen.append(view(holder))
        room -= len(seen[-1])
        if room < 0:
            raise UnwatchableError
    return seen


def addresses(objects: tuple[Any, ...]) -> int:
    """A digest of their ids, read from the tuple's memory: ``id()`` would double a watch's cost."""
    first = id(objects) + tuple.__basicsize__
    return xxhash.xxh3_64_intdigest(ctypes.string_at(first, len(objects) * tuple.__itemsize__))


def _signature(found: tuple[Any, ...], mask: Iterable[int]) -> tuple[int, int]:
    return addresses(found), addresses(tuple(map(type, compress(found, mask))))


def _is_long_text(value: Any) -> bool:
    return (type(value) is str or type(value) is bytes) and len(value) > _TEXT_MAX


def is_watchable(
    value: Any,
    views_of: Callable[[Any], Iterable[View]],
    objects: int,
    parts: int = _VALUE_PARTS_MAX,
) -> bool:
    """Whether a watch of it would cover at most so many mutable objects, and so many parts."""
    pending, seen, parts = [value], set[int](), min(parts, _VALUE_PARTS_MAX)
    try:
        for one in pending:
            if id(type(one)) in _IMMUTABLE_IDS:
                if _is_long_text(one):
                    return False
            elif id(one) not in seen:
                seen.add(id(one))
                if len(seen) > objects:
                    return False
                for view in views_of(one):
                    pending += _viewed(view, [one], parts - len(pending))[0]
    except UnwatchableError:
        return False
    return True


# ---- views


def item_views(value: Any) -> tuple[View, ...]:
    """The views of a built-in container's items and keys."""
    if items(value, 0)[0] > _BUDGET.width:
        raise UnwatchableError
    if issubclass(kind := type(value), dict):
        return DICT_VIEWS
    if issubclass(kind, FrozenDict):
        return FrozenDict.keys, FrozenDict.values
    return (tuple,) if kind is list or kind is tuple else (_view_items,)


def _view_items(value: Any) -> Collection[Any]:
    return items(value, _BUDGET.width + 1)[1]


def view_attributes(value: Any) -> Collection[Any]:
    """View an object's class, and the names and values of the attributes that a search takes."""
    held = attributes(value, PARTS_MAX + 1)
    return (type(value), *held, *held.values())


def view_module(module: Any) -> Collection[Any]:
    """A Python module's globals as a whole, and its name."""
    return (variables := globals_of(module), variables.get("__name__"))


def view_class(kind: type) -> Collection[Any]:
    """View a class's bases, and what it defines itself."""
    members = class_members(kind)
    return (*classes(kind), *members, *members.values())


# ---- results


@dataclass(frozen=True, slots=True)
class Run[T]:
    """The result for some consecutive items."""

    keys: list[Any]
    watch: Watch
    result: T


class Runs[T]:
    """Caches results for runs of uniquely keyed items in a sequence that is read repeatedly.

    A run that has changed is replaced by shorter ones, and at last by none, so a few volatile items
    don't spoil the others.  The first runs are the shortest, since they are nearest to the loop.
    This affects only the cost, never a result.  ``once``: there is one pass, so no runs are made.
    """

    def __init__(self, *, once: bool = False) -> None:
        self._runs: dict[Hashable, Run[T]] = {}  # by their first key
        self._earlier: dict[Hashable, Run[T]] = {}
        self._limits: dict[Hashable, int] = {}  # of the length of a new run with that item
        self._next_limits: dict[Hashable, int] = {}
        self._passes = int(once)

    def begin(self) -> None:
        """Begin a pass.  What the last one has not used is dropped."""
        self._earlier, self._runs = self._runs, {}
        self._limits, self._next_limits = self._next_limits, {}
        self._passes += 1

    def find(
        self, keys: list[Any], values: list[Any], start: int, holds: Callable[[Run[T]], bool]
    ) -> tuple[Run[T], list[Any]] | None:
        """The run at ``start`` and its watched parts, if it is unchanged and ``holds(run)``."""
        if (run := self._earlier.pop(keys[start], None)) is None:
            return None
        span = slice(start, start + len(run.keys))
        if keys[span] == run.keys and holds(run) and (parts := run.watch.parts(values[span])):
            self.add(run)
            return run, parts
        self._limits |= _shorter(run.keys)
        return None

    def extent(self, keys: list[Any], start: int, fits: Callable[[int], bool]) -> int:
        """Where a new run from ``start`` should stop; ``start`` if there should be none."""
        stop, limit = start, min(4 * _RUN_MIN + start // 4, _RUN_MAX)
        unseen = _RUN_MAX if self._passes == 1 else 0  # a new item may not last
        while stop < len(keys) and keys[stop] not in self._earlier:
            limit = min(limit, self._limits.get(keys[stop], unseen))
            if stop - start >= limit or not fits(stop):
                break
            stop += 1
        self._next_limits[keys[start]] = 0 if keys[start] in self._limits else _RUN_MAX
        self._next_limits |= _shorter(keys[start:stop])
        return stop

    def add(self, run: Run[T]) -> None:
        """Keep ``run`` for the next pass."""
        self._runs[run.keys[0]] = run


def _shorter(keys: list[Any]) -> dict[Hashable, int]:
    return dict.fromkeys(keys, max(len(keys) // 4, _RUN_MIN) if len(keys) > _RUN_MIN else 0)

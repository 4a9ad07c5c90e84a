"""Finds the random number generators that libraries hold, in their objects and in their globals.

The restart check uses them to notice a generator whose state was not restored. The search follows
references from known objects, the *roots*. It avoids ``gc.get_objects()``, which would also return
tuples that other threads are still filling, and would make those threads fail.
"""

from __future__ import annotations

import gc
import random
import sys
from collections.abc import Iterable, Iterator
from enum import Enum, auto
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
import torch

from ftrain.checkpoint.device import default_gpu_generators
from ftrain.runtime.script.budget import Budget
from ftrain.runtime.script.functions import closure_of
from ftrain.runtime.script.guesses import Guesses
from ftrain.runtime.script.modules import globals_of
from ftrain.runtime.script.objects import (
    GENERATORS,
    attributes,
    class_name,
    is_loader,
    items,
    module_of,
    source_of,
)
from ftrain.runtime.script.walk import Walk

# The budget for each root.  A wider container holds data.
_BUDGET = Budget(depth=9, width=256)
# These limits are soft: the search still finishes the current root, or the current level below it.
_OBJECTS_MAX = 50_000
_OBJECTS_PER_ROOT_MAX = 2000
_HOLDER_ITEMS_MAX = 1 << 14  # of an object that is also a container, such as an OrderedDict
_GENERATORS_MAX = 256
# The globals of these packages are not searched. The packages are large, and training draws from no
# generator in their globals but the default ones.
_NOT_SEARCHED = {"ftrain", "torch", "numpy", "scipy", "sympy", "mpmath", "networkx", "pandas"}
_NOT_SEARCHED |= {"pyarrow", "transformers", "triton", "hydra", "omegaconf"}
_NOT_SEARCHED |= sys.stdlib_module_names
_STANDARD_HOLDERS = {"cell", "method", "partial", "OrderedDict", "defaultdict", "SimpleNamespace"}


class _Kind(Enum):
    OTHER = auto()
    GENERATOR = auto()
    CONTAINER = auto()
    FUNCTION = auto()
    LOADER = auto()
    HOLDER = auto()


def find_generators(
    roots: Iterable[tuple[str, Any]], skipped: Iterable[int]
) -> dict[int, tuple[str, Any]]:
    """Searches ``roots`` and the globals of imported libraries for random number generators.

    ``roots`` are (name, object) pairs, and ``skipped`` has the ids of objects to ignore. The result
    maps each generator's id to (name, generator), where the name is that of the root or global that
    leads to it. The default generators of Python, NumPy and torch are left out, since every
    snapshot holds them. The search is bounded, so it may miss generators.
    """
    numpys: Any = np.random  # numpy's type stubs lack get_bit_generator
    defaults = vars(random).get("_inst"), numpys.get_bit_generator(), torch.default_generator
    search = _Search({*skipped, *map(id, (*defaults, *default_gpu_generators()))})
    for some in (roots, search.library_globals()):
        limit = len(search.seen) + _OBJECTS_MAX
        for name, root in some:
            if len(search.seen) > limit or len(search.found) >= _GENERATORS_MAX:
                break
            search.follow(name, root)
    return search.found


class _Search:
    def __init__(self, seen: set[int]) -> None:
        self.seen, self.found = seen, dict[int, tuple[str, Any]]()
        self._kinds: dict[int, tuple[type, _Kind]] = {}
        self._ignored = {id(FunctionType)}  # the types of globals that are not followed

    def library_globals(self) -> Iterator[tuple[str, Any]]:
        """Yields ("module.name", value) for the globals of imported modules, as roots to search.

        It skips the packages in ``_NOT_SEARCHED``, names that begin with ``__``, and values that
        were already seen. It also skips functions, and types that the search is known not to look
        into. That filter matters for speed, because frameworks have over 50,000 globals.
        """
        ignored, seen = self._ignored, self.seen
        for name in list(sys.modules):
            if name.partition(".")[0] in _NOT_SEARCHED:
                continue
            if issubclass(type(module := sys.modules.get(name)), ModuleType):
                for key, value in globals_of(module).copy().items():
                    is_new = id(type(value)) not in ignored and id(value) not in seen
                    if is_new and not str(key).startswith("__"):
                        yield f"{name}.{key}", value

    def follow(self, name: str, root: Any) -> None:
        """Finds the generators that can be reached from ``root``, and adds them to ``self.found``.

        Each is recorded with ``name``, the name of the root. Objects that an earlier call has seen
        are skipped, and the search is limited in depth and size.
        """
        if not self._is_followed(root):
            return
        limit = len(self.seen) + _OBJECTS_PER_ROOT_MAX
        walk = Walk([root], _BUDGET, seen=self.seen)
        for value in walk:
            kind = self._kind(type(value))
            if kind is _Kind.GENERATOR:
                source = source_of(value)
                if source is value or id(source) not in self.seen:
                    self.seen.add(id(source))
                    self.found[id(source)] = name, source
            else:
                walk.add(filter(self._is_followed, _referents(value, kind)))
            if len(self.seen) > limit:
                walk.go_no_deeper()

    def _is_followed(self, value: Any) -> bool:
        return id(value) not in self.seen and self._kind(type(value)) is not _Kind.OTHER

    def _kind(self, kind: type) -> _Kind:
        if id(kind) not in self._kinds:
            self._kinds[id(kind)] = kind, _kind_of(kind)
            if self._kinds[id(kind)][1] is _Kind.OTHER:
                self._ignored.add(id(kind))
        return self._kinds[id(kind)][1]


def _referents(value: Any, kind: _Kind) -> Iterator[Any]:
    """Yields the objects that ``value`` refers to, for the search to visit next.

    - For a function, these are the values in its closure.
    - For a data loader, they are its attributes, except those with "generator" in their name.
    - For a large container, there are none.
    - For anything else, they come from ``gc.get_referents``, which also sees into C objects.
    """
    if kind is _Kind.FUNCTION:
        yield from closure_of(value).values()
    elif kind is _Kind.LOADER:
        # A loader's own generator only seeds its workers.
        parts = [part for name, part in attributes(value).items() if "generator" not in name]
        yield from gc.get_referents(parts)
    elif items(value, 0)[0] <= (_HOLDER_ITEMS_MAX if kind is _Kind.HOLDER else _BUDGET.width):
        yield from gc.get_referents(value)


def _kind_of(kind: type) -> _Kind:
    package, name = module_of(kind).partition(".")[0], class_name(kind)
    if issubclass(kind, GENERATORS):
        return _Kind.OTHER if issubclass(kind, random.SystemRandom) else _Kind.GENERATOR
    if kind is FunctionType or kind is dict or kind is list or kind is tuple:
        return _Kind.FUNCTION if kind is FunctionType else _Kind.CONTAINER
    if issubclass(kind, type | ModuleType | torch.Tensor) or package in ("ftrain", "logging"):
        return _Kind.OTHER
    if is_loader(kind):
        return _Kind.LOADER
    # Frames, threads and iterators are not followed, because they may be running.
    if package in sys.stdlib_module_names:
        return _Kind.HOLDER if name in _STANDARD_HOLDERS else _Kind.OTHER
    return (
        _Kind.GENERATOR
        if Guesses.GENERATOR_TRACKER.search(name) and package != "torch"
        else _Kind.HOLDER
    )


def state_holder(generator: Any) -> Any:
    """Returns the object that the restart check hashes to compare the state of ``generator``.

    For a generator of Python, NumPy or torch, that is the generator itself. The search also finds a
    library's *RNG trackers*, objects that hold generators' states. For a tracker, the result is the
    dict of its attributes.
    """
    return generator if issubclass(type(generator), GENERATORS) else attributes(generator)

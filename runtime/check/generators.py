"""Finds the random number generators of the process, also those that only a library refers to."""

from __future__ import annotations

import gc
import random
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, compress, repeat, tee
from operator import is_, is_not
from types import ModuleType
from typing import Any

import numpy as np
import torch

from ftrain.checkpoint.device import default_gpu_generators
from ftrain.runtime.values.objects import (
    GENERATORS,
    attributes,
    class_name,
    defines,
    globals_of,
    module_of,
    source_of,
)

_OBJECTS_MAX = 1 << 20
_CONTAINER_MAX = 1024  # items; a larger container holds data
_GENERATORS_MAX = 256
_MODULE_NAME = re.compile("random|rng|seed")
_TRACKER_NAME = re.compile(r"(RNG|Rng)\w*(State|Tracker)")  # such as Megatron's, which holds states


def find_generators() -> list[Any]:
    """All but the default ones, which every snapshot holds.

    The collector does not list what the fork server has imported.  Of that, only the globals of
    modules with a name like ``random`` are searched.
    """
    objects = _tracked_objects()
    for name, module in list(sys.modules.items()):
        if _MODULE_NAME.search(name) and issubclass(type(module), ModuleType):
            objects += list(globals_of(module).values())
    keys = list(map(id, map(type, objects)))
    kinds = {key: type(one) for key, one in dict(zip(keys, objects, strict=True)).items()}

    def instances(test: Callable[[type], bool]) -> Iterator[Any]:
        wanted = {key for key, kind in kinds.items() if test(kind)}
        return compress(objects, map(wanted.__contains__, keys))

    containers = instances(lambda kind: kind is dict or kind is list)
    holders = [one for one in containers if len(one) <= _CONTAINER_MAX]
    holders += instances(lambda kind: module_of(kind) != "builtins" and not issubclass(kind, type))
    held = gc.get_referents(*holders)
    untracked = compress(held, map(is_, map(type, held), repeat(torch.Generator)))
    met = instances(_is_generator)
    found = {id(one): one for one in (*map(source_of, met), *untracked)}
    numpys: Any = np.random  # whose stubs lack it
    defaults = vars(random).get("_inst"), numpys.get_bit_generator(), torch.default_generator
    for default in (*defaults, *default_gpu_generators()):
        found.pop(id(default), None)
    return list(found.values())[:_GENERATORS_MAX]


def _tracked_objects() -> list[Any]:
    """Without tuples, and all in C: another thread that is filling a tuple fails if it gets a
    second reference."""
    every, again = tee(chain.from_iterable(map(gc.get_objects, [None])))
    listed = list(compress(every, map(is_not, map(type, again), repeat(tuple))))
    found = listed[-_OBJECTS_MAX:]
    listed.clear()  # it contains itself, and would keep all else alive
    return found


def _is_generator(kind: type) -> bool:
    if _TRACKER_NAME.search(class_name(kind)):
        return not (issubclass(kind, type | tuple) or module_of(kind).startswith("torch."))
    return issubclass(kind, GENERATORS) and not issubclass(kind, random.SystemRandom)


def state_holder(generator: Any) -> Any:
    """What to read for the state of one of :func:`find_generators`."""
    return generator if issubclass(type(generator), GENERATORS) else attributes(generator)


def describe(generator: Any) -> str:
    """Its class, and that of an object that refers to it.  This searches all objects."""
    text = f"a {_full_name(generator)}"
    if not issubclass(type(generator), GENERATORS):
        return text
    level: Iterable[Any] = [generator]
    for _ in range(3):
        level = [one for one in gc.get_referrers(*level) if one is not level]
        for one in level:
            if type(one) is dict and type(name := one.get("__name__")) is str and "__spec__" in one:
                return f"{text} in {name}"
            package = module_of(type(one)).partition(".")[0]
            if package not in ("builtins", "ftrain", "numpy") and not defines(
                type(one), "__next__"
            ):
                return f"{text} in a {_full_name(one)}"
    return text


def _full_name(value: object) -> str:
    public = [part for part in module_of(type(value)).split(".") if not part.startswith("_")]
    return ".".join([*public, class_name(type(value))])

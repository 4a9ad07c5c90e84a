"""Reads how far a Python generator (a function with ``yield``) has come, without advancing it."""

from __future__ import annotations

import gc
import itertools
from types import GeneratorType
from typing import Any

from ftrain.runtime.script.budget import Budget
from ftrain.runtime.script.bytecode import incremented_variables
from ftrain.runtime.script.frames import local_variables
from ftrain.runtime.script.walk import Walk

COUNTED: tuple[type, ...] = (type(iter([])), type(iter(())), type(iter(range(0))))
"""The built-in iterators that can tell how many items they have left."""

_COUNTERS = set(map(id, (*COUNTED, itertools.count)))
_WRAPPERS = set(map(id, (GeneratorType, enumerate, itertools.islice)))
_BUDGET = Budget(visits=16)


def is_waiting(generator: Any) -> bool:
    """Whether a generator is neither running nor finished."""
    return not generator.gi_running and generator.gi_frame is not None


def position_of(generator: Any) -> list[Any]:
    """Return the counters and iterators that show how far a suspended generator has come.

    The list has:

    - the values of the generator's int variables that it changes with ``+=``;
    - the list, tuple, range and ``itertools.count`` iterators that the generator holds.

    Nested generators, ``enumerate`` and ``islice`` are searched too.  Other variables are left out,
    because they may hold random values that say nothing about the position.
    """
    position: list[Any] = []
    walk = Walk([generator], _BUDGET, identify=None)
    for iterator in walk:
        if type(iterator) is GeneratorType:
            if not iterator.gi_suspended or iterator.gi_frame is None:
                continue
            variables = local_variables(iterator.gi_frame)
            counters = map(variables.get, incremented_variables(iterator.gi_code))
            position += (counter for counter in counters if type(counter) is int)
        parts = gc.get_referents(iterator)
        position += (part for part in parts if id(type(part)) in _COUNTERS)
        walk.add(part for part in parts if id(type(part)) in _WRAPPERS)
    return position

"""Reads how far a generator has come, without advancing it."""

from __future__ import annotations

import gc
import itertools
from types import GeneratorType
from typing import Any

from ftrain.runtime.script.bytecode import incremented_variables
from ftrain.runtime.script.frames import local_variables
from ftrain.runtime.state.values.walker import COUNTED

_COUNTERS = set(map(id, (*COUNTED, itertools.count)))
_WRAPPERS = set(map(id, (GeneratorType, enumerate, itertools.islice)))
_ITERATORS_MAX = 16


def position_of(generator: Any) -> list[Any]:
    """The iterators of its ``for`` loops that can tell their position, and its integer counters.

    Its other variables may be random, and say nothing about where it is.
    """
    found, pending = list[Any](), [generator]
    for one in itertools.islice(pending, _ITERATORS_MAX):
        if type(one) is GeneratorType:
            if not one.gi_suspended or one.gi_frame is None:
                continue
            variables = local_variables(one.gi_frame)
            counters = map(variables.get, incremented_variables(one.gi_code))
            found += (counter for counter in counters if type(counter) is int)
        for part in gc.get_referents(one):
            found += [part] * (id(type(part)) in _COUNTERS)
            pending += [part] * (id(type(part)) in _WRAPPERS)
    return found

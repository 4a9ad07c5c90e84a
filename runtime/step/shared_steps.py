"""What ``Session.steps()`` returns: a generator that learns when a ``for`` loop over it is left.

Python closes a generator only once nothing refers to it.  A variable or a progress bar may do so
until the script ends.  So each ``for`` loop gets an iterator of its own, which nothing else holds.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Generator
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from ftrain.runtime.script.loop import Place, loop_head

Step = tuple[int, Any]


class SharedSteps(Generator[Step]):
    """Behaves as ``steps``, and calls ``on_left`` for a loop whose end does not close that."""

    def __init__(self, steps: Generator[Step], on_left: Callable[[Place | None], None]) -> None:
        self._steps = steps
        self._on_left = on_left

    def __iter__(self) -> Generator[Step]:
        return _one_loop(self._steps, weakref.ref(self), self._on_left)

    if TYPE_CHECKING:

        def send(self, value: None) -> Step: ...
        def throw(self, *error: Any) -> Step: ...

    else:  # a method would put its frame between the generator and the script's loop
        __next__ = property(attrgetter("_steps.__next__"))
        send = property(attrgetter("_steps.send"))
        throw = property(attrgetter("_steps.throw"))
        close = property(attrgetter("_steps.close"))


def _one_loop(
    steps: Generator[Step],
    owner: weakref.ref[SharedSteps],
    on_left: Callable[[Place | None], None],
) -> Generator[Step]:
    head = loop_head()
    try:
        yield from iter(steps.__next__, None)  # unlike `yield from steps`, this never closes them
    except GeneratorExit:
        if owner() is not None:
            on_left(head)
        raise

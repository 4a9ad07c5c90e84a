"""Times ftrain's own work in a step, in the few steps that the budget or a profiler looks at."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar, TypeVarTuple

from ftrain.runtime.step.budget.stalls import Stall, timed
from ftrain.runtime.step.monitor.labels import is_profiling, labelled

_Result = TypeVar("_Result")
_Values = TypeVarTuple("_Values")


class BookkeepingTimer:
    """Measures nothing until :meth:`time_into` gives it a list.

    The work at step boundaries goes through :meth:`measure`.  Other work reads :attr:`cpu_ns`
    before and after, and adds the difference to :attr:`hooks_ns`, which costs no Python call.
    """

    def __init__(self) -> None:
        self.hooks_ns = 0
        self.time_into(None)

    def time_into(self, durations: list[Stall] | None) -> None:
        """Append the durations of ftrain's work at step boundaries to a list; None stops that."""
        self.durations = durations
        # int() returns 0, and saves a system call in the steps that are not timed.
        self.cpu_ns: Callable[[], int] = int if durations is None else time.thread_time_ns

    def measure(
        self, label: str, work: Callable[[*_Values], _Result], *values: *_Values
    ) -> _Result:
        """Do a part of a boundary's bookkeeping, which a profiler shows under ``label``."""
        if self.durations is None and not is_profiling():
            return work(*values)
        with timed(self.durations), labelled(label):
            return work(*values)

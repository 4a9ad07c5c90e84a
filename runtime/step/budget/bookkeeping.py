"""Times ftrain's own work in a step, in the few steps that the budget or a profiler looks at."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import ParamSpec, TypeVar

from ftrain.runtime.step.budget.stalls import Stall, timed
from ftrain.runtime.step.monitor.labels import is_profiling, labelled

_Result = TypeVar("_Result")
_P = ParamSpec("_P")


class BookkeepingTimer:
    """Measures nothing until :meth:`time_into` gives it a list.

    The work at step boundaries goes through :meth:`measured`.  Other work reads :attr:`cpu_ns`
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

    def measured(self, label: str, work: Callable[_P, _Result]) -> Callable[_P, _Result]:
        """``work``, timed and shown to a profiler as ``label`` if either is wanted at present."""
        if self.durations is None and not is_profiling():
            return work
        return partial(self._measure, label, work)

    def _measure(
        self, label: str, work: Callable[_P, _Result], *args: _P.args, **kwargs: _P.kwargs
    ) -> _Result:
        with timed(self.durations), labelled(label):
            return work(*args, **kwargs)

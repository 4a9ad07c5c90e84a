"""Requests a snapshot before a step in which long work is foreseen."""

from __future__ import annotations

import time

from ftrain.runtime.step.observers.base import Order, StepObserver, observer


@observer(Order.STATE + 8)
class _LongWorkObserver(StepObserver):
    """Follows the run's :class:`~ftrain.runtime.state.long_work.LongWork`."""

    def loop_started(self) -> None:
        self._boundary_s = time.monotonic()
        self._updated_step = self._run.step

    def before_snapshot(self) -> None:
        work, step = self._run.long_work, self._run.step
        now_s = time.monotonic()
        delay_s = now_s - self._boundary_s - self._generation.records.median_s
        self._boundary_s = now_s
        if delay_s > work.long_s / 2:  # this rank may have waited for another's work
            work.catch_up()
        if self._lifecycle.stepped:
            # With gradient accumulation, the next chance is as far ahead as the previous one.
            if work.expected and work.is_expected(step, step - self._updated_step):
                self._generation.backend.request_snapshot()
            self._updated_step = step

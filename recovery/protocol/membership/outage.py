"""The restarts and delays that an outage gets: an error that can pass, in a run with steps."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class OutagePolicy:
    """The user's settings."""

    timeout_ticks: int = 0  # the sum of the delays; 0: such an error is a failure like any other
    restarts: int = 0  # apart from ``max_restarts``; 0: they count towards that

    def delay_ticks(self, restart: int, restarts_max: int) -> int:
        """The delay before a restart, counted from 1.

        The first of several has none, because most such errors happen only once.  The delays so
        far then grow with the cube of the count, so that a short outage costs a short wait.
        """
        if restarts_max == 1:
            return self.timeout_ticks

        def total(delays: int) -> int:
            return self.timeout_ticks * max(0, delays) ** 3 // (restarts_max - 1) ** 3

        return total(restart - 1) - total(restart - 2)


@dataclass(frozen=True, slots=True, kw_only=True)
class Outage:
    """The newest failure from an error that can pass."""

    epoch: int = 0  # that it has ended
    row_epoch: int = 0  # of its row of failures
    uncounted: int = 0  # failures of that row that don't count towards ``max_restarts``
    restart: int = 0  # the number of the restart that follows
    restarts_max: int = 0
    left_ticks: int = 0  # of the delay before that restart; it is stored only now and then
    cause: str = ""

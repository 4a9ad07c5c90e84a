"""Timers for event loops that are idle most of the time.

A process that wakes up finds the CPU's caches cold, and that costs more than a periodic check
itself.  So periodic work happens at multiples of its period on the host's monotonic clock, where
one wake-up serves all timers, and a state machine with nothing to time gets its ticks in batches.
"""

from __future__ import annotations

import asyncio
import math


def aligned_delay_s(period_s: float) -> float:
    """The time until the multiple of ``period_s`` that is nearest to one period from now."""
    now_s = asyncio.get_running_loop().time()
    return 1.5 * period_s - (now_s + period_s / 2) % period_s


async def sleep_aligned(period_s: float) -> None:
    """The pause of a loop that runs once in ``period_s``."""
    await asyncio.sleep(aligned_delay_s(period_s))


class Ticker:
    """Paces a loop that gives a state machine a tick every ``tick_s``, or several at once.

    A pause never counts for more ticks than were planned for it, so a process that was stopped or
    starved does not run its timeouts down.
    """

    def __init__(self, tick_s: float) -> None:
        self._tick_s = tick_s
        self._timer: asyncio.TimerHandle | None = None  # during a batch's pause
        self._over: asyncio.Future[None] | None = None
        # In ticks of the monotonic clock: how far they were handed out, and where the batch ends.
        self._taken = 0
        self._end = 0

    async def wait(self, batch: int = 1) -> int:
        """Sleep for one tick, or until the next multiple of ``batch``; returns the ticks due."""
        if batch <= 1:
            await asyncio.sleep(self._tick_s)
            return 1
        loop = asyncio.get_running_loop()
        self._taken = round(loop.time() / self._tick_s)
        self._over = loop.create_future()
        self._end_at((self._taken // batch + 1) * batch)
        try:
            await self._over
        finally:
            assert self._timer is not None
            self._timer.cancel()
            self._timer = None
        return self._end - self._taken

    def hurry(self) -> None:
        """End a batch's pause with the next tick."""
        if self._timer is not None and (end := max(self._now(), self._taken) + 1) < self._end:
            self._timer.cancel()
            self._end_at(end)

    def take_due(self) -> int:
        """The ticks that have passed in a batch's pause.  :meth:`wait` then leaves them out."""
        if self._timer is None:
            return 0
        due = max(0, min(self._now(), self._end) - self._taken)
        self._taken += due
        return due

    def _now(self) -> int:
        return math.floor(asyncio.get_running_loop().time() / self._tick_s)

    def _end_at(self, tick: int) -> None:
        self._end = tick
        self._timer = asyncio.get_running_loop().call_at(tick * self._tick_s, self._wake)

    def _wake(self) -> None:
        if self._over is not None and not self._over.done():
            self._over.set_result(None)

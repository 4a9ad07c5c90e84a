"""Polls the host for a memory shortage or an OOM kill, so that snapshots can give memory back.

``memory_planner.py`` decides what to give back. The less memory is free, the more often it is
asked.
"""

from __future__ import annotations

import asyncio

from ftrain.comms.host.process import own_oom_kills
from ftrain.comms.timers import aligned_delay_s
from ftrain.snapshot.memory_planner import MemoryPlanner

_POLL_S_MIN = 0.02
_POLL_S_MAX = 1.0
# The assumed top rate at which all ranks together take memory. The next poll comes before they
# could use up the headroom at this rate.
_GROWTH_BYTES_PER_S = 20e9


class MemoryWatch:
    """Polls the free memory, and the kernel's count of OOM kills in this process's cgroup.

    The ``Manager`` owns it, and it runs in the event loop.
    """

    def __init__(self, planner: MemoryPlanner) -> None:
        self._planner = planner
        self._kills = own_oom_kills()
        self._timer: asyncio.TimerHandle | None = None

    def new_generation(self) -> None:
        """Forget the OOM kills so far, which were not caused by the new generation's ranks."""
        self._kills = own_oom_kills()

    def check(self) -> None:
        """Have the planner check the memory at once, and schedule the next check.

        The manager also calls it between polls, such as when a rank has died.
        """
        self.close()  # cancels the scheduled check
        kills_before = self._kills
        self._kills = max(kills_before, own_oom_kills())  # a count that can't be read is 0
        headroom = self._planner.check(killed=self._kills > kills_before)

        delay_s = _POLL_S_MAX if headroom is None else headroom / _GROWTH_BYTES_PER_S
        delay_s = min(max(delay_s, _POLL_S_MIN), _POLL_S_MAX)
        if delay_s == _POLL_S_MAX:
            # Wake up together with the process's other timers. The modulo keeps the aligned delay
            # from exceeding the longest one.
            delay_s = aligned_delay_s(_POLL_S_MAX) % _POLL_S_MAX
        self._timer = asyncio.get_running_loop().call_later(delay_s, self.check)

    def close(self) -> None:
        """Cancel the next check."""
        if self._timer is not None:
            self._timer.cancel()

"""Has the memory planner check the host, the more often the less memory is free."""

from __future__ import annotations

import asyncio

from ftrain.comms.host.process import own_oom_kills
from ftrain.comms.timers import aligned_delay_s
from ftrain.snapshot.memory_planner import MemoryPlanner

_POLL_S_MIN, _POLL_S_MAX = 0.02, 1.0
_GROWTH_BYTES_PER_S = 20e9  # at which all ranks together may take memory


class MemoryWatch:
    """Polls the free memory, and the kernel's count of kills in this process's cgroup."""

    def __init__(self, planner: MemoryPlanner) -> None:
        self._planner = planner
        self._kills = own_oom_kills()
        self._timer: asyncio.TimerHandle | None = None

    def new_generation(self) -> None:
        """Earlier kills are not the new ranks'."""
        self._kills = own_oom_kills()

    def check(self) -> None:
        """Check now, and then periodically."""
        self.close()
        kills = self._kills
        self._kills = max(kills, own_oom_kills())  # a count that can't be read is 0
        headroom = self._planner.check(killed=self._kills > kills)
        delay_s = _POLL_S_MAX if headroom is None else headroom / _GROWTH_BYTES_PER_S
        delay_s = min(max(delay_s, _POLL_S_MIN), _POLL_S_MAX)
        if delay_s == _POLL_S_MAX:  # together with the other timers, but never later
            delay_s = aligned_delay_s(_POLL_S_MAX) % _POLL_S_MAX
        self._timer = asyncio.get_running_loop().call_later(delay_s, self.check)

    def close(self) -> None:
        """Stop."""
        if self._timer is not None:
            self._timer.cancel()

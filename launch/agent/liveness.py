"""Tells a helper process that is slow or starved from one that hangs."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from ftrain.comms.host.process import scheduler_times_s, stat_fields

POLL_S = 0.25
_BUSY_SHARE = 0.02  # of a poll; an idle event loop or a thread that waits for the GIL uses less
_CPU_S_MAX = 60.0  # used without an answer: it is caught in a loop
_ACTIVE_S_MAX = 600.0
_PROCESSES_MAX = 2  # the one that was asked, and its replacement; more are a crash loop


class Liveness:
    """Follows a process while it owes an answer; :meth:`expired` is called every ``POLL_S``.

    Time is counted in polls, so an agent that was itself starved blames nobody for the gap.

    Args:
        pid: of the process at this moment; 0 while there is none.
        idle_s_max: how long it may neither run nor wait for a CPU.
    """

    def __init__(self, pid: Callable[[], int], idle_s_max: float) -> None:
        self._pid = pid
        self._idle_s_max = idle_s_max
        self._pids: set[int] = set()
        self._times: dict[int, tuple[float, float]] = {}
        self._idle_s = self._active_s = self._cpu_s = 0.0

    def expired(self) -> bool:
        """Whether waiting any longer is pointless."""
        if self._is_active():
            self._idle_s = 0.0
            self._active_s += POLL_S
        else:
            self._idle_s += POLL_S
        return (
            self._idle_s >= self._idle_s_max
            or self._cpu_s > _CPU_S_MAX
            or self._active_s > _ACTIVE_S_MAX
        )

    def _is_active(self) -> bool:
        pid = self._pid()
        if pid:
            self._pids.add(pid)
        if not pid or len(self._pids) > _PROCESSES_MAX:
            return False
        before, self._times = self._times, scheduler_times_s(pid)
        threads = before.keys() & self._times.keys()
        ran_s, waited_s = (sum(self._times[t][n] - before[t][n] for t in threads) for n in (0, 1))
        self._cpu_s += ran_s
        return ran_s + waited_s > _BUSY_SHARE * POLL_S or _is_runnable(pid)


def _is_runnable(pid: int) -> bool:
    """The kernel counts a wait for a CPU only when it ends, and some kernels not at all."""
    with suppress(OSError):  # the process or a thread has ended
        for thread in Path(f"/proc/{pid}/task").iterdir():
            if stat_fields(f"{pid}/task/{thread.name}")[0] == "R":
                return True
    return False

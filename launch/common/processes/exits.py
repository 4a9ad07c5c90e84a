"""Observes processes that are slow to exit, through ``/proc``.

The kernel can take minutes to write a core file or to release pinned memory, also after SIGKILL.
Such a process runs no code of its own any more.  It is slow and not stuck while it makes progress.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from ftrain.comms.host.kernel_files import keyed_numbers
from ftrain.comms.host.process import stat_fields
from ftrain.launch.common.processes.children import children_of

POLL_S = 0.1
_PF_EXITING = 0x4  # the kernel's flags of a thread
_PF_SIGNALED = 0x400
_CPU_TIMEOUTS = 10  # a driver that spins uses CPU time too, so that counts only for this long
_UNPINNED_PAGES_MIN = 4096  # direct I/O pins a few pages all the time


def is_exiting(pid: int) -> bool:
    """Whether the process has begun to exit, and has not been reaped yet."""
    return bool(_exit_flags(pid))


def exits_by_itself(pid: int) -> bool:
    """Whether the process has begun to exit, and no signal was the cause."""
    return _exit_flags(pid) == _PF_EXITING


def is_dumping_core(pid: int) -> bool:
    """Whether the kernel is writing the process's core, to a file or a pipe.  SIGKILL ends that."""
    return bool(keyed_numbers(Path(f"/proc/{pid}/status"))["CoreDumping"])


def written_bytes(pid: int) -> int:
    """What the process has written to files and pipes so far; 0 if that is not known."""
    return keyed_numbers(Path(f"/proc/{pid}/io"))["wchar"]


def all_children(parent: int) -> list[int]:
    """The children of a process, including those whose main thread has already exited."""
    with suppress(OSError):
        return children_of(parent, zombies=True)
    return []


class ExitProgress:
    """Tells whether exiting processes advance.  ``timeout_s`` is ``detection.stop_timeout_s``.

    Progress is a growing core file, fewer pinned pages on the host, CPU time, or a completed exit.
    """

    def __init__(self, timeout_s: float) -> None:
        self.advanced_s = time.monotonic()  # of the newest progress, or else the beginning
        self._polled_s = self.advanced_s  # when the newest poll began
        self._cpu_counts_until_s = self.advanced_s + _CPU_TIMEOUTS * timeout_s
        self._work: dict[int, tuple[int, int]] = {}  # by process: bytes written, CPU ticks
        self._pinned_pages = _pinned_pages()

    @property
    def idle_s(self) -> float:
        """How long polls have found no progress.  A delay of this process itself does not count."""
        return max(0.0, self._polled_s - self.advanced_s)

    def poll(self, pids: Iterable[int]) -> bool:
        """Whether there was progress since the last call.  Running processes don't count."""
        self._polled_s = time.monotonic()
        cpu_counts = self._polled_s < self._cpu_counts_until_s
        before = self._work
        self._work = {pid: _work(pid) for pid in pids if is_exiting(pid) or is_dumping_core(pid)}
        advanced = bool(before.keys() - self._work.keys())
        for pid, (written, ticks) in self._work.items():
            written_before, ticks_before = before.get(pid, (written, ticks))
            computes = (ticks > ticks_before or _is_runnable(pid)) and cpu_counts
            advanced = advanced or computes or written > written_before
        # The driver may unpin in a thread of its own, even after the process is gone.
        if (pinned := _pinned_pages()) <= self._pinned_pages - _UNPINNED_PAGES_MIN:
            self._pinned_pages = pinned
            advanced = True
        if advanced:
            self.advanced_s = time.monotonic()
        return advanced


def _exit_flags(pid: int) -> int:
    try:
        return int(stat_fields(pid)[6]) & (_PF_EXITING | _PF_SIGNALED)
    except OSError, IndexError:
        return 0


def _work(pid: int) -> tuple[int, int]:
    try:
        ticks = sum(map(int, stat_fields(pid)[11:13]))  # of all threads
    except OSError:
        ticks = 0
    return written_bytes(pid), ticks


def _is_runnable(pid: int) -> bool:
    """Whether a thread has a CPU or waits for one, which can take long on a busy host."""
    with suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            with suppress(OSError):
                if stat_fields(f"{pid}/task/{thread}")[0] == "R":
                    return True
    return False


def _pinned_pages() -> int:
    counters = keyed_numbers(Path("/proc/vmstat"))
    return counters["nr_foll_pin_acquired"] - counters["nr_foll_pin_released"]

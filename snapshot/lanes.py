"""Threads that each work on one range of a node's data, and how many of them the host affords."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from queue import SimpleQueue
from typing import TypeVar

from ftrain.comms.host.process import run_in_background, usable_cores

LANES_MAX = 64
BACKGROUND_LANES_MAX = 16  # they also share the memory bandwidth with training
_SAMPLE_S = 1.0

_Task = TypeVar("_Task")
_Result = TypeVar("_Result")


class Cores:
    """A node's share of the host's cores; ``count`` 0: all that this process may use."""

    def __init__(self, count: int = 0) -> None:
        self._usable = usable_cores()
        self._count = count or self._usable
        self._lock = threading.Lock()
        self._sample = time.monotonic(), _others_busy_s()
        self._busy = float(self._usable)  # cores; all of them until that is measured

    def paused(self) -> int:
        """The lanes for work that training waits for."""
        return min(self._count, LANES_MAX)

    def beside_training(self) -> int:
        """One lane for every two cores that other processes have lately left idle, and at least
        one. The second core sends to another node's lane."""
        with self._lock:
            (then_s, before_s), now_s = self._sample, time.monotonic()
            if now_s - then_s >= _SAMPLE_S:
                self._sample = now_s, _others_busy_s()
                self._busy = max(0.0, self._sample[1] - before_s) / (now_s - then_s)
        free = self._count * (1 - self._busy / self._usable)
        return max(1, min(int(free / 2), BACKGROUND_LANES_MAX))


class Load:
    """Measures how busy this process's cores are from now on."""

    def __init__(self) -> None:
        self._began_s = time.monotonic()
        self._idle_s = _idle_s()

    def busy_share(self) -> float:
        """1 if that is unknown, as under a CPU quota, which leaves idle cores out of reach."""
        cores = len(os.sched_getaffinity(0))
        elapsed_s = time.monotonic() - self._began_s
        if usable_cores() < cores or elapsed_s <= 0:
            return 1.0
        idle_share = (_idle_s() - self._idle_s) / (cores * elapsed_s)
        return min(1.0, max(0.0, 1 - idle_share))


def _others_busy_s() -> float:
    """The CPU time that other processes have spent on this one's cores."""
    return len(os.sched_getaffinity(0)) * time.monotonic() - _idle_s() - time.process_time()


def _idle_s() -> float:
    names = {f"cpu{core}" for core in os.sched_getaffinity(0)}
    try:
        with open("/proc/stat") as file:
            rows = [line.split() for line in file if line.partition(" ")[0] in names]
    except OSError:
        rows = []
    return sum(int(row[4]) + int(row[5]) for row in rows) / os.sysconf("SC_CLK_TCK")


class Lanes:
    """Runs tasks in at most ``limit()`` threads, which is asked again whenever a task has ended."""

    def __init__(self, name: str, limit: Callable[[], int], *, background: bool = True) -> None:
        self._limit = limit
        self._pool = ThreadPoolExecutor(LANES_MAX, name, run_in_background if background else None)

    def run(
        self,
        take: Callable[[], _Task | None],
        work: Callable[[_Task], _Result],
        ended: Callable[[_Task, _Result], None],
    ) -> None:
        """Run tasks until ``take`` has no more and all have ended; only ``work`` runs in lanes.

        Raises the first error, once no task is running.
        """
        running: dict[Future[_Result], _Task] = {}
        finished: SimpleQueue[Future[_Result]] = SimpleQueue()
        try:
            while True:
                while len(running) < (limit := self._limit()) and (task := take()) is not None:
                    if limit == 1:
                        ended(task, work(task))
                        continue
                    running[future := self._pool.submit(work, task)] = task
                    future.add_done_callback(finished.put)
                if not running:
                    return
                future = finished.get()
                ended(running.pop(future), future.result())
        finally:
            wait(running)

    def map(self, work: Callable[[_Task], _Result], tasks: Iterable[_Task]) -> list[_Result]:
        """The results of all tasks, in their order."""
        numbered = enumerate(tasks)
        results: dict[int, _Result] = {}
        self.run(
            lambda: next(numbered, None),
            lambda task: work(task[1]),
            lambda task, result: results.update({task[0]: result}),
        )
        return [results[number] for number in range(len(results))]

    def close(self) -> None:
        """The threads end after their tasks."""
        self._pool.shutdown(wait=False)


ONE_LANE = Lanes("", lambda: 1)
"""The calling thread."""

"""The snapshot manager's worker threads, and how many of them the host can afford.

Encoding, hashing, rebuilding and writing files are divided into tasks, usually one for each range
of bytes. :class:`Cores` says how many threads should work on them: many while training waits for
the result, and few while it runs.

A *lane*, in this file's name and in arguments named ``lanes``, is such a worker thread.
"""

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
# The limit while training runs is lower, because the threads also compete for memory bandwidth.
BACKGROUND_LANES_MAX = 16
_SAMPLE_S = 1.0  # the shortest period over which the load of other processes is measured

_Task = TypeVar("_Task")
_Result = TypeVar("_Result")


class Cores:
    """Chooses numbers of worker threads. Any thread may call its methods.

    ``count`` is this node's share of the host's cores, or 0 for all that this process may use.
    """

    def __init__(self, count: int = 0) -> None:
        self._usable = usable_cores()
        self._count = count or self._usable
        self._lock = threading.Lock()
        self._sampled_at_s = time.monotonic()
        self._sampled_busy_s = _others_busy_s()
        # How many cores other processes keep busy. Until that is measured, assume all of them.
        self._busy_cores = float(self._usable)

    def paused(self) -> int:
        """Return the number of threads for work that training waits for, such as a rebuild."""
        return min(self._count, LANES_MAX)

    def beside_training(self) -> int:
        """Return the number of threads for background work, which is at least 1.

        There is one thread for every two cores that other processes have lately left idle. The
        second core is for sending this node's data to another node's worker thread.
        """
        with self._lock:
            now_s = time.monotonic()
            elapsed_s = now_s - self._sampled_at_s
            if elapsed_s >= _SAMPLE_S:
                busy_s = _others_busy_s()
                self._busy_cores = max(0.0, busy_s - self._sampled_busy_s) / elapsed_s
                self._sampled_at_s = now_s
                self._sampled_busy_s = busy_s

        idle_cores = self._count * (1 - self._busy_cores / self._usable)
        return max(1, min(int(idle_cores / 2), BACKGROUND_LANES_MAX))


class Load:
    """Measures how busy the cores that this process may run on are, from its creation on."""

    def __init__(self) -> None:
        self._began_s = time.monotonic()
        self._idle_s = _idle_s()

    def busy_share(self) -> float:
        """Return the share of the cores' time that any process has used, from 0 to 1.

        The result is 1 if that is unknown, as under a CPU quota, which leaves idle cores out of
        reach.
        """
        cores = len(os.sched_getaffinity(0))
        elapsed_s = time.monotonic() - self._began_s
        if usable_cores() < cores or elapsed_s <= 0:
            return 1.0
        idle_share = (_idle_s() - self._idle_s) / (cores * elapsed_s)
        return min(1.0, max(0.0, 1 - idle_share))


def _others_busy_s() -> float:
    """Return the CPU time that other processes have spent on this process's cores.

    The value has an arbitrary origin, so only the difference between two calls means anything.
    """
    return len(os.sched_getaffinity(0)) * time.monotonic() - _idle_s() - time.process_time()


def _idle_s() -> float:
    """Return the total idle time of this process's cores since boot, or 0 if it is unknown."""
    names = {f"cpu{core}" for core in os.sched_getaffinity(0)}
    try:
        with open("/proc/stat") as file:
            rows = [line.split() for line in file if line.partition(" ")[0] in names]
    except OSError:
        rows = []
    # The columns are "idle" and "iowait", in clock ticks.
    return sum(int(row[4]) + int(row[5]) for row in rows) / os.sysconf("SC_CLK_TCK")


class Lanes:
    """A pool of worker threads whose size may change while it works.

    Args:
        name: the prefix of the threads' names.
        limit: returns how many tasks may run at once. It is called again before each task starts.
            While it returns 1, tasks run in the calling thread.
        background: give the threads low disk priority, and keep them from preempting training when
            they wake up.
    """

    def __init__(self, name: str, limit: Callable[[], int], *, background: bool = True) -> None:
        self._limit = limit
        self._pool = ThreadPoolExecutor(LANES_MAX, name, run_in_background if background else None)

    def run(
        self,
        take: Callable[[], _Task | None],
        work: Callable[[_Task], _Result],
        ended: Callable[[_Task, _Result], None],
    ) -> None:
        """Run tasks until ``take`` has no more and all of them have ended.

        Only ``work`` runs in the worker threads. The other two run in the calling thread, so they
        may share state without a lock. The first error is raised once no task is running any more.

        Args:
            take: returns the next task, or None if there is none at the moment. It is asked again
                after each task that ends.
            work: carries out a task.
            ended: gets each task with its result, in the order in which the tasks end.
        """
        running: dict[Future[_Result], _Task] = {}
        finished: SimpleQueue[Future[_Result]] = SimpleQueue()
        try:
            while True:
                limit = self._limit()
                task = take() if len(running) < limit else None
                if task is None:
                    if not running:
                        return
                    future = finished.get()
                    ended(running.pop(future), future.result())
                elif limit == 1:
                    ended(task, work(task))
                else:
                    future = self._pool.submit(work, task)
                    running[future] = task
                    future.add_done_callback(finished.put)
        finally:
            # After an error, the caller may reuse the memory that the other tasks still write to.
            wait(running)

    def map(self, work: Callable[[_Task], _Result], tasks: Iterable[_Task]) -> list[_Result]:
        """Run ``work`` on each task, and return the results in the order of the tasks."""
        numbered = enumerate(tasks)
        results: dict[int, _Result] = {}
        self.run(
            take=lambda: next(numbered, None),  # (position, task)
            work=lambda pair: work(pair[1]),
            ended=lambda pair, result: results.update({pair[0]: result}),
        )
        return [results[number] for number in range(len(results))]

    def close(self) -> None:
        """Let the threads exit once their tasks have ended, without waiting for that."""
        self._pool.shutdown(wait=False)


CALLING_THREAD = Lanes("", lambda: 1)
"""A pool that runs every task in the calling thread."""

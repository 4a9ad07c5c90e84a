"""A small thread pool that shares the copying or hashing of a large snapshot."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue

from ftrain.comms.host.process import let_others_run_on

# A thread checks and hashes a few GB/s, and a GPU's link delivers over 50.
_THREADS_MAX = 16
# Less work than this is not worth waking a thread.
_THREAD_BYTES_MIN = 16 * 1024 * 1024


def cores_of_rank(local_ranks: int) -> int:
    """Return how many cores this rank may use.

    That is an equal share of the parent process's cores, but no more than this process is bound to.
    """
    own_cores = os.sched_getaffinity(0)
    launcher_cores = own_cores
    with suppress(OSError):
        launcher_cores = own_cores | os.sched_getaffinity(os.getppid())
    return min(len(own_cores), -(-len(launcher_cores) // local_ranks))


class _Batch:
    """The tasks of one :meth:`Workers.run`, which threads take in order until an error."""

    def __init__(self, count: int, task: Callable[[int], None]) -> None:
        self.errors: dict[int, BaseException] = {}  # by the number of the task
        self._task: Callable[[int], None] | None = task  # None once the batch has ended
        self._numbers = iter(range(count))
        self._running_helpers = 0
        self._condition = threading.Condition()

    def work(self, *, helper: bool) -> None:
        """Run tasks until none is left.  ``helper`` is False in the thread that made the batch."""
        while True:
            with self._condition:
                task = self._task
                number = next(self._numbers, None)
                if task is None or number is None or self.errors:
                    return
                self._running_helpers += helper
            try:
                task(number)
            except BaseException as error:  # Workers.run raises it in the calling thread
                self.errors[number] = error

            # Drop the task before ``end`` can return, because it keeps a slot mapped.
            del task
            with self._condition:
                self._running_helpers -= helper
                self._condition.notify()

    def end(self) -> None:
        """Wait for the tasks that have begun, but not for a helper that has not woken up yet."""
        with self._condition:
            self._task = None  # the task refers to a slot, and would keep it mapped
            self._condition.wait_for(lambda: not self._running_helpers)


class Workers:
    """Runs tasks in the calling thread and in helper threads, ``cores`` threads at most.

    A ``ChunkCopier`` owns one.  The helpers start on first use.  The standard library's pools don't
    fit here: they take no work once the script has ended, and they make the process's exit wait for
    a GPU that hangs.
    """

    def __init__(self, cores: int) -> None:
        self._cores = cores
        self._batches: SimpleQueue[_Batch | None] = SimpleQueue()  # None ends a helper
        self._helpers: list[threading.Thread] = []

    def threads_for(self, nbytes: int, *, beside_training: bool = False) -> int:
        """Return how many threads should process ``nbytes``.

        ``beside_training`` leaves one core to the training thread.
        """
        cores = self._cores - beside_training
        return max(1, min(cores, _THREADS_MAX, nbytes // _THREAD_BYTES_MIN))

    def run(self, count: int, task: Callable[[int], None], threads: int) -> None:
        """Call ``task`` with each number in ``range(count)``, in up to ``threads`` threads.

        No call is running when this returns or raises.  After a failure no further call begins, and
        the error of the lowest number that failed is raised.
        """
        helpers = min(threads, count) - 1
        if helpers < 1:
            for number in range(count):
                task(number)
            return

        # If a thread can't be started, the existing ones do its work.
        with suppress(RuntimeError):
            while len(self._helpers) < helpers:
                thread = threading.Thread(target=self._run_helper, name="ftrain-copy", daemon=True)
                thread.start()
                self._helpers.append(thread)

        batch = _Batch(count, task)
        try:
            for _ in self._helpers[:helpers]:
                self._batches.put(batch)
            batch.work(helper=False)
        finally:
            batch.end()

        if batch.errors:
            try:
                raise batch.errors[min(batch.errors)]
            finally:
                batch.errors.clear()  # their tracebacks keep the slot mapped

    def close(self) -> None:
        """End the helper threads, and wait for them."""
        for _ in self._helpers:
            self._batches.put(None)
        while self._helpers:
            self._helpers.pop().join()

    def _run_helper(self) -> None:
        let_others_run_on()
        while (batch := self._batches.get()) is not None:
            batch.work(helper=True)

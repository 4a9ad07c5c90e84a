"""Threads that share the copying or hashing of a large snapshot."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue

from ftrain.comms.host.process import let_others_run_on

_THREADS_MAX = 8  # more add little: memory bandwidth is the limit
_THREAD_BYTES_MIN = 16 * 1024 * 1024  # less is not worth waking a thread


def cores_of_rank(local_ranks: int) -> int:
    """This rank's share of the launcher's cores, and at most those that it is bound to."""
    own = launchers = os.sched_getaffinity(0)
    with suppress(OSError):
        launchers = own | os.sched_getaffinity(os.getppid())
    return min(len(own), -(-len(launchers) // local_ranks))


class _Batch:
    """Numbered tasks, which threads take in order until one fails."""

    def __init__(self, count: int, task: Callable[[int], None]) -> None:
        self.errors: dict[int, BaseException] = {}
        self._task: Callable[[int], None] | None = task
        self._numbers = iter(range(count))
        self._running = 0
        self._changed = threading.Condition()

    def work(self, *, helper: bool) -> None:
        while True:
            with self._changed:
                task, number = self._task, next(self._numbers, None)
                if task is None or number is None or self.errors:
                    return
                self._running += helper
            try:
                task(number)
            except BaseException as error:  # whatever it was: Workers.run raises it
                self.errors[number] = error
            del task
            with self._changed:
                self._running -= helper
                self._changed.notify()

    def end(self) -> None:
        """Wait for the tasks that have begun, but not for a thread that has not woken up yet."""
        with self._changed:
            self._task = None  # it keeps a slot mapped
            self._changed.wait_for(lambda: not self._running)


class Workers:
    """The calling thread and helper threads, ``cores`` in all.  Helpers start on first use.

    The standard library's pools take no work once the script has ended, and make an exit wait for
    a GPU that hangs.
    """

    def __init__(self, cores: int) -> None:
        self._cores = cores
        self._batches: SimpleQueue[_Batch | None] = SimpleQueue()
        self._helpers: list[threading.Thread] = []

    def threads_for(self, nbytes: int, *, beside_training: bool = False) -> int:
        """How many threads should process ``nbytes``; ``beside_training`` leaves it a core."""
        cores = self._cores - beside_training
        return max(1, min(cores, _THREADS_MAX, nbytes // _THREAD_BYTES_MIN))

    def run(self, count: int, task: Callable[[int], None], threads: int) -> None:
        """Call ``task`` for ``range(count)``.  Raises the error of the lowest number that failed,
        once no call is running."""
        helpers = min(threads, count) - 1
        if helpers < 1:
            for number in range(count):
                task(number)
            return
        with suppress(RuntimeError):  # no thread can be started: the others do its work
            while len(self._helpers) < helpers:
                thread = threading.Thread(target=self._help, name="ftrain-copy", daemon=True)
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
        """End the helpers."""
        for _ in self._helpers:
            self._batches.put(None)
        while self._helpers:
            self._helpers.pop().join()

    def _help(self) -> None:
        let_others_run_on()
        while (batch := self._batches.get()) is not None:
            batch.work(helper=True)

"""File I/O in threads, so that a stalled file system never stops an event loop or a training step.

The threads are daemons: unlike an executor's, they are not waited for when the process ends.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

_T = TypeVar("_T")
_log = logging.getLogger("ftrain")

BRIEF_S = 0.25  # the longest that a caller is blocked, once per stall
_QUEUED_BYTES_MAX = 64 * 1024 * 1024


class FileQueue:
    """Runs blocking work in order, in one thread that starts with the first piece of work."""

    def __init__(self, name: str, bytes_max: int = _QUEUED_BYTES_MAX) -> None:
        self._name = name
        self._bytes_max = bytes_max
        self._bytes = 0
        self._work: deque[tuple[Callable[[], object], int, float]] = deque()  # the first one runs
        self._changed = threading.Condition()
        self._thread: threading.Thread | None = None
        self._closed = False
        self._answers: deque[tuple[Future[Any], Callable[[Any], object]]] = deque()

    @property
    def delay_s(self) -> float:
        """The age of the oldest unfinished work; 0 if there is none."""
        with self._changed:
            return time.monotonic() - self._work[0][2] if self._work else 0.0

    def submit(self, work: Callable[[], object], nbytes: int = 0) -> bool:
        """Queue work that holds ``nbytes`` of data; False, and not queued, if too much waits."""
        with self._changed:
            if nbytes and self._bytes + nbytes > self._bytes_max:
                return False
            if self._thread is None:
                thread = threading.Thread(target=self._run, name=self._name, daemon=True)
                thread.start()
                self._thread = thread
            self._work.append((work, nbytes, time.monotonic()))
            self._bytes += nbytes
            self._changed.notify_all()
        return True

    def call(self, work: Callable[[], _T], then: Callable[[_T], object]) -> None:
        """Queue ``work``, and give its result to ``then`` in the running event loop, in order.

        That happens before this returns, unless the file system is slow.
        """
        loop, future = asyncio.get_running_loop(), Future[_T]()
        self._answers.append((future, then))
        self.submit(partial(_complete, future, work))
        self.wait_briefly()
        if future.done():
            self._answer()
        else:
            future.add_done_callback(lambda _: _call_in(loop, self._answer))

    def wait_briefly(self) -> None:
        """Wait for the queued work, but not at all once the queue is ``BRIEF_S`` behind."""
        self.flush(BRIEF_S - self.delay_s)

    def flush(self, timeout_s: float) -> bool:
        """Wait until all work is done; False after the timeout."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._work, max(0.0, timeout_s))

    def close(self, timeout_s: float) -> None:
        """Let the thread end when its work is done, and wait for that up to the timeout."""
        with self._changed:
            self._closed, thread = True, self._thread
            self._changed.notify_all()
        if thread is not None:
            thread.join(max(0.0, timeout_s))

    def _answer(self) -> None:
        while self._answers and self._answers[0][0].done():
            future, then = self._answers.popleft()
            then(future.result())

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._work or self._closed)
                if not self._work:
                    self._thread = None
                    return
                work, nbytes, _ = self._work[0]
            try:
                work()
            except Exception:  # a bug in one piece of work must not block those behind it
                _log.exception("%s failed", self._name)
            with self._changed:
                self._work.popleft()
                self._bytes -= nbytes
                self._changed.notify_all()


async def off_loop[T](work: Callable[..., T], *arguments: object) -> T:
    """The result of a blocking call, which gets a thread of its own."""
    return await asyncio.wrap_future(in_background(partial(work, *arguments)))


def briefly[T](work: Callable[[], T], otherwise: T, timeout_s: float | None = None) -> T:
    """The result of a blocking call, or ``otherwise`` after ``timeout_s``, by default ``BRIEF_S``.

    That is also the result if no thread can be started, as when memory is short.
    """
    try:
        future = in_background(work)
    except RuntimeError:
        return otherwise
    try:
        return future.result(timeout_s or BRIEF_S)
    except TimeoutError:
        return otherwise


def in_background[T](work: Callable[[], T]) -> Future[T]:
    """Run ``work`` in a thread that, unlike an executor's, does not delay the process's exit."""
    future = Future[T]()
    threading.Thread(target=_complete, args=(future, work), name="ftrain-io", daemon=True).start()
    return future


def _complete[T](future: Future[T], work: Callable[[], T]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(work())
        except BaseException as error:  # also a Rust panic; raised again where the result is read
            future.set_exception(error)


def _call_in(loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
    with suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(callback)

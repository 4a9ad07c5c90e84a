"""A timeout for calls that have none, such as those to a mount or a credential helper."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import TypeVar

_T = TypeVar("_T")


def in_background(action: Callable[[], _T]) -> Future[_T]:
    """Run ``action`` in a thread that, unlike an executor's, does not delay the process's exit."""
    future: Future[_T] = Future()

    def run() -> None:
        try:
            future.set_result(action())
        except BaseException as error:  # the waiting thread raises it
            future.set_exception(error)

    threading.Thread(target=run, name="ftrain-store-call", daemon=True).start()
    return future


def within(timeout_s: float, what: str, action: Callable[[], _T]) -> _T:
    """The result of ``action``.  After a TimeoutError, the action may still complete."""
    future = in_background(action)
    if not wait([future], timeout_s).done:
        raise TimeoutError(f"{what} timed out after {timeout_s:g} s")
    return future.result()

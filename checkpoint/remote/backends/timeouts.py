"""A timeout for calls that have none, such as those to a mount or a credential helper."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import wait

from ftrain.comms.files.background import in_background


def within[T](timeout_s: float, what: str, action: Callable[[], T]) -> T:
    """The result of ``action``.  After a TimeoutError, the action may still complete."""
    future = in_background(action)
    if not wait([future], timeout_s).done:
        raise TimeoutError(f"{what} timed out after {timeout_s:g} s")
    return future.result()

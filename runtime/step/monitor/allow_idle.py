"""Lets a script declare a wait that would otherwise be taken for a hang."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from ftrain.comms.environment import launch_context, watch_context
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.runtime.base import rank_process


@contextlib.contextmanager
def allow_idle() -> Iterator[None]:
    """Declare that this rank may be idle for any time, also while other ranks wait for it.

    Use it around a wait for something outside the job, such as a remote evaluation.  It needs no
    Session, and has no effect without ``ftrain launch``.  A long wait is still notified once, but
    ``detection.stall_timeout_s`` does not end it.
    """
    context = launch_context() if rank_process.launcher() is not None else watch_context()
    with contextlib.closing(TelemetryPage(context.telemetry_fd if context else -1)) as page:
        page[Word.IDLE_ALLOWED] += 1
        try:
            yield
        finally:
            page[Word.IDLE_ALLOWED] = max(0, page[Word.IDLE_ALLOWED] - 1)  # a rollback clears it

"""Reports of progress, which let a caller tell a slow snapshot manager from a stuck one.

Allocating slots or rebuilding a snapshot can take minutes, so such requests have no fixed timeout.
The manager sends a ``Working`` message every second in which its work advances, and the rank or
node that asked gives up only after a long silence. :func:`heartbeats` reports whether or not
anything advances, and is for work that can't get stuck or has its own deadline.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from ftrain.comms.errors import PeerLostError

REPORT_S = 1.0  # between two reports
SILENCE_S_MAX = 120.0  # how long a rank waits without an answer or a report of progress


class Progress:
    """Counts the units of a manager's long work: memory allocated, blocks rebuilt, chunks fetched.

    The ``SlotStore`` has one for the whole manager. Only changes of the count matter, not its
    value.
    """

    def __init__(self) -> None:
        self.count = 0

    def advance(self) -> None:
        """Count one more unit of work. Any thread may call it."""
        self.count += 1

    @contextmanager
    def reported(self, report: Callable[[], None]) -> Iterator[None]:
        """During the block, call ``report`` in the event loop after every second with progress."""
        reported_count = self.count

        def report_progress() -> None:
            nonlocal reported_count
            if reported_count != self.count:
                reported_count = self.count
                report()

        with heartbeats(report_progress):
            yield


@contextmanager
def heartbeats(beat: Callable[[], None]) -> Iterator[None]:
    """During the block, call ``beat`` every second, in the running event loop."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def tick() -> None:
        nonlocal timer
        timer = loop.call_later(REPORT_S, tick)
        # If the peer is gone, the code in the block finds that out when it sends its answer.
        with suppress(PeerLostError):
            beat()

    timer = loop.call_later(REPORT_S, tick)
    try:
        yield
    finally:
        timer.cancel()

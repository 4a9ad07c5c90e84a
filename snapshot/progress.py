"""Lets those who wait for a snapshot manager tell slow work from stuck work."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from ftrain.comms.errors import PeerLostError

REPORT_S = 1.0
SILENCE_S_MAX = 120.0  # that a request may go without an answer or a report of progress


class Progress:
    """Counts units of long work: memory allocated, blocks rebuilt, chunks fetched."""

    def __init__(self) -> None:
        self.count = 0

    def advance(self) -> None:
        """One more unit is done; from any thread."""
        self.count += 1

    @contextmanager
    def reported(self, report: Callable[[], None]) -> Iterator[None]:
        """During the block, call ``report`` after every second in which work advanced."""
        seen = self.count

        def report_progress() -> None:
            nonlocal seen
            if seen != self.count:
                seen = self.count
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
        with suppress(PeerLostError):  # the block finds out when it answers
            beat()

    timer = loop.call_later(REPORT_S, tick)
    try:
        yield
    finally:
        timer.cancel()

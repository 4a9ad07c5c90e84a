"""Shows the job's waits and this host's own, on the terminal and in ``ftrain status``."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path

from ftrain.comms.protocol.messages import Notice
from ftrain.comms.protocol.waits import Wait
from ftrain.launch.common.run_files.events import WaitData, WaitEvent, parse_event
from ftrain.launch.common.run_files.waits import WaitFile, WaitTracker, transfer_text, wait_text


class HostWaits:
    """``say`` prints a line; ``log`` gets the events of this host's :attr:`own` waits."""

    def __init__(
        self,
        run_dir: Path,
        say: Callable[[str], None],
        log: Callable[[WaitEvent], None] = lambda event: None,
    ) -> None:
        self._file, self._say, self._log = WaitFile(run_dir), say, log
        self.own = WaitTracker(self._report)

    def hear(self, notice: Notice) -> None:
        """Take a wait of the coordinator's."""
        event = parse_event({"kind": notice.kind, "data": notice.data})
        if isinstance(event, WaitEvent):
            self._show(event.data)

    def save_progress(self) -> str:
        """How far the save that the job waits for had come at its last report; "" if unknown."""
        return transfer_text(save) if (save := self._file.open.get("save")) else ""

    def disconnected(self) -> None:
        """The coordinator's waits end with the connection."""
        own = self.own.reported()
        self._file.end(wait for wait in self._file.open.values() if wait not in own)

    def close(self) -> None:
        """Nothing is waited for any more."""
        self._file.close()

    def _report(self, event: WaitEvent) -> None:
        self._log(event)
        self._show(event.data)

    def _show(self, wait: WaitData) -> None:
        if not wait.ended and wait != self._file.open.get(wait.name):
            self._say(wait_text(wait, time.time()))
        self._file.record(wait)


@asynccontextmanager
async def waiting(waits: HostWaits, wait: Wait) -> AsyncIterator[None]:
    """A wait before or after the job, when no supervisor runs; closes ``waits``."""
    with closing(waits):
        async with waits.own.during(wait):
            yield

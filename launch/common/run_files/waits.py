"""Turns what a process waits for into events, terminal lines and a file for ``ftrain status``.

A process gives :class:`WaitTracker` all of its current waits, again and again.  Each launch keeps
those that its terminal has shown in a :class:`WaitFile`, which counts while the process lives.
"""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from ftrain.comms.files.background import BRIEF_S
from ftrain.comms.files.run_files import make_run_directory
from ftrain.comms.host.process import start_ticks
from ftrain.comms.protocol.waits import Wait
from ftrain.comms.timers import sleep_aligned
from ftrain.launch.common.output.formatting import age_text, size_text
from ftrain.launch.common.output.host_names import host_name, node_text
from ftrain.launch.common.run_files.events import WaitData, WaitEvent
from ftrain.launch.common.run_files.status_file import Presence, StatusFile, read_status_file
from ftrain.recovery.protocol.membership.roster import name_some

POLL_S = 0.25
_STEADY_POLL_S = 0.5  # while the job only trains
_HOSTS_OWN = {"rendezvous", "coordinator"}  # waits of single hosts
_QUIET_S, _ROUTINE_QUIET_S = 2.0, 10.0  # shorter waits are not reported
_CHANGE_S = 5.0  # between two reports of a wait whose subject changes
_REMINDER_S = 60.0  # the first; the interval then doubles
_REMINDER_INTERVAL_S_MAX = 3600.0
_TRANSFER_INTERVAL_S_MAX = 30.0  # between two reports of a transfer; at first it is _CHANGE_S


def wait_text(wait: WaitData, now_s: float) -> str:
    """One line, as of Unix time ``now_s``."""
    if wait.ended:
        return f"waited {age_text(wait.waited_s)} for {wait.what}"
    key = f" ({wait.key})" if wait.key else ""
    if wait.limit:
        limit = wait.limit + key
    elif wait.deadline_s is not None:
        limit = f"up to {age_text(wait.deadline_s - now_s)} more{key}"
    else:
        limit = "no deadline" + (f" ({wait.key} sets one)" if wait.key else "")
    what = f"{wait.what}; {transfer_text(wait)}" if wait.transfer else wait.what
    return f"waiting for {what}; {age_text(now_s - wait.since_s)} so far, {limit}"


def transfer_text(wait: WaitData) -> str:
    """The bytes, rate and remaining time of the wait's transfer; "" without one."""
    if (one := wait.transfer) is None:
        return ""
    node = node_text(wait.node, wait.host)
    text = f"{node}: {size_text(one.done_bytes)} of {size_text(one.total_bytes)}"
    if not one.bytes_per_s:
        return f"{text}, no recent progress"
    return f"{text} at {size_text(round(one.bytes_per_s))}/s, about {age_text(one.left_s)} left"


@dataclass(slots=True)
class _OpenWait:
    data: WaitData
    changed_s: float  # Unix time at which it got its present subject
    reported: WaitData | None = None


class WaitTracker:
    """Reports a wait once it has lasted a moment, when it changes, as a reminder, and at its end.

    ``clock`` gives Unix time.
    """

    def __init__(
        self, report: Callable[[WaitEvent], None], clock: Callable[[], float] = time.time
    ) -> None:
        self._report, self._clock = report, clock
        self._open: dict[str, _OpenWait] = {}

    def reported(self) -> list[WaitData]:
        """The waits that were reported and have not ended."""
        return [one.reported for one in self._open.values() if one.reported is not None]

    def update(self, waits: Iterable[Wait]) -> None:
        """Take everything that is waited for now."""
        now_s, current = self._clock(), {wait.name: wait for wait in waits}
        for name in [name for name in self._open if name not in current]:
            if (last := self._open.pop(name).reported) is not None:
                last = replace(last, transfer=None, node=-1)
                self._send(replace(last, waited_s=now_s - last.since_s, ended=True), now_s)
        for name, wait in current.items():
            known = self._open.get(name)
            data = _data(wait, now_s, known.data if known else None)
            changed_s = known.changed_s if known and known.data.what == data.what else now_s
            one = self._open[name] = _OpenWait(data, changed_s, known.reported if known else None)
            if _is_due(data, one.reported, now_s - changed_s):
                one.reported = data
                self._send(data, now_s)

    async def follow(
        self, waits: Callable[[], Iterable[Wait]], is_steady: Callable[[], bool] = lambda: False
    ) -> None:
        """Call :meth:`update` a few times a second, until cancelled."""
        while True:
            self.update(waits())
            await sleep_aligned(_STEADY_POLL_S if is_steady() else POLL_S)

    @asynccontextmanager
    async def during(self, wait: Wait) -> AsyncIterator[None]:
        """``wait`` is the only one for the duration of the block."""
        task = asyncio.create_task(self.follow(lambda: [wait]))
        try:
            yield
        finally:
            task.cancel()
            self.update(())

    def _send(self, data: WaitData, now_s: float) -> None:
        self._report(WaitEvent(text=wait_text(data, now_s), data=data))


def _data(wait: Wait, now_s: float, before: WaitData | None = None) -> WaitData:
    since_s = before.since_s if before else now_s
    deadline_s = now_s + wait.left_s if math.isfinite(wait.left_s) else None
    if before and before.key == wait.key and before.deadline_s and deadline_s:
        deadline_s = min(deadline_s, before.deadline_s)  # `left_s` may be the whole timeout
    return WaitData(
        name=wait.name,
        what=wait.what,
        since_s=since_s,
        waited_s=now_s - since_s,
        deadline_s=deadline_s,
        key=wait.key,
        limit=wait.limit,
        routine=wait.routine,
        transfer=wait.transfer,
        node=wait.node,
    )


def _is_due(data: WaitData, reported: WaitData | None, subject_s: float) -> bool:
    """Whether to report a wait that has had its present subject for ``subject_s``."""
    if reported is None:
        quiet_s = _ROUTINE_QUIET_S if data.routine else _QUIET_S
        return data.transfer is not None or data.waited_s >= quiet_s
    if data.transfer and not reported.transfer:
        return True
    if data.transfer and reported.transfer and data.transfer.kind == reported.transfer.kind:
        interval_s = min(max(_CHANGE_S, reported.waited_s / 6), _TRANSFER_INTERVAL_S_MAX)
        return data.waited_s >= reported.waited_s + interval_s
    if (data.what, data.key, data.transfer) != (reported.what, reported.key, reported.transfer):
        # The line gives the time of the whole wait, and so would blame a brief part for all of it.
        is_brief = data.routine and data.what != reported.what and subject_s < _CHANGE_S
        if is_brief and data.transfer is None:
            return False
        return data.waited_s >= reported.waited_s + _CHANGE_S
    interval_s = min(reported.waited_s, _REMINDER_INTERVAL_S_MAX)
    return not data.routine and data.waited_s >= max(_REMINDER_S, reported.waited_s + interval_s)


class WaitFile:
    """The open waits of this process, in a run directory.  Never blocks for long, never raises."""

    def __init__(self, run_dir: Path) -> None:
        pid = os.getpid()
        path = run_dir / "state" / f"waits-{pid}-{start_ticks(pid)}-{host_name()}.json"
        self._file = StatusFile(path, lambda: list(self.open.values()) or None)
        self.open: dict[str, WaitData] = {}

    def record(self, wait: WaitData) -> None:
        """Add, change or end a wait."""
        self.open = {n: one for n, one in (self.open | {wait.name: wait}).items() if not one.ended}
        self._file.changed()

    def end(self, waits: Iterable[WaitData]) -> None:
        """End waits whose end nobody will report."""
        for wait in waits:
            self.record(replace(wait, ended=True))

    def close(self) -> None:
        """Remove the file."""
        self.end(self.open.values())
        self._file.close(BRIEF_S)


@contextmanager
def recorded(run_dir: Path, wait: Wait) -> Iterator[None]:
    """Show a wait in ``ftrain status`` during blocking code that prints its own message."""
    # The launch reports an unusable directory when it opens it.
    with suppress(OSError):
        make_run_directory(run_dir)
    file = WaitFile(run_dir)
    file.record(_data(wait, time.time()))
    try:
        yield
    finally:
        file.close()


def read_waits(run_dir: Path) -> tuple[WaitData, ...]:
    """The waits of the processes that are alive on any host, oldest first."""
    files = (read_status_file(p, list[WaitData]) for p in run_dir.glob("state/waits-*.json"))
    alive = [file for file in files if file and file.presence is Presence.ALIVE]
    alive.sort(key=lambda file: (file.local, file.written_s))
    found = {wait.name: wait for file in alive for wait in file.content}
    for name in _HOSTS_OWN & found.keys():  # the job may go on without these hosts
        waiting = [file for file in alive if any(wait.name == name for wait in file.content)]
        if not all(file.local for file in waiting):
            hosts = name_some(sorted({file.host for file in waiting}), ", ")
            what = found[name].what.replace("this host", "that host")
            found[name] = replace(found[name], what=f"{hosts} to reach {what}")
    return tuple(sorted(found.values(), key=lambda wait: wait.since_s))

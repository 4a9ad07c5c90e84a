"""Blocked file I/O holds up neither the caller nor the order of persisting and sending."""

from __future__ import annotations

import asyncio
import os
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest

from ftrain.comms.driver import BackgroundDriver
from ftrain.comms.files.background import FileQueue, briefly
from ftrain.comms.monitoring.events import EventLog, read_events
from ftrain.comms.protocol.ready import Ready


class Counter:
    """Promises each number that it receives; negative ones need no persisting."""

    def __init__(self) -> None:
        self.ticks = 0
        self._ready = Ready()

    def tick(self) -> None:
        self.ticks += 1

    def receive(self, number: int) -> None:
        self._ready = Ready(number if number > 0 else None, ((0, number),), (number,))

    def ready(self) -> Ready:
        ready, self._ready = self._ready, Ready()
        return ready


def drive(error: Exception | None) -> tuple[list, int]:
    done, disk, machine = [], threading.Event(), Counter()

    def persist(number: int) -> None:
        disk.wait()
        if error:
            raise error
        done.append(("stored", number))

    async def run() -> None:
        driver = BackgroundDriver(
            machine,
            persist,
            lambda _, number: done.append(("sent", number)),
            lambda number: done.append(("performed", number)),
            done.append,
        )
        for number in (1, -1, 2, 3):
            driver.receive(number)
            driver.tick()
        assert (done, machine.ticks) == ([], 0)
        disk.set()
        while driver.blocked and error not in done:
            await asyncio.sleep(0.001)
        driver.receive(-2)
        driver.tick()
        driver.queue.close(30)

    asyncio.run(run())
    return done, machine.ticks


def test_nothing_leaves_before_its_state_is_stored() -> None:
    done, ticks = drive(None)
    out = [(what, number) for number in (1, -1, 2, 3, -2) for what in ("sent", "performed")]
    assert done == [("stored", 1), *out[:2], ("stored", 3), *out[2:]]
    assert ticks == 1


def test_nothing_ever_leaves_after_a_failed_persist() -> None:
    error = OSError("gone")
    assert drive(error) == ([error], 0)


def test_events_wait_in_memory_up_to_a_limit(tmp_path: Path) -> None:
    queue, disk = FileQueue("test", bytes_max=1000), threading.Event()
    queue.submit(disk.wait)
    # A real clock's digits vary, and a shorter event would fit after a longer one was refused.
    clock = Mock(**{"wall_s.return_value": 1.5, "monotonic_ns.return_value": 5})
    log = EventLog(tmp_path / "events", 1 << 20, clock, queue=queue)
    for number in range(100):
        log.write("count", number=number)
    assert not (tmp_path / "events").exists()
    disk.set()
    log.close()
    queue.close(30)
    assert 0 < log.lost < 100
    assert [e["number"] for e in read_events(tmp_path / "events")] == list(range(100 - log.lost))


def test_a_brief_call_gives_up_on_a_blocked_read(tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    assert briefly(pipe.read_text, "no answer") == "no answer"
    pipe.write_text("late")


def test_a_brief_call_needs_no_thread_but_hides_no_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """A rank that is short of memory makes one to say that its checkpoint has failed."""
    with pytest.raises(RuntimeError, match="its own"):
        briefly(Mock(side_effect=RuntimeError("its own")), "no answer")
    refuse = Mock(side_effect=RuntimeError("can't start new thread"))
    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert briefly(lambda: "answer", "no answer") == "no answer"

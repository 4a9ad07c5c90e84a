"""Process supervision for jobs and fleets: start, heartbeats, restart with backoff, cleanup.

A launch has one :class:`ProcessSupervisor`, and a :class:`Service` for each process that it keeps
running.  The caller decides which exits deserve a restart::

    while child := await service.run(arguments):
        if child.popen.returncode == 0 or service.schedule_restart():
            break
"""

from __future__ import annotations

import asyncio
import signal
import subprocess
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from contextlib import asynccontextmanager, closing
from dataclasses import KW_ONLY, dataclass, field
from typing import IO, Any, TypeVar

from ftrain.comms.environment import NOTIFY_FD_VARIABLE, notify_descriptor
from ftrain.comms.host.process import LAUNCHER_SIGNALS, hold_stop_signals
from ftrain.comms.timers import sleep_aligned
from ftrain.launch.common.output.console import Console
from ftrain.launch.common.processes.cannot_start import (
    SEE_OUTPUT,
    CannotStartError,
    crash_loop_text,
)
from ftrain.launch.common.processes.children import Child, Children
from ftrain.launch.common.processes.heartbeat import PERIOD_S, HeartbeatMonitor
from ftrain.recovery.injection.coordinator_hold import HOLD_POLL_S
from ftrain.recovery.protocol.membership.records import EXIT_FAILED

_T = TypeVar("_T")

_QUICK_S = 3.0  # a process that exits sooner than this never worked
_BACKOFF_S = (0.1, 0.2, 0.4, 0.8, 1.6, 2.0)
_START_RETRY_S = 1.0  # after the system refused to start a process
_FIRST_START_TRIES = 10
_KILL_TIMEOUT_S = 2.0
_LINE_BYTES_MAX = 1024 * 1024


class ProcessSupervisor:
    """Owns the child processes, background tasks, signal handlers and exit code of a launch."""

    def __init__(self, console: Console) -> None:
        self.console = console
        self.children = Children()
        self._loop = asyncio.get_running_loop()
        self.exit_code: asyncio.Future[int] = self._loop.create_future()
        self._tasks: set[asyncio.Task[Any]] = set()

    @property
    def finished(self) -> bool:
        """Whether the exit code is decided; no process is started after that."""
        return self.exit_code.done()

    def finish(self, code: int) -> None:
        """Decide the exit code; the first call wins."""
        if not self.finished:
            self.exit_code.set_result(code)

    def fail(self, message: str, code: int = EXIT_FAILED) -> None:
        """Print an error message and finish, unless the launch has finished already."""
        if not self.finished:
            self.console.line(f"ftrain: {message}", "error")
            self.finish(code)

    def spawn(self, coroutine: Coroutine[Any, Any, _T]) -> asyncio.Task[_T]:
        """Run a task until the launch ends; an exception in it fails the launch."""
        task = self._loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._task_done)
        return task

    @asynccontextmanager
    async def running(self, on_stop: Callable[[signal.Signals], None]) -> AsyncIterator[None]:
        """Supervise inside the block; on leaving it, kill every descendant and cancel the tasks."""
        self._loop.add_signal_handler(signal.SIGCHLD, self.children.reap)
        for number in LAUNCHER_SIGNALS:
            if signal.getsignal(number) is not signal.SIG_IGN:  # nohup, or a background job
                self._loop.add_signal_handler(number, on_stop, number)
        hold_stop_signals(False)  # a replica group starts with them blocked
        self.spawn(self._check_heartbeats())
        try:
            yield
        finally:
            self.finish(EXIT_FAILED)
            self.children.kill_all()
            await wait_until(self.children.none_left, _KILL_TIMEOUT_S)
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)
            # The other handlers stay, so that a repeated SIGTERM can't prevent the last upload.
            for number in (signal.SIGCHLD, signal.SIGINT):
                self._loop.remove_signal_handler(number)

    def _task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.fail(f"internal error: {error!r}")

    async def _check_heartbeats(self) -> None:
        while True:
            await sleep_aligned(PERIOD_S)
            for child in self.children.kill_silent():
                self.console.line(
                    f"ftrain: the {child.name} {child.lost}: it is being replaced", "warning"
                )


class Restarts:
    """Backoff and crash-loop detection: counts the consecutive quick exits of one service."""

    def __init__(self) -> None:
        self.has_worked = False  # any of its processes
        self._quick = 0

    def ended(self, child: Child, *, explained: bool = False) -> float:
        """Count an exit; returns the seconds to wait before the restart.

        An injected fault (``explained``) or a kill for missed heartbeats does not count.
        """
        if not _failed_to_start(child) or explained or child.lost:
            self.has_worked = True
            self._quick = 0
            return 0.0
        answered = child.heartbeat is not None and child.heartbeat.began_s is not None
        self.has_worked |= answered and child.popen.returncode < 0  # killed from outside
        self._quick += 1
        return _BACKOFF_S[min(self._quick, len(_BACKOFF_S)) - 1]

    def hopeless(self, child: Child) -> str:
        """An error message if the service is in a crash loop, else the empty string."""
        code = child.popen.returncode
        if code == CannotStartError.exit_code:
            return f"the {child.name} can't start; {SEE_OUTPUT}"
        return crash_loop_text(child.name, child.ended, self._quick, killed=code < 0)


def _failed_to_start(child: Child) -> bool:
    """Imports may be slow, so a process with heartbeats has started only once it has answered."""
    if child.age_s < _QUICK_S or child.heartbeat is None:
        return child.age_s < _QUICK_S
    if (began_s := child.heartbeat.began_s) is None:
        return True
    return child.popen.returncode >= 0 and time.monotonic() - began_s < _QUICK_S


@dataclass(eq=False)
class Service:
    """One ``python -m module`` process and the processes that replace it."""

    supervisor: ProcessSupervisor
    name: str  # follows "the" in messages
    module: str
    _: KW_ONLY
    pass_fds: Sequence[int] = ()
    environment: Mapping[str, str] | None = None  # added to the inherited one
    stdout: int | None = None
    stderr: int | None = None
    on_line: Callable[[str], None] | None = None  # receives both outputs instead
    heartbeat: Callable[[], HeartbeatMonitor] | None = None
    held: Callable[[], bool] = lambda: False  # whether an injected fault delays the restart
    block_stop_signals: bool = False
    notifies: bool = False  # it inherits the socket for notifications
    optional: bool = False  # the launch goes on while the system refuses to start it
    child: Child | None = field(default=None, init=False)  # the latest process
    _restarts: Restarts = field(default_factory=Restarts, init=False)
    _backoff_s: float = field(default=0.0, init=False)
    _stopped: bool = field(default=False, init=False)

    @property
    def alive(self) -> bool:
        """Whether a process is running now."""
        return self.child is not None and not self.child.ended

    @property
    def has_worked(self) -> bool:
        """Whether any process that has ended had got past its start."""
        return self._restarts.has_worked

    async def run(self, arguments: Sequence[str]) -> Child | None:
        """Start a process, after any backoff, and return it once it has exited.

        Returns None if the launch has finished, or the service was stopped before the start.
        """
        if self.child is not None:
            await wait_until(self._cancelled, self._backoff_s)
            while self.held() and not self._cancelled():
                await asyncio.sleep(HOLD_POLL_S)
        exited = asyncio.Event()
        child = await self._start(arguments, exited)
        if child is None:
            return None
        self.child = child
        if self.on_line is not None and child.popen.stdout is not None:
            await _read_lines(child.popen.stdout, self.on_line)
        await exited.wait()
        return None if self.supervisor.finished else child

    def schedule_restart(self) -> str:
        """Set the backoff for the next :meth:`run`; returns an error message in a crash loop."""
        assert self.child is not None
        self._backoff_s = self._restarts.ended(self.child, explained=self.held())
        return self._restarts.hopeless(self.child)

    def stop(self, number: signal.Signals) -> None:
        """Send a signal to the running process, if any, and start no other."""
        self._stopped = True
        if self.child is not None:
            self.child.kill(number)

    def _cancelled(self) -> bool:
        return self._stopped or self.supervisor.finished

    async def _start(self, arguments: Sequence[str], exited: asyncio.Event) -> Child | None:
        """Retry while the system lacks processes or descriptors, but not for ever at first."""
        tries, fds, environment = 0, [*self.pass_fds], dict(self.environment or {})
        if self.notifies and (fd := notify_descriptor()) is not None:
            fds.append(fd)
            environment[NOTIFY_FD_VARIABLE] = str(fd)
        while not self._cancelled():
            try:
                return self.supervisor.children.start(
                    self.name,
                    self.module,
                    arguments,
                    lambda _: exited.set(),
                    pass_fds=fds,
                    stdout=subprocess.PIPE if self.on_line else self.stdout,
                    stderr=subprocess.STDOUT if self.on_line else self.stderr,
                    heartbeat=self.heartbeat() if self.heartbeat else None,
                    environment=environment,
                    block_stop_signals=self.block_stop_signals,
                )
            except OSError as error:
                why = error.strerror or error
                why = f"{error.filename}: {why}" if error.filename else why
                text = f"the {self.name} can't be started ({why})"
                tries += 1
                if tries == 1:
                    self.supervisor.console.line(f"ftrain: {text}: retrying", "warning")
                if tries == _FIRST_START_TRIES and self.child is None and not self.optional:
                    self.supervisor.fail(f"{text}: raise the limits of processes and open files")
            await wait_until(self._cancelled, _START_RETRY_S)
        return None


async def wait_until(condition: Callable[[], bool], timeout_s: float) -> None:
    """Poll until the condition holds or the timeout expires."""
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + timeout_s
    while not condition() and loop.time() < deadline_s:
        await asyncio.sleep(0.005)


async def _read_lines(pipe: IO[bytes], on_line: Callable[[str], None]) -> None:
    """Read to the end of the pipe whatever it holds, so that the writer never blocks."""
    reader = asyncio.StreamReader(limit=_LINE_BYTES_MAX)
    transport, _ = await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), pipe
    )
    with closing(transport):
        while True:
            try:
                line = await reader.readline()
            except ValueError:
                on_line(f"(a line longer than {_LINE_BYTES_MAX} bytes is in the logs only)")
                continue
            if not line:
                return
            on_line(line.decode(errors="replace").rstrip())

"""Starts, reaps and kills the agent's child processes.

The agent is a subreaper, so ranks (which the fork server forks for it) and whatever they leave
behind become its children as well.  Helpers, such as W&B's service, get time to flush.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

from ftrain.comms.host.process import (
    become_subreaper,
    start_module,
    stat_fields,
    tie_to_this_thread,
)
from ftrain.configs.schema import DetectionConfig
from ftrain.launch.agent.rank_helpers import may_flush
from ftrain.launch.common.processes.children import children_of, ended_child, signal_child
from ftrain.launch.common.processes.exits import POLL_S, ExitProgress, is_dumping_core, is_exiting

OnEnd = Callable[[int], None]  # called with the wait status

_UNCLAIMED_MAX = 1024
_POLL_S = 0.005
_FLUSH_S = 10.0  # from a helper's SIGTERM to its SIGKILL, while the next generation runs
_LAST_FLUSH_S = 3.0  # at the end of the job: less than the supervisor waits for the agent
_STOP_TIMEOUT_S = DetectionConfig().stop_timeout_s


class Reaper:
    """Waits for every child of this process, from the running asyncio loop.

    ``on_core_cut`` receives the pid of a child that is killed because its core dump has stalled.
    """

    def __init__(
        self,
        flush_s: float = _FLUSH_S,
        stop_timeout_s: float = _STOP_TIMEOUT_S,
        on_core_cut: Callable[[int], None] = lambda pid: None,
    ) -> None:
        become_subreaper()
        self._flush_s = flush_s
        self._stop_timeout_s = stop_timeout_s
        self._on_core_cut = on_core_cut
        self._dumping: dict[int, asyncio.TimerHandle] = {}  # whose SIGKILL is put off
        self._cut: set[int] = set()  # killed during a dump, which /proc shows a little longer
        self._helpers: dict[int, asyncio.TimerHandle] = {}  # with the timer of their next signal
        self._watched: dict[int, OnEnd] = {}
        self._started: dict[int, subprocess.Popen[bytes]] = {}
        self._unclaimed: dict[int, int] = {}  # pid -> status, of children nobody watched yet
        self._loop = asyncio.get_running_loop()
        self._loop.add_signal_handler(signal.SIGCHLD, self._reap)

    def start(
        self,
        module: str,
        arguments: Sequence[str],
        on_end: OnEnd | None,
        *,
        environment: Mapping[str, str],
        pass_fds: Sequence[int] = (),
    ) -> int:
        """Start ``python -m module arguments`` in a process group of its own; returns its pid.

        Without ``on_end``, the caller has to :meth:`watch` it.
        """
        popen = start_module(module, arguments, environment=environment, pass_fds=pass_fds)
        return self._adopt(popen, on_end)

    def start_program(
        self,
        arguments: Sequence[str],
        on_end: OnEnd,
        *,
        environment: Mapping[str, str],
        output: int,
    ) -> int:
        """Start a program in a process group of its own, writing to ``output``; returns its pid."""
        popen = subprocess.Popen(
            arguments,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=environment,
            process_group=0,
        )
        return self._adopt(popen, on_end)

    def start_rank(
        self,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        stdout: int,
        stderr: int,
        pass_fds: Sequence[int],
    ) -> int:
        """Start a program in a session of its own; returns its pid, for :meth:`watch`."""
        popen = subprocess.Popen(
            arguments,
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=stderr,
            env=environment,
            pass_fds=pass_fds,
            start_new_session=True,
            preexec_fn=tie_to_this_thread(),
        )
        return self._adopt(popen, None)

    def watch(self, pid: int, on_end: OnEnd) -> None:
        """Call ``on_end`` when ``pid``, which is or soon will be a child, ends (or has ended)."""
        status = self._unclaimed.pop(pid, None)
        if status is None:
            self._watched[pid] = on_end
        else:
            self._loop.call_soon(on_end, status)

    def kill(self, pid: int) -> None:
        """SIGKILL a watched child and its process group; nothing happens when it has ended.

        A child that dumps core is left to finish that, unless the dump stalls.
        """
        if pid in self._watched and pid not in self._dumping:
            self._kill_unless_dumping(pid, None)

    def _kill_unless_dumping(self, pid: int, progress: ExitProgress | None) -> None:
        self._dumping.pop(pid, None)
        if pid not in self._cut and is_dumping_core(pid):
            progress = progress or ExitProgress(self._stop_timeout_s)
            progress.poll([pid])
            if progress.idle_s < self._stop_timeout_s / 2:  # the other half is for the exit
                again = partial(self._kill_unless_dumping, pid, progress)
                self._dumping[pid] = self._loop.call_later(POLL_S, again)
                return
            self._cut.add(pid)
            self._on_core_cut(pid)
        _kill_group(pid)
        signal_child(pid, signal.SIGKILL)

    def terminate(self, pid: int, number: int = signal.SIGTERM) -> None:
        """Signal a watched child; nothing happens when it has ended."""
        if pid in self._watched:
            signal_child(pid, number)

    def signal_group(self, pid: int, number: int) -> None:
        """Signal a watched child and its process group; nothing happens when it has ended."""
        if pid in self._watched:
            _kill_group(pid, number)

    def strays(self) -> list[int] | None:
        """Living children that nobody watches: processes that a dead rank started.

        Helpers among them get time to flush instead.  None: there is no descriptor left to look
        for them with.
        """
        try:
            found = [pid for pid in _children() if pid not in self._watched]
        except OSError:
            return None
        for pid in filter(may_flush, found):
            self._helpers[pid] = self._loop.call_later(self._flush_s / 10, self._stop_helper, pid)
            self._watched[pid] = partial(self._helper_ended, pid)
        return [pid for pid in found if pid not in self._helpers]

    def _stop_helper(self, pid: int) -> None:
        """SIGTERM a helper that has had a moment to read the rank's data; SIGKILL it later."""
        self.terminate(pid)
        self._helpers[pid] = self._loop.call_later(self._flush_s, self.kill, pid)

    def _helper_ended(self, pid: int, status: int) -> None:
        self._helpers.pop(pid).cancel()

    async def kill_strays(self, deadline_s: float = 5.0) -> bool:
        """End every stray; whether none is left at the deadline."""
        deadline = time.monotonic() + deadline_s
        while (left := self.strays()) != [] and time.monotonic() < deadline:
            for pid in left or ():
                signal_child(pid, signal.SIGKILL)
            await asyncio.sleep(_POLL_S)
            self._reap()
        return left == []

    async def kill_all(self, deadline_s: float = 5.0) -> bool:
        """End every child; whether none is left.  The deadline counts from the newest progress.

        A core dump would end with this process, and the next job may need the ranks' memory.
        """
        began = time.monotonic()
        progress = ExitProgress(self._stop_timeout_s)
        while (strays := self.strays()) != [] or self._watched:
            waited_s = time.monotonic() - began
            progress.poll(self._watched)
            if progress.idle_s >= deadline_s and not self._dumping:
                return False
            for pid in list(self._watched):
                if pid not in self._helpers or waited_s > _LAST_FLUSH_S:
                    self.kill(pid)
            for pid in strays or ():
                signal_child(pid, signal.SIGKILL)
            await asyncio.sleep(_POLL_S if waited_s < deadline_s else POLL_S)
            self._reap()
        return True

    def _adopt(self, popen: subprocess.Popen[bytes], on_end: OnEnd | None) -> int:
        self._started[popen.pid] = popen
        if on_end is not None:
            self._watched[popen.pid] = on_end
        return popen.pid

    def _reap(self) -> None:
        while (pid := ended_child()) is not None:
            on_end = self._watched.pop(pid, None)
            self._cut.discard(pid)
            if (timer := self._dumping.pop(pid, None)) is not None:
                timer.cancel()
            if on_end is not None:
                _kill_group(pid)  # before its number is free for others
            status = os.waitpid(pid, 0)[1]
            popen = self._started.pop(pid, None)
            if popen is not None:
                popen.returncode = os.waitstatus_to_exitcode(status)
            if on_end is not None:
                on_end(status)
            else:
                self._unclaimed[pid] = status
                while len(self._unclaimed) > _UNCLAIMED_MAX:
                    del self._unclaimed[next(iter(self._unclaimed))]

    def forget_strays(self) -> None:
        """No child is about to be watched: forget who ended unwatched (their pids come again)."""
        self._unclaimed.clear()


def pending_status(pid: int) -> int:
    """The wait status of a process that has begun to exit; 0 if it has not, or it is not known.

    Dumping core, or releasing pinned and GPU memory, can delay the exit for tens of seconds.
    """
    try:
        return int(stat_fields(pid)[49]) if is_exiting(pid) else 0
    except OSError, IndexError:
        return 0


def _children() -> list[int]:
    """Living children of this process."""
    found: list[int] = []
    try:
        for task in Path("/proc/self/task").iterdir():
            found += [int(word) for word in (task / "children").read_text().split()]
    except OSError:  # a kernel without that file: look through all processes
        return children_of(os.getpid())
    return found


def _kill_group(pid: int, number: int = signal.SIGKILL) -> None:
    """Signal the process group that ``pid`` led, if it led one."""
    try:
        os.killpg(pid, number)
    except ProcessLookupError, PermissionError:
        return  # PermissionError: only a zombie of another user is left

"""Starts, reaps and kills the supervisor's child processes.

The supervisor is a subreaper: it adopts the orphans of a dead child and kills them at once. When it
has no child left, no process of the job is left. supervisor/subreaper.py ensures that it has no
unrelated children.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from ftrain.comms.environment import inherited_environment
from ftrain.comms.host.process import (
    NO_DESCRIPTOR,
    become_subreaper,
    describe_returncode,
    start_module,
    stat_fields,
)
from ftrain.launch.common.processes.heartbeat import HeartbeatMonitor


class Child:
    """One started process."""

    def __init__(
        self, name: str, popen: subprocess.Popen[bytes], heartbeat: HeartbeatMonitor | None = None
    ) -> None:
        self.name = name
        self.pid = popen.pid
        self.started_s = time.monotonic()
        self.popen = popen
        self.heartbeat = heartbeat
        self.lost = ""  # why it was given up and killed, as text

    @property
    def ended(self) -> str:
        """How it ended, as text; empty while it lives."""
        code = self.popen.returncode
        return "" if code is None else self.lost or describe_returncode(code)

    @property
    def age_s(self) -> float:
        """Seconds since it was started."""
        return time.monotonic() - self.started_s

    def kill(self, number: signal.Signals = signal.SIGKILL) -> None:
        """Send a signal, unless it has ended."""
        if self.popen.returncode is None:  # not waited for, so the number is still its own
            os.kill(self.pid, number)


class Children:
    """All child processes of the supervisor. Call :meth:`reap` on SIGCHLD."""

    def __init__(self) -> None:
        become_subreaper()
        self._children: dict[int, tuple[Child, Callable[[Child], None]]] = {}

    def start(
        self,
        name: str,
        module: str,
        arguments: Sequence[str],
        on_end: Callable[[Child], None],
        *,
        pass_fds: Sequence[int] = (),
        stdout: int | None = None,
        stderr: int | None = None,
        heartbeat: HeartbeatMonitor | None = None,
        environment: Mapping[str, str] | None = None,
        block_stop_signals: bool = False,
    ) -> Child:
        """Start a child with :func:`start_module`; ``environment`` adds to the inherited one.

        Raises OSError when the system has no process or descriptor left.
        """
        if heartbeat is not None:
            arguments = [*arguments, "--pulse-fd", str(heartbeat.child_fd)]
            pass_fds = [*pass_fds, heartbeat.child_fd]
        try:
            popen = start_module(
                module,
                arguments,
                environment={**inherited_environment(), **(environment or {})},
                pass_fds=pass_fds,
                stdout=stdout,
                stderr=stderr,
                block_stop_signals=block_stop_signals,
            )
        except OSError:
            if heartbeat is not None:
                heartbeat.close()
            raise
        if heartbeat is not None:
            heartbeat.started()
        child = Child(name, popen, heartbeat)
        self._children[child.pid] = (child, on_end)
        return child

    def reap(self) -> None:
        """Notice every child that ended, and end everything that came to us as an orphan."""
        while (pid := ended_child()) is not None:
            known = self._children.pop(pid, None)
            if known is None:
                os.waitpid(pid, 0)
                continue
            child, on_end = known
            child.popen.wait()
            if child.heartbeat is not None:
                child.heartbeat.close()
            on_end(child)
        self._kill_orphans()

    def kill_silent(self) -> list[Child]:
        """Kill the children that are stopped or do not answer any more; ``lost`` says which it is.
        To be called every ``PERIOD_S``."""
        found = []
        for child, _ in list(self._children.values()):
            if child.heartbeat is None or child.lost:
                continue
            child.lost = child.heartbeat.look(child.pid)
            if child.lost:
                child.kill()
                found.append(child)
        return found

    def kill_all(self) -> None:
        """SIGKILL every child."""
        for child, _ in list(self._children.values()):
            child.kill()
        self._kill_orphans()

    def none_left(self) -> bool:
        """Whether every child and every orphan is gone."""
        self.reap()
        try:
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        except ChildProcessError:
            return True
        return False

    def _kill_orphans(self) -> None:
        try:
            found = children_of(os.getpid())
        except OSError:  # no descriptor left: they are looked for again with the next end
            return
        for pid in found:
            if pid not in self._children:
                signal_child(pid, signal.SIGKILL)


def signal_child(pid: int, number: int) -> None:
    """Send a signal; nothing happens if the process is gone."""
    with suppress(ProcessLookupError):
        os.kill(pid, number)


def children_of(parent: int, *, zombies: bool = False) -> list[int]:
    """Pids of the live processes whose parent is ``parent``. OSError: no descriptor is left.

    ``zombies``: also those whose main thread has exited.
    """
    found: list[int] = []
    for entry in os.scandir("/proc"):
        if not entry.name.isdigit():
            continue
        try:
            fields = stat_fields(entry.name)
        except OSError as error:
            if error.errno in NO_DESCRIPTOR:
                raise
            continue  # it ended meanwhile
        if int(fields[1]) == parent and (zombies or fields[0] != "Z"):
            found.append(int(entry.name))
    return found


def ended_child() -> int | None:
    """A child that has ended and was not waited for yet, left as it is."""
    try:
        info = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return None
    return None if info is None else info.si_pid

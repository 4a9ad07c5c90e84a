"""Heartbeats that detect a stopped or hung child of the supervisor.

The two share a socket, and the child's event loop echoes each byte. Timeouts count the supervisor's
checks, one every ``PERIOD_S``, so time in which the machine was suspended or the supervisor was
stopped does not count.
"""

from __future__ import annotations

import asyncio
import math
import socket
import time
from contextlib import suppress

from ftrain.comms.host.process import stat_fields

PERIOD_S = 0.5
_READ_BYTES = 4096
_STOPPED = "T"


class HeartbeatMonitor:
    """The supervisor's side, for one child."""

    def __init__(self, lease_s: float, silent_leases: int) -> None:
        """A child that is seen stopped for ``lease_s`` is lost, one that only does not answer
        after ``silent_leases`` of that: it may wait for a disk."""
        self._socket, self._child_end = socket.socketpair()
        self._socket.setblocking(False)
        self._lease_checks = (
            max(2, math.ceil(lease_s / PERIOD_S)) if lease_s < math.inf else lease_s
        )
        self._silent_checks_max = silent_leases * self._lease_checks
        self.began_s: float | None = None  # of its first answer: before, it is busy with its start
        self._silent_checks = 0
        self._stopped_checks = 0

    @property
    def child_fd(self) -> int:
        """The descriptor that the child answers on, to be inherited."""
        return self._child_end.fileno()

    def started(self) -> None:
        """Close our copy of the child's socket, once the child has inherited it."""
        self._child_end.close()

    def look(self, pid: int) -> str:
        """Ask again; what is wrong with the child, as text, once it has been so for too long."""
        with suppress(OSError):  # nothing came, or the child has ended
            while self._socket.recv(_READ_BYTES):
                self.began_s = self.began_s or time.monotonic()
                self._silent_checks = 0
                self._stopped_checks = 0  # it has run since the last check
        stopped = _state(pid) == _STOPPED
        self._stopped_checks = self._stopped_checks + 1 if stopped else 0
        self._silent_checks += self.began_s is not None
        with suppress(OSError):  # full: it has been asked often enough
            self._socket.send(b"?")
        if self._stopped_checks > self._lease_checks:
            return f"was stopped for {self._stopped_checks * PERIOD_S:g} s"
        if self._silent_checks > self._silent_checks_max:
            return f"did not answer for {self._silent_checks * PERIOD_S:g} s"
        return ""

    def close(self) -> None:
        """Close both sockets, once the child is gone."""
        self._socket.close()
        self._child_end.close()


def answer_heartbeats(fd: int) -> None:
    """The child's side: answer on ``fd`` for as long as the running event loop turns."""
    end = socket.socket(fileno=fd)
    end.set_inheritable(False)
    end.setblocking(False)
    loop = asyncio.get_running_loop()

    def answer() -> None:
        asked = b""
        with suppress(ConnectionError):
            try:
                asked = end.recv(_READ_BYTES)
                end.send(asked)
            except BlockingIOError:
                return
        if not asked:  # the supervisor has ended, and so will we
            loop.remove_reader(end)
            end.close()

    loop.add_reader(end, answer)


def _state(pid: int) -> str:
    """The letter of ``/proc/<pid>/stat``; empty when the process is gone."""
    try:
        return stat_fields(pid)[0]
    except OSError:
        return ""

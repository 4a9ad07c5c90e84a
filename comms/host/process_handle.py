"""Watches and signals one process, and never a later one with its pid.

The handle is a pidfd. Linux before 5.3 has none, and a container's seccomp filter may refuse it.
The handle is then the open file ``/proc/<pid>/stat``, which also stays with its process, but has
to be polled.
"""

from __future__ import annotations

import asyncio
import errno
import math
import os
import select
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Self

from ftrain.comms.host.syscalls import pidfd_getfd, pidfd_open, pidfd_send_signal

_POLL_S_MIN, _POLL_S_MAX = 0.001, 0.05
_POLL_SHARE = 0.1  # of the time waited so far, so that a short wait ends promptly
_STAT_BYTES = 4096
_STATE, _THREADS = 0, 17  # among the fields after the name


class ProcessHandle:
    """One process.  Raises ProcessLookupError if it has ended and was reaped."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._stop_watching: Callable[[], object] = lambda: None
        try:
            self._fd = pidfd_open(pid)
            self.is_pidfd = True
        except ProcessLookupError:
            raise
        except OSError:
            self._fd = _open_stat(pid)
            self.is_pidfd = False

    @property
    def ended(self) -> bool:
        """Whether all its threads have ended (its parent may not have noticed yet)."""
        if self.is_pidfd:
            return _any_readable([self._fd], 0)
        try:
            fields = os.pread(self._fd, _STAT_BYTES, 0).rpartition(b")")[2].split()
        except ProcessLookupError:
            return True
        return fields[_STATE] in b"ZX" and int(fields[_THREADS]) <= 1

    def wait(self, timeout_s: float = math.inf, *, unless_readable: int | None = None) -> bool:
        """Wait for its end, the timeout, or data on a descriptor.  Returns whether it has ended."""
        others = [] if unless_readable is None else [unless_readable]
        if self.is_pidfd:
            _any_readable([self._fd, *others], timeout_s)
            return self.ended
        began_s = time.monotonic()
        while not self.ended and (waited_s := time.monotonic() - began_s) < timeout_s:
            pause_s = min(max(_POLL_S_MIN, _POLL_SHARE * waited_s), _POLL_S_MAX)
            if _any_readable(others, pause_s):
                break
        return self.ended

    def when_ended(self, callback: Callable[[], None]) -> None:
        """Have the running event loop call ``callback``, which must close this handle."""
        loop = asyncio.get_running_loop()
        if self.is_pidfd:
            loop.add_reader(self._fd, callback)
            self._stop_watching = lambda: loop.remove_reader(self._fd)
        elif self.ended:
            self._stop_watching = loop.call_soon(callback).cancel
        else:
            self._stop_watching = loop.call_later(_POLL_S_MAX, self.when_ended, callback).cancel

    def send(self, number: int) -> None:
        """Send a signal, unless the process is gone or the handle is closed."""
        if self._fd < 0:
            return
        if self.is_pidfd:
            with suppress(OSError):  # it is gone, or a filter refuses only this call
                pidfd_send_signal(self._fd, number)
                return
        # A child keeps its pid until this process reaps it.  Any other process would have to end,
        # and its pid be given out again, between these two calls.
        if not self.ended:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def duplicate(self, fd: int) -> int:
        """A new descriptor for the process's descriptor ``fd`` (Linux 5.6).  Raises OSError."""
        if not self.is_pidfd:
            raise OSError(errno.ENOSYS, "pidfd_open is not available")
        return pidfd_getfd(self._fd, fd)

    def close(self) -> None:
        """Stop watching, and close the descriptor."""
        if self._fd >= 0:
            self._stop_watching()
            os.close(self._fd)
            self._fd = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _open_stat(pid: int) -> int:
    try:
        return os.open(f"/proc/{pid}/stat", os.O_RDONLY)
    except FileNotFoundError:
        raise ProcessLookupError(f"there is no process {pid}") from None


def _any_readable(fds: list[int], timeout_s: float) -> bool:
    poller = select.poll()
    for fd in fds:
        poller.register(fd, select.POLLIN)
    return bool(poller.poll(None if math.isinf(timeout_s) else 1000 * timeout_s))

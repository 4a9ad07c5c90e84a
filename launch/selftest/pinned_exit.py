"""Times the exit of a killed process that has pinned snapshot memory, as a rank has."""

from __future__ import annotations

import os
import signal
import sys
import time
import traceback
from typing import NoReturn

import torch

from ftrain.checkpoint import device
from ftrain.checkpoint.pinning import PinnedPieces
from ftrain.comms.host.process import die_with_parent
from ftrain.comms.host.syscalls import memfd_create
from ftrain.launch.selftest.results import PinnedExit
from ftrain.snapshot.memory import allocate, map_fd, populate


class PinningProcess:
    """A child that pins memory.  Create it before CUDA is used, which rules out a fork."""

    def __init__(self) -> None:
        # As with a rank's slots, the memory stays with the parent: the exit only unpins it.
        self._memory_fd = memfd_create("ftrain-selftest-exit")
        begin_fd, self._begin_fd = os.pipe()
        self._pinned_fd, pinned_fd = os.pipe()
        parent = os.getpid()
        self._pid = os.fork()
        if self._pid == 0:
            self._pin_and_wait(parent, begin_fd, pinned_fd)
        os.close(begin_fd)
        os.close(pinned_fd)

    def time_exit(self, nbytes: int) -> PinnedExit | None:
        """Time the exit after a SIGKILL; None if the memory was not pinned.  Call it once.

        Raises MemoryShortError.
        """
        allocate(self._memory_fd, nbytes)
        os.write(self._begin_fd, b"1")
        pinned = os.read(self._pinned_fd, 1)
        began_s = time.perf_counter()
        self._kill()
        exit_s = time.perf_counter() - began_s
        return PinnedExit(bytes_per_s=nbytes / exit_s, nbytes=nbytes) if pinned else None

    def close(self) -> None:
        """End the process, and free the memory."""
        self._kill()
        for fd in (self._memory_fd, self._begin_fd, self._pinned_fd):
            os.close(fd)

    def _kill(self) -> None:
        if self._pid:
            os.kill(self._pid, signal.SIGKILL)
            os.waitpid(self._pid, 0)
            self._pid = 0

    def _pin_and_wait(self, parent: int, begin_fd: int, pinned_fd: int) -> NoReturn:
        def pin(piece: memoryview) -> device.PageLock:
            lock = device.PageLock(piece, [torch.device("cuda", 0)])
            if lock.refusal:
                os._exit(1)
            return lock

        try:
            die_with_parent(parent)
            os.read(begin_fd, 1)
            view = map_fd(self._memory_fd, os.fstat(self._memory_fd).st_size)
            populate(view)
            pieces = PinnedPieces(view, pin)
            pieces.pin_all()
            os.write(pinned_fd, b"1")
            os.read(begin_fd, 1)  # until it is killed
        except Exception:  # the parent goes on without this measurement
            traceback.print_exc()
            sys.stderr.flush()
        finally:
            os._exit(1)

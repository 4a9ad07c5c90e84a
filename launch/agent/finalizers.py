"""Follows the ranks whose script has ended well, while their interpreter is finalized.

Native finalizers may wait for a peer that has gone, or crash.  A restart would not help, since the
script's work is done.  So they get a time limit, and neither that nor a crash is a failure.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable

from ftrain.comms.host.process import describe_exit
from ftrain.launch.agent.ranks import LocalRank
from ftrain.launch.common.processes.exits import is_dumping_core, is_exiting, written_bytes

_CRASHES = (signal.SIGABRT, signal.SIGSEGV, signal.SIGBUS)
_EFFECT = "files that the script has left open in a native library may be incomplete"


class Finalizers:
    """Kills a rank whose finalizers write nothing for ``timeout_s``."""

    def __init__(
        self, timeout_s: float, kill: Callable[[int], None], warn: Callable[[str], None]
    ) -> None:
        self._timeout_s = timeout_s
        self._kill = kill
        self._warn = warn
        self._progress: dict[int, tuple[int, float]] = {}  # by pid: bytes written, and since when
        self._killed: set[int] = set()

    def poll(self, rank: LocalRank) -> None:
        """Call it regularly for each rank that is finalizing."""
        pid, now_s = rank.pid, time.monotonic()
        written = written_bytes(pid)
        before, since_s = self._progress.setdefault(pid, (written, now_s))
        if written != before or is_exiting(pid) or is_dumping_core(pid):
            self._progress[pid] = written, now_s
        elif now_s - since_s > self._timeout_s and pid not in self._killed:
            self._killed.add(pid)
            self._kill(pid)
            self._warn(
                f"rank {rank.rank}'s script has ended well, but its native finalizers were killed "
                f"after {self._timeout_s:g} s (detection.stop_timeout_s): {_EFFECT}"
            )

    def forgives(self, rank: LocalRank, status: int) -> bool:
        """Whether the wait status ``status`` counts as success, although it is not 0."""
        if not (rank.finalizing and os.WIFSIGNALED(status)):
            return False
        return os.WTERMSIG(status) in _CRASHES or rank.pid in self._killed

    def ended(self, rank: LocalRank, status: int) -> int:
        """The wait status that counts, for a rank that has ended with ``status``."""
        is_forgiven = self.forgives(rank, status)
        if is_forgiven and rank.pid not in self._killed:
            self._warn(
                f"rank {rank.rank}'s script has ended well, but its native finalizers have crashed "
                f"({describe_exit(status)}): {_EFFECT}"
            )
        self._progress.pop(rank.pid, None)
        self._killed.discard(rank.pid)
        return 0 if is_forgiven else status

"""Keeps off the terminal a traceback that another rank, or an earlier start, has printed.

ftrain reports an uncaught exception itself.  This is for the tracebacks that the script or a
wrapper such as Hydra prints before it exits.
"""

from __future__ import annotations

import errno
import hashlib
import math
import re
import socket
import time
from collections.abc import Callable

from ftrain.comms.job import JobSpec
from ftrain.launch.common.run_files.rank_logs import without_own_frames

_HOLD_S = 3.0  # a rank that lives this long after its error has not failed of it
_HELD_BYTES_MAX = 1 << 16
_STACKS_MAX = 64  # that are remembered
_LINES_MAX = 200  # that are remembered after each of them
_RANK = rb"(?:\[rank\d+\]: ?)?+"  # torch's excepthook puts it before every line
_RANK_PREFIX = re.compile(rb"^" + _RANK, re.MULTILINE)
# A traceback without the error's type and message.
_STACK = re.compile(
    rb"^" + _RANK + rb"Traceback \(most recent call last\):\n(?:" + _RANK + rb" .*\n)+",
    re.MULTILINE,
)
_NOTE = b"(the same traceback as above; stderr.log has it)\n"


def terminal_name(job: JobSpec) -> str:
    """A name that the agents of ``--local-nodes`` share, since they print to one terminal."""
    return f"{job.front_pid} {job.run_dir}" if job.config.launch.local_nodes else ""


class ShownErrors:
    """What the terminal has shown.

    Attributes:
        lines: those that have followed a stack, such as the error's message.
    """

    def __init__(self, terminal: str = "") -> None:
        self.lines: set[bytes] = set()
        self._terminal = terminal.encode(errors="replace")
        self._stacks: set[bytes] = set()
        self._claims: list[socket.socket] = []

    @property
    def full(self) -> bool:
        """Whether nothing more is remembered, so that all new stacks are shown."""
        return len(self._stacks) >= _STACKS_MAX

    def claim(self, stack: bytes) -> bool:
        """Whether the caller is the first to show ``stack``."""
        frames = without_own_frames(_RANK_PREFIX.sub(b"", stack).decode(errors="replace"))
        key = hashlib.sha256(self._terminal + frames.encode()).hexdigest().encode()
        if key in self._stacks:
            return False
        if self.full:
            return True
        self._stacks.add(key)
        if not self._terminal:
            return True
        # Only one agent can bind an abstract name.  Unlike a file, that never blocks.
        try:
            self._claims.append(socket.socket(socket.AF_UNIX))
            self._claims[-1].bind(b"\0ftrain-traceback-" + key)
        except OSError as error:
            return error.errno != errno.EADDRINUSE
        return True

    def close(self) -> None:
        """Release the names."""
        for claim in self._claims:
            claim.close()


class RepeatFilter:
    """Holds back one rank's output from a repeated stack on.

    If the rank fails soon, a note replaces the stack, and only new lines follow.  Otherwise
    everything is shown.  Each stack must arrive in one piece, as from a ``PeerErrorFilter``.
    """

    def __init__(self, shown: ShownErrors, succeeded: Callable[[], bool]) -> None:
        self.due_s = math.inf  # when to call flush()
        self._shown = shown
        self._succeeded = succeeded
        self._held = b""
        self._lines_left = 0  # to remember after this rank's newest stack

    def take(self, data: bytes) -> bytes:
        """What to show now."""
        stacks = list(_STACK.finditer(data)) if b"Traceback (" in data else []
        new = [stack for stack in stacks if self._shown.claim(stack[0])]
        if new:  # a chain of exceptions is shown whole
            self._lines_left = 0 if self._shown.full else _LINES_MAX
            self._remember(data[new[0].start() :])
            return self.flush() + data
        if not (stacks or self._held):
            self._remember(data)
            return data
        start = 0 if self._held else stacks[0].start()
        self._held += data[start:]
        self.due_s = min(self.due_s, time.monotonic() + _HOLD_S)
        return data[:start] + (self.flush() if len(self._held) > _HELD_BYTES_MAX else b"")

    def end(self) -> bytes:
        """What to show at the end of the output."""
        held = self.flush()
        if not held or self._succeeded():
            return held
        lines = _STACK.sub(b"", held).splitlines(keepends=True)
        new = b"".join(line for line in lines if _key(line) not in self._shown.lines)
        self._lines_left = _LINES_MAX if len(self._shown.lines) < _STACKS_MAX * _LINES_MAX else 0
        self._remember(new)
        return _NOTE + new

    def flush(self) -> bytes:
        """Everything that is held back."""
        held = self._held
        self._held = b""
        self.due_s = math.inf
        return held

    def _remember(self, data: bytes) -> None:
        if self._lines_left:
            lines = _STACK.sub(b"", data).splitlines()[: self._lines_left]
            self._lines_left -= len(lines)
            self._shown.lines.update(map(_key, lines))


def _key(line: bytes) -> bytes:
    return hashlib.sha256(_RANK_PREFIX.sub(b"", line).rstrip()).digest()

"""How the processes of a job share the launch's terminal.

Agents send the ranks' unfinished lines, such as progress bars, to the supervisor as records among
the finished ones.  A rank in the debugger uses the terminal directly, and holds a file lock on it.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress

BARS_RECORD = b"\x1e"  # begins a line that holds one output's name and its unfinished lines
BARS_SEPARATOR = b"\r"
ERASE_BELOW = "\r\x1b[J"  # removes the bars and the progress line


def bars_record(name: bytes, bars: Sequence[bytes]) -> bytes:
    """The record that replaces the unfinished lines of one output of one rank."""
    return BARS_RECORD + BARS_SEPARATOR.join([name, *bars]) + b"\n"


def interactive_terminal() -> str:
    """The path of the terminal, if this process reads from it and runs in the foreground."""
    with suppress(OSError):
        if os.tcgetpgrp(0) == os.getpgrp():
            return os.ttyname(0)
    return ""


@contextmanager
def try_terminal(path: str) -> Iterator[bool]:
    """Yields False while a debugger has the terminal; otherwise none gets it during the block."""
    with ExitStack() as stack:
        free = True
        try:
            if path:
                fd = os.open(path, os.O_RDONLY | os.O_NOCTTY | os.O_NONBLOCK)
                stack.callback(os.close, fd)
                fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError as error:
            free = not isinstance(error, BlockingIOError)
        yield free


def debugger_active(path: str) -> bool:
    """Whether a rank is at the debugger's prompt."""
    with try_terminal(path) as free:
        return not free

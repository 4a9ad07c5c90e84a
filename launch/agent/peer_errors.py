"""Keeps off the terminal what a rank prints on stderr because another rank has gone.

ftrain reports an uncaught exception itself.  This is for the tracebacks that a framework or the
script prints, and for the dump with which NCCL's watchdog aborts.
"""

from __future__ import annotations

import math
import re
import time

from ftrain.comms.protocol.error_classes import ErrorClass, abort_error, classify, logged_error

_HOLD_S = 3.0  # a rank that lives this long after its error has not failed of it
_HELD_BYTES_MAX = 1 << 20
_RANK = rb"(?:\[rank\d+\]: ?)?+"  # torch's excepthook puts it before every line
_START = re.compile(
    rb"^(?:(?P<traceback>" + _RANK + rb"Traceback \(most recent call last\):\n)"
    rb"|terminate called after throwing|.*Process group watchdog thread terminated with exc)",
    re.MULTILINE,
)
# nccl2 logs its reason many seconds before it aborts, so only Python's stacks can be held back.
_STACKS = re.compile(rb"^Fatal Python error: Aborted", re.MULTILINE)
_ERROR_LINE = re.compile(rb"^" + _RANK + rb"(?!Traceback \()(\S.*)\n", re.MULTILINE)


def last_error_line(output: str) -> str:
    """The type and message of the error in the last traceback of ``output``; "" without one."""
    data = output.encode()
    starts = [found.end() for found in _START.finditer(data) if found["traceback"]]
    line = _ERROR_LINE.search(data, starts[-1]) if starts else None
    return line[1].decode(errors="replace") if line else ""


class PeerErrorFilter:
    """Holds a peer's error back.  It is dropped if the rank ends soon, and shown otherwise."""

    def __init__(self) -> None:
        self.due_s = math.inf  # when to call flush()
        self._held = b""  # tracebacks of peers' errors
        self._open = b""  # a traceback without its last line, or everything since an abort began
        self._aborts_for_peer = False  # nccl2 has announced that
        self._logged = ""  # the error that nccl2 has logged before that

    def take(self, data: bytes) -> bytes:
        """What to show now; empty ``data`` is the end."""
        if not data:
            hidden = self._aborts_for_peer and bool(_STACKS.match(self._open))
            hidden = hidden or _is_peers(abort_error(self._open.decode(errors="replace")))
            self._held = b""
            return self.flush() * (not hidden)
        shown, rest, self._open = b"", self._open + data, b""
        if b"[TC]" in data:
            self._logged = logged_error(data.decode(errors="replace")) or self._logged
        if b"Aborting process on rank" in data:
            error = self._logged or abort_error(rest.decode(errors="replace"))
            self._aborts_for_peer = _is_peers(error)
        if self._aborts_for_peer and (stacks := _STACKS.search(rest)):
            rest, self._open = rest[: stacks.start()], rest[stacks.start() :]
        while (b"Traceback (" in rest or b"terminate" in rest) and (start := _START.search(rest)):
            shown, rest = shown + rest[: start.start()], rest[start.start() :]
            last = _ERROR_LINE.search(rest) if start["traceback"] else None
            if last is None:
                self._open, rest = rest + self._open, b""
                break
            traceback, rest = rest[: last.end()], rest[last.end() :]
            if _is_peers(last[1].decode(errors="replace")):
                self._held += traceback
            else:  # a chain of exceptions is shown whole
                shown, self._held = shown + self._held + traceback, b""
        size = len(self._held) + len(self._open)
        self.due_s = min(self.due_s, time.monotonic() + _HOLD_S) if size else math.inf
        return shown + rest + (self.flush() if size > _HELD_BYTES_MAX else b"")

    def flush(self) -> bytes:
        """Everything that is held back."""
        held, self._held, self._open, self.due_s = self._held + self._open, b"", b"", math.inf
        return held


def _is_peers(error: str) -> bool:
    return bool(error) and classify(error) is ErrorClass.PEER

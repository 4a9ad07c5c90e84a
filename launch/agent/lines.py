"""Cuts a rank's output into prefixed lines, for a file or for a terminal."""

from __future__ import annotations

import math
import re
import time

from ftrain.launch.common.output.terminal import bars_record

_LINE_BYTES_MAX = 1 << 16
_UP = b"\x1b[A"
_CURSOR_MOVES = re.compile(rb"(\r|\n|\x1b\[A)")
_NESTED_BARS_MAX = 16
_BAR_BYTES_MAX = 2048  # wider than a terminal
_RETURN_S = 0.1  # for the cursor to come back up from a nested bar


class Lines:
    """An incomplete line waits for its rest, and each redraw of a bar is a line of its own."""

    due_s = math.inf  # when to call flush()

    def __init__(self, prefix: bytes, filters: tuple[bytes, ...] = ()) -> None:
        self._prefix = prefix
        self._filters = filters  # if any, only lines that contain one of them pass
        self._partial = b""

    def take(self, data: bytes) -> bytes:
        """The lines that ``data`` completes; empty ``data`` is the end."""
        *whole, rest = (self._partial + data).split(b"\n")
        lines = []
        for line in whole:
            lines += [part for part in line.split(b"\r") if part] or [b""]
        *redrawn, self._partial = rest.split(b"\r")
        if len(self._partial) > _LINE_BYTES_MAX or not data:
            redrawn.append(self._partial)
            self._partial = b""
        elif redrawn and not self._partial:  # a "\n" may follow, which is no blank line
            self._partial = redrawn.pop() + b"\r"
        lines += filter(None, redrawn)
        if self._filters:
            lines = [line for line in lines if any(text in line for text in self._filters)]
        return b"".join(self._prefix + line + b"\n" for line in lines)

    def flush(self) -> bytes:
        """The lines that were held back until ``due_s``."""
        return b""


class TerminalLines(Lines):
    """Follows the cursor as tqdm moves it.  Unfinished lines go to the supervisor as records.

    A newline after a bar either ends the bar or leads to a nested one, so it is held back briefly.
    """

    def __init__(self, prefix: bytes, name: bytes) -> None:
        super().__init__(prefix)
        self._name = name
        self._rows = [b""]
        self._cursor = 0
        self._returned = False  # the next text replaces the row
        self._has_bars = False
        self._sent: list[bytes] = []

    def take(self, data: bytes) -> bytes:
        """The lines that ``data`` completes, and a record if the unfinished ones have changed."""
        lines = []
        for token in filter(None, _CURSOR_MOVES.split(data)):
            if token == b"\r":
                self._returned = True
            elif token == _UP:
                self._cursor, self.due_s = max(self._cursor - 1, 0), math.inf
            elif token == b"\n":
                self._move_down()
                if not self._has_bars or self._cursor > _NESTED_BARS_MAX:
                    lines += self._finish()
            elif self._returned:
                self._rows[self._cursor], self._returned, self._has_bars = token, False, True
            else:
                self._rows[self._cursor] += token
        if not data or len(self._rows[self._cursor]) > _LINE_BYTES_MAX:
            lines += self._finish() + [row for row in self._rows if row.strip()]
            self._rows = [b""]
        if self._cursor:
            self.due_s = min(self.due_s, time.monotonic() + _RETURN_S)
        return self._encode(lines)

    def flush(self) -> bytes:
        """The cursor has not come back, so the rows above it are finished."""
        return self._encode(self._finish())

    def _move_down(self) -> None:
        self._cursor, self._returned = self._cursor + 1, False
        if self._cursor == len(self._rows):
            self._rows.append(b"")

    def _finish(self) -> list[bytes]:
        lines, self._rows = self._rows[: self._cursor], self._rows[self._cursor :]
        self._cursor, self._has_bars, self.due_s = 0, any(self._rows), math.inf
        return lines

    def _encode(self, lines: list[bytes]) -> bytes:
        bars = [self._prefix + row[:_BAR_BYTES_MAX] for row in self._rows if row.strip()]
        record = b"" if bars == self._sent else bars_record(self._name, bars)
        self._sent = bars
        return record + b"".join(self._prefix + line + b"\n" for line in lines)

"""Terminal output of a running job: messages, a progress line and a summary.

Everything goes to standard error, so that standard output carries the ranks' output alone.  On a
terminal the ranks' bars and the progress line stay in their place below the ranks' output; into a
file or a pipe one plain line is written every now and then.
"""

from __future__ import annotations

import io
import os
import shutil
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TextIO

from ftrain.comms.files.withheld import reveal
from ftrain.comms.protocol.messages import Notice
from ftrain.launch.common.output.formatting import own_steps_text
from ftrain.launch.common.output.host_names import with_hosts
from ftrain.launch.common.output.terminal import (
    BARS_RECORD,
    BARS_SEPARATOR,
    ERASE_BELOW,
    interactive_terminal,
    try_terminal,
)
from ftrain.recovery.protocol.lapses import FINAL

_ERASE = "\r\x1b[K"
_WARNINGS = (
    "incident",
    "warning",
    "repair",
    "verdict",
    "quarantine",
    "bad_host",
    "numerics",
    "spike",
    "rate_jump",
    "unequal_draws",
    "spot",
    "adoption",
    "spares",
    "stall",
)
_STYLES = {**dict.fromkeys(_WARNINGS, "33"), "error": "31", "lapse": "31", "cannot_restart": "31"}


class Console:
    """Prints a job's notices; losing the reader (``| head``) is not an error."""

    def __init__(
        self,
        *,
        progress_piped_every_s: float,
        stream: TextIO | None = None,
        in_place: bool | None = None,
        run_dir: str = "",
    ) -> None:
        """Write to ``stream`` (standard error); ``in_place`` defaults to it being a terminal.

        The texts that a message withholds are looked up in ``run_dir``.
        """
        self._run_dir = run_dir
        self._stream = stream or sys.stderr
        self.in_place = self._stream.isatty() if in_place is None else in_place
        self.terminal = interactive_terminal()  # for a debugger
        self._bars: dict[bytes, list[str]] = {}  # the unfinished lines of each output of each rank
        self._partial_records: dict[int, bytes] = {}
        self.newest: dict[str, str] = {}  # line of each kind
        self.hosts: dict[int, str] = {}  # by node, for this host's own lines
        self._every_s = progress_piped_every_s
        self._next_s = 0.0
        self._progress = ""
        self._mid_line = False  # the ranks' output stands in the middle of a line
        self._lost = False
        self._over = False  # the summary was shown
        self.unsaved = ""  # what the last checkpoint lacks, for the launch's last line
        self._unsaved_shown = False

    def notice(self, notice: Notice) -> None:
        """Show one notice."""
        if notice.kind == "progress":
            self._show_progress(progress_text(notice.text, notice.data))
        elif notice.kind == "summary":
            self._over = True
            self.close()
            self._print(notice.text, "summary")
        elif notice.kind == "lapse" and notice.data.get("tier") == FINAL:
            self.unsaved = notice.text
        elif notice.kind == "lapse" and notice.data.get("ended"):
            self._print(notice.text, "lapse_ended")
        elif notice.kind != "end":
            self._print(notice.text, notice.kind)

    def line(self, text: str, kind: str = "info") -> None:
        """Print a line (or several) above the progress line."""
        self._print(with_hosts(text, self.hosts), kind)

    def show_unsaved(self) -> None:
        """Print what the last checkpoint lacks, once."""
        if self.unsaved and not self._unsaved_shown:
            self._unsaved_shown = True
            self.line(f"ftrain: {self.unsaved}", "lapse")

    def _print(self, text: str, kind: str) -> None:
        self.newest[kind] = text
        text = reveal(text, self._run_dir)
        style = _STYLES.get(kind) if self.in_place else None
        shown = f"\x1b[{style}m{text}\x1b[0m" if style else text
        with self._redrawn() as below_prompt:
            self._write(f"{below_prompt}{shown}\n")

    def output(self, data: bytes, fd: int) -> None:
        """Pass on what an agent wrote to a terminal, above the progress line."""
        with self._redrawn() as below_prompt:
            if not (data := self._take_bars(data, fd)):
                return
            self._write(below_prompt)
            self._flush()
            try:
                _write_all(fd, data)
            except OSError:
                self._lose()
            self._mid_line = not data.endswith(b"\n")

    def close(self) -> None:
        """Take the progress line and the ranks' bars away."""
        with self._redrawn():
            self._progress = ""
            self._bars.clear()

    def _take_bars(self, data: bytes, fd: int) -> bytes:
        """Returns ``data`` without the records of the ranks' bars."""
        text = []
        for line in io.BytesIO(self._partial_records.pop(fd, b"") + data):
            if not line.startswith(BARS_RECORD):
                text.append(line)
            elif line.endswith(b"\n"):
                name, *bars = line[:-1].split(BARS_SEPARATOR)
                self._bars[name] = [bar.decode(errors="replace") for bar in bars]
            else:
                self._partial_records[fd] = line
        return b"".join(text)

    def _show_progress(self, text: str) -> None:
        if self._over:
            return
        if self.in_place:
            with self._redrawn():
                self._progress = text
            return
        now_s = time.monotonic()
        if now_s >= self._next_s:
            self._next_s = now_s + self._every_s
            self._write(f"{text}\n")
            self._flush()

    @contextmanager
    def _redrawn(self) -> Iterator[str]:
        """Erase the bars and the progress line for the block, unless a debugger has done so.

        Yields what leads from a debugger's prompt to a new line.
        """
        with try_terminal(self.terminal) as free:
            if free and not self._mid_line:
                if any(self._bars.values()):
                    self._write(ERASE_BELOW)
                elif self._progress:
                    self._write(_ERASE)
            yield "" if free or self._mid_line else "\n"
            if free and not self._mid_line:
                self._draw()
            self._flush()

    def _draw(self) -> None:
        size = shutil.get_terminal_size()
        progress = self._progress[: size.columns - 1]
        bars = [bar for name in sorted(self._bars) for bar in self._bars[name]]
        if bars := bars[: max(size.lines // 2, 1)]:
            # The terminal cuts the rows off.  The cursor returns to the first, to erase from there.
            rows = "\n".join([*bars, progress])
            self._write(f"\x1b[?7l{rows}\x1b[0m\x1b[?7h\r\x1b[{len(bars)}A")
        else:
            self._write(progress)

    def _write(self, text: str) -> None:
        if not self._lost:
            try:
                self._stream.write(text)
            except OSError:
                self._lose()

    def _flush(self) -> None:
        if not self._lost:
            try:
                self._stream.flush()
            except OSError:
                self._lose()

    def _lose(self) -> None:
        """Nobody reads any more: what is buffered goes nowhere, now and at exit."""
        self._lost = True
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, self._stream.fileno())
        os.close(nowhere)


def progress_text(text: str, data: Mapping[str, object]) -> str:
    """``step 120/200 · 34.1 steps/s · loss 2.310 · snapshot 119 · 1 incident``."""
    step, total = data.get("step"), data.get("total_steps")
    if not isinstance(step, int):
        return text
    offset = data.get("step_offset")
    offset = offset if isinstance(offset, int) else 0
    parts = [f"step {own_steps_text(step, offset, total if isinstance(total, int) else 0)}"]
    rate, loss = data.get("steps_per_s"), data.get("loss")
    if isinstance(rate, (int, float)) and rate > 0:
        parts.append(f"{rate:.3g} steps/s")
    if isinstance(loss, (int, float)) and loss != 0:
        parts.append(f"loss {loss:.4g}")
    snapshot = data.get("snapshot_step")
    if isinstance(snapshot, int) and snapshot >= offset:  # an older one is another trainer's
        parity = data.get("protected_step")
        parts.append(f"snapshot {snapshot - offset}")
        if isinstance(parity, int) and parity >= offset:
            parts[-1] += f" (parity {parity - offset})"
    if lapsed := data.get("lapsed"):
        parts.append(f"LAPSED: {lapsed}")
    incidents = data.get("incidents")
    if isinstance(incidents, int) and incidents > 0:
        parts.append(f"{incidents} incident{'s' if incidents > 1 else ''}")
    return " · ".join(parts)


def summary_text(text: str, data: Mapping[str, object]) -> str:
    """The summary as two columns, one line per figure; ``text`` alone when there are none."""
    rows = data.get("rows")
    if not isinstance(rows, Mapping) or not rows:
        return text
    width = max(len(str(name)) for name in rows)
    lines = [f"  {name!s:<{width}}  {value}" for name, value in rows.items()]
    return "\n".join([text, *lines] if text else lines)


def _write_all(fd: int, data: bytes) -> None:
    view = memoryview(data)
    while view:
        view = view[os.write(fd, view) :]

"""Copies the ranks' output to log files in torchrun's layout, and line by line to the terminal.

One thread reads the pipes and writes to the terminal, so a paused terminal holds up the ranks that
print, never the agent.  Another one writes the files, so a stalled file system holds up nobody.
"""

from __future__ import annotations

import contextlib
import fcntl
import math
import os
import re
import selectors
import shutil
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path

from ftrain.comms.environment import relayed_outputs
from ftrain.comms.errors import UsageError
from ftrain.comms.files.background import FileQueue
from ftrain.comms.files.withheld import reveal_bytes
from ftrain.configs.schema import LaunchConfig
from ftrain.launch.agent.lines import Lines, TerminalLines
from ftrain.launch.agent.peer_errors import PeerErrorFilter
from ftrain.launch.agent.repeated_errors import RepeatFilter, ShownErrors

_PIPE_BYTES = 1 << 20  # what ranks can print while this thread is held up
_READ_BYTES = 1 << 16
_TAIL_BYTES = 1 << 17  # an abort's message is followed by the stacks of all threads
_ATTEMPT = re.compile(r"attempt_\d{1,18}")
_FIRST_ATTEMPTS = 3  # kept for ever
# A script may print its arguments, with their secrets.  torchrun's logs are private too.
_PRIVATE_FOLDER, _PRIVATE_FILE = 0o700, 0o600
_BITS = {"stdout": 1, "stderr": 2}
_CONSOLE = {"stdout": 1, "stderr": 2}  # descriptors of this process


def parse_std(text: str, local_rank: int) -> int:
    """torchrun's ``Std`` for one rank: bits 1 stdout, 2 stderr, from "3" or "0:1,1:3".

    Raises :class:`UsageError`.
    """
    try:
        if ":" not in text:
            value = int(text)
        else:
            pairs = (item.split(":") for item in text.split(","))
            value = {int(rank): int(std) for rank, std in pairs}.get(local_rank, 0)
    except ValueError:
        value = -1
    if not 0 <= value <= 3:
        raise UsageError(
            f"{text!r} does not say which output goes where: write 0 none, 1 stdout, 2 stderr, "
            "3 both, or one of these per local rank, as 0:1,1:3"
        )
    return value


class OutputTail:
    """The end of one output of a rank; safe to use from any thread."""

    def __init__(self) -> None:
        self._data = bytearray()
        self._lock = threading.Lock()
        self._closed = threading.Event()

    def take(self, data: bytes) -> None:
        """Add output; empty ``data`` is the end."""
        with self._lock:
            self._data += data
            del self._data[:-_TAIL_BYTES]
        if not data:
            self._closed.set()

    def text(self, timeout_s: float) -> str:
        """The output, once all of it has been read from the pipe or the timeout has passed."""
        self._closed.wait(timeout_s)
        with self._lock:
            return self._data.decode(errors="replace")


class _Log:
    """A log file, used in the thread that writes files."""

    def __init__(self, path: Path, on_error: Callable[[Path, str], None]) -> None:
        self.path = path
        self._on_error = on_error
        self._fd = -1

    def open(self) -> None:
        """Create the file and its directory."""
        try:
            self.path.parent.mkdir(_PRIVATE_FOLDER, parents=True, exist_ok=True)
            flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC
            self._fd = os.open(self.path, flags, _PRIVATE_FILE)
        except OSError as error:
            self._on_error(self.path.parent, str(error.strerror))

    def write(self, data: bytes) -> bool:
        """Write ``data``; False on failure.  Each call tries anew, as space may have been freed."""
        if self._fd >= 0 and (error := _write_all(self._fd, data)):
            self._on_error(self.path.parent, str(error.strerror))
            return False
        return self._fd >= 0

    def close(self) -> None:
        """Close the file."""
        if self._fd >= 0:
            with contextlib.suppress(OSError):  # a network file system reports failed writes here
                os.close(self._fd)


class _Stream:
    """One output of one rank."""

    def __init__(
        self,
        fd: int,
        console_fd: int,
        prefix: bytes,
        files: FileQueue,
        on_error: Callable[[Path, str], None],
    ) -> None:
        self.fd = fd
        self.shown = True  # on the terminal; otherwise only once the log has failed
        self.run_dir = ""  # has the texts that ftrain's messages withhold from the log
        self.tail: OutputTail | None = None
        self.peer_errors: PeerErrorFilter | None = None  # only if there is a log
        self.repeats: RepeatFilter | None = None  # likewise
        self._console_fd = console_fd
        self._prefix = prefix
        self._files = files
        self._on_error = on_error
        self.lines = Lines(prefix)
        if console_fd in relayed_outputs():
            self.lines = TerminalLines(prefix, b"%s%d" % (prefix, console_fd))
        self._unlogged: Lines | None = None
        self._log: _Log | None = None
        self._log_failed = False
        self._filtered: tuple[_Log, Lines] | None = None

    def log_to(self, path: Path, filters: tuple[bytes, ...] = ()) -> None:
        """Keep everything in a file, or with ``filters`` the lines that contain one of them."""
        log = _Log(path, self._on_error)
        self._files.submit(log.open)
        if filters:
            self._filtered = log, Lines(self._prefix, filters)
        else:
            self._log = log

    def take(self, data: bytes) -> None:
        """Pass data on; empty ``data``: the rank and its children have closed the stream."""
        if self.tail is not None:
            self.tail.take(data)
        log = self._log or (self._filtered[0] if self._filtered else None)
        dropped = log is not None and not self._files.submit(partial(self._store, data), len(data))
        if log is not None and dropped:
            self._on_error(log.path.parent, "the file system does not keep up")
        shown = data if self.shown or dropped else b""
        if self.peer_errors is not None and self.repeats is not None:
            if dropped or self._log_failed:
                shown = self.repeats.flush() + self.peer_errors.flush() + data
            else:
                shown = self.repeats.take(self.peer_errors.take(data))
                shown += b"" if data else self.repeats.end()
        if shown:
            self._show(self.lines.take(shown))
        if not data:
            self._show(self.lines.take(b""))
            os.close(self.fd)

    @property
    def due_s(self) -> float:
        """When to call :meth:`flush`."""
        return min(one.due_s for one in (self.lines, self.peer_errors, self.repeats) if one)

    def flush(self) -> None:
        """Show the lines that were held back, if they are due."""
        if self.peer_errors is not None and self.repeats is not None:
            if self.peer_errors.due_s <= time.monotonic():
                self._show(self.lines.take(self.repeats.flush() + self.peer_errors.flush()))
            elif self.repeats.due_s <= time.monotonic():
                self._show(self.lines.take(self.repeats.flush()))
        if self.lines.due_s <= time.monotonic():
            self._show(self.lines.flush())

    def _store(self, data: bytes) -> None:
        if self._log is not None:
            self._log_failed = not self._log.write(data)
            if self._log_failed and not (self.shown or self._unlogged):
                self._unlogged = Lines(self._prefix)
            if self._unlogged is not None:
                self._show(self._unlogged.take(data))
            if not data:
                self._log.close()
        if self._filtered is not None:
            log, lines = self._filtered
            log.write(lines.take(data))
            if not data:
                log.close()

    def _show(self, lines: bytes) -> None:
        lines = reveal_bytes(lines, self.run_dir)
        if self._console_fd >= 0 and _write_all(self._console_fd, lines):
            self._console_fd = -1  # the terminal is gone


class OutputPump:
    """Reads the pipes that ranks print into. Its thread runs until :meth:`close`.

    ``on_trouble`` is told once, from any thread, that logs can't be written; what would go there
    only is shown on the terminal then.  Pumps with the same ``terminal`` show a traceback once.
    """

    def __init__(
        self,
        on_trouble: Callable[[str], None],
        settings: LaunchConfig | None = None,
        terminal: str = "",
    ) -> None:
        settings = settings or LaunchConfig()
        self._filters = {
            "stdout": settings.duplicate_stdout_filters,
            "stderr": settings.duplicate_stderr_filters,
        }
        self.files = FileQueue("ftrain-logs")  # for everything in the log directory
        self._run_dir = settings.run_dir
        self._on_trouble = on_trouble
        self._troubled = False
        self._shown_errors = ShownErrors(terminal)
        self._new: deque[_Stream] = deque()
        self._selector = selectors.DefaultSelector()  # here, where it is told if it can't be had
        self._wake = os.eventfd(0, os.EFD_CLOEXEC)
        self._closing = False
        self._thread = threading.Thread(target=self._run, name="output", daemon=True)
        self._thread.start()

    def open(
        self,
        kind: str,
        directory: Path,
        prefix: str,
        *,
        redirects: int = 0,
        tee: int = 3,
        tail: OutputTail | None = None,
        succeeded: Callable[[], bool] = bool,
    ) -> int:
        """A pipe for a rank's ``kind`` ("stdout" or "stderr"); returns the end to write into.

        With neither bit set the output goes to the terminal only, as torchrun has it; with
        ``redirects`` to ``directory`` only; with ``tee`` to both.  ``tail`` gets it in any case.
        ``succeeded`` is asked at the end of the output, in the pump's thread.
        """
        bit = _BITS[kind]
        reading, writing = os.pipe2(os.O_CLOEXEC)
        with contextlib.suppress(OSError):  # over the user's limit: the default size does
            fcntl.fcntl(writing, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
        stream = _Stream(reading, _CONSOLE[kind], prefix.encode(), self.files, self._warn_once)
        stream.tail = tail
        stream.run_dir = self._run_dir
        if (redirects | tee) & bit:
            stream.log_to(directory / f"{kind}.log")
            stream.shown = bool(tee & bit)
            if stream.shown and kind == "stderr":
                stream.peer_errors = PeerErrorFilter()
                stream.repeats = RepeatFilter(self._shown_errors, succeeded)
        if self._filters[kind]:
            filters = tuple(map(os.fsencode, self._filters[kind]))
            stream.log_to(directory.parent / f"filtered_{kind}.log", filters)
        self._new.append(stream)
        os.eventfd_write(self._wake, 1)
        return writing

    def make_directory(self, directory: Path) -> None:
        """Create a rank's directory in the background, also if it gets no logs."""

        def make() -> None:
            with contextlib.suppress(OSError):  # reported when a log is opened
                directory.mkdir(_PRIVATE_FOLDER, parents=True, exist_ok=True)

        self.files.submit(make)

    def _warn_once(self, directory: Path, why: str) -> None:
        if not self._troubled:
            self._troubled = True
            self._on_trouble(
                f"what ranks print is not kept in {directory}: {why}; it is shown here "
                "anyway, and training continues: make room, or choose another launch.log_dir"
            )

    def close(self, timeout_s: float) -> None:
        """Pass on what is still in the pipes, then end the thread; at the deadline give up."""
        if self._closing:
            return
        self._closing = True
        os.eventfd_write(self._wake, 1)
        deadline_s = time.monotonic() + timeout_s
        self._thread.join(timeout_s)
        self.files.close(deadline_s - time.monotonic())
        if not self._thread.is_alive():
            os.close(self._wake)
            self._shown_errors.close()

    def _run(self) -> None:
        with self._selector as selector:
            selector.register(self._wake, selectors.EVENT_READ)
            while True:
                ready = selector.select(0 if self._closing else _flush_due(selector))
                if self._closing and not any(key.data for key, _ in ready) and not self._new:
                    break
                for key, _ in ready:
                    if key.data is None:
                        os.eventfd_read(self._wake)
                    else:
                        _pass_on(selector, key.data)
                while self._new:
                    stream = self._new.popleft()
                    selector.register(stream.fd, selectors.EVENT_READ, stream)
            for key in list(selector.get_map().values()):
                if key.data is not None:
                    key.data.take(b"")


def _flush_due(selector: selectors.BaseSelector) -> float | None:
    """Show the lines that are due; returns the seconds until more are, if any are held back."""
    streams = [key.data for key in selector.get_map().values() if key.data is not None]
    for stream in streams:
        stream.flush()
    due_s = min((stream.due_s for stream in streams), default=math.inf)
    return None if due_s == math.inf else due_s - time.monotonic()


def _pass_on(selector: selectors.BaseSelector, stream: _Stream) -> None:
    data = os.read(stream.fd, _READ_BYTES)
    if not data:
        selector.unregister(stream.fd)
    stream.take(data)


def _write_all(fd: int, data: bytes) -> OSError | None:
    """Write ``data`` and return any error: a full disk or closed terminal only loses output."""
    view = memoryview(data)
    try:
        while view:
            view = view[os.write(fd, view) :]
    except OSError as error:
        return error
    return None


def prune_attempts(folder: Path, newest: int) -> None:
    """Remove the logs of all attempts but the first few, which tell how it began, and the newest.

    Agents of several nodes may do this to one folder at the same time.
    """
    try:
        names = [name for name in os.listdir(folder) if _ATTEMPT.fullmatch(name)]
    except OSError:
        return  # nothing is kept there
    names.sort(key=lambda name: int(name.partition("_")[2]))
    for name in names[_FIRST_ATTEMPTS : max(_FIRST_ATTEMPTS, len(names) - newest)]:
        shutil.rmtree(folder / name, ignore_errors=True)

"""Writes step records whose duration or values come from a GPU, without making the host wait.

The values are copied to pinned memory behind the step's kernels, and a thread writes the record
when they arrive.  A rank may die before that, with the step already in a snapshot.  Its successor
then writes the record without the GPU's values, from the agent's memory or else from
``rank<r>.pending``.
"""

from __future__ import annotations

import atexit
import os
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import msgspec
import torch

from ftrain.checkpoint.device import StreamEvents, copy_to_host, gpus_of, use_in_thread
from ftrain.comms.files.background import FileQueue
from ftrain.comms.wire import BAD_INPUT
from ftrain.runtime.step.monitor.step_clock import GpuDuration

FLUSH_TIMEOUT_S = 10.0  # a hung GPU must not block the exit
_TAIL_BYTES = 1 << 20

_Work = tuple[dict[str, Any], dict[str, torch.Tensor], StreamEvents, GpuDuration | None]


class LateRecords:
    """Calls ``write`` with each record, in their order and in another thread.

    ``keep`` gets each record's line and ``t_ns`` at once.  Without it the lines go to the file of
    the pending records, which the thread of a ``queue`` writes if there is one.
    """

    def __init__(
        self,
        log_path: Path,
        write: Callable[[dict[str, Any]], None],
        queue: FileQueue | None = None,
        *,
        keep: Callable[[bytes, int], None] | None = None,
    ) -> None:
        self._path, self._write = log_path.with_suffix(".pending"), write
        self._fd = -1
        self._queue = queue
        self._keep = keep
        if keep is None:
            self._on_file(self._open)
        self._work: SimpleQueue[_Work | None] = SimpleQueue()
        self._in_flight: deque[bytes] = deque()  # as lines of the log
        self._written = threading.Condition()
        threading.Thread(target=self._run, name="ftrain-records", daemon=True).start()
        atexit.register(self.close)

    def submit(
        self,
        record: dict[str, Any],
        on_gpu: dict[str, torch.Tensor],
        duration: GpuDuration | None = None,
    ) -> None:
        """Write ``record`` with the values that the tensors have at this point of their streams,
        and with ``duration`` as its ``step_s``."""
        copies = {name: copy_to_host(t) for name, t in on_gpu.items()}
        copied = StreamEvents({*gpus_of(on_gpu.values()), *([duration.gpu] if duration else [])})
        record = msgspec.to_builtins(record, enc_hook=str)  # the script may reuse its lists
        stamp = {"wall_s": time.time(), "monotonic_ns": time.monotonic_ns(), "kind": "step"}
        line = msgspec.json.encode(stamp | record | stamp) + b"\n"
        with self._written:
            self._in_flight.append(line)
        if self._keep is not None:
            self._keep(line, record["t_ns"])
        else:
            with self._written:
                lines = b"".join(self._in_flight) + b"\n"  # older bytes may follow the empty line
            self._on_file(lambda: os.pwrite(self._fd, lines, 0), len(lines))
        self._work.put((record, copies, copied, duration))

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait until the records in flight are written; False after the timeout."""
        with self._written:
            return self._written.wait_for(lambda: not self._in_flight, timeout_s)

    def close(self) -> None:
        """Write the records in flight, or leave them to the next process."""
        atexit.unregister(self.close)
        written = self.wait(FLUSH_TIMEOUT_S)
        self._work.put(None)
        if self._keep is not None:
            return
        self._on_file(lambda: os.close(self._fd))
        if written:
            self._on_file(self._path.unlink)

    def _open(self) -> None:
        self._fd = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644)

    def _on_file(self, operation: Callable[[], object], nbytes: int = 0) -> None:
        def attempt() -> None:
            with suppress(OSError):  # like the log, this file is optional on a full disk
                operation()

        if self._queue is None:
            attempt()
        else:
            self._queue.submit(attempt, nbytes)
            self._queue.wait_briefly()

    def _run(self) -> None:
        while (work := self._work.get()) is not None:
            record, copies, copied, duration = work
            try:
                for gpu in copied.gpus:
                    use_in_thread(gpu)
                copied.synchronize()
                if duration is not None:
                    record["step_s"] = duration.seconds()
                self._write(copies | record)
            except Exception:  # a CUDA error, which the training thread gets too
                self._write(record)
            finally:
                with self._written:
                    self._in_flight.popleft()
                    self._written.notify_all()


def recover_pending(log_path: Path) -> None:
    """Append the records that a killed process had in flight, unless the log has them."""
    path = log_path.with_suffix(".pending")
    with suppress(OSError):
        if append_missing(log_path, list(takewhile(bool, path.read_bytes().split(b"\n")))):
            path.unlink()


def append_missing(log_path: Path, lines: list[bytes]) -> bool:
    """Append those of the records that are not at the log's end; returns whether that worked."""
    try:
        with log_path.open("a+b") as log:
            log.seek(max(0, log.tell() - _TAIL_BYTES))
            tail = log.read()
            whole, torn = tail[: tail.rfind(b"\n") + 1], bool(tail) and not tail.endswith(b"\n")
            for line in lines:
                t_ns = msgspec.json.decode(line, type=dict)["t_ns"]
                if f'"t_ns":{t_ns},'.encode() not in whole:
                    log.write(b"\n" * torn + line + b"\n")
                    torn = False
    except (OSError, KeyError, *BAD_INPUT):
        return False
    return True

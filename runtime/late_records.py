"""Writes step records whose values are on a GPU, without making the training thread wait.

The values are copied to pinned memory behind the step's kernels, and a thread writes the record
when they arrive.  Until then the rest of the record is in ``rank<r>.pending``: a rank may die with
the step already in a snapshot, and its successor then writes the record without the GPU's values.
"""

from __future__ import annotations

import atexit
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import msgspec
import torch

from ftrain.checkpoint.device import StreamEvents, gpus_of, use_in_thread
from ftrain.comms.background import FileQueue
from ftrain.comms.wire import BAD_INPUT

FLUSH_TIMEOUT_S = 10.0  # a hung GPU must not block the exit
_TAIL_BYTES = 1 << 20

_Work = tuple[dict[str, Any], dict[str, torch.Tensor], StreamEvents]


class LateRecords:
    """Has at most one record in flight; ``write`` is called with it in another thread.

    With a ``queue``, its thread writes the file of the pending record.
    """

    def __init__(
        self,
        log_path: Path,
        write: Callable[[dict[str, Any]], None],
        queue: FileQueue | None = None,
    ) -> None:
        self._path, self._write = log_path.with_suffix(".pending"), write
        self._fd = -1
        self._queue = queue
        self._on_file(self._open)
        self._work: SimpleQueue[_Work | None] = SimpleQueue()
        self._idle = threading.Event()
        self._idle.set()
        threading.Thread(target=self._run, name="ftrain-records", daemon=True).start()
        atexit.register(self.close)

    def submit(self, record: dict[str, Any], on_gpu: dict[str, torch.Tensor]) -> None:
        """Write ``record`` with the values that the tensors have at this point of their streams."""
        self.wait()
        copies = {name: t.detach().to("cpu", non_blocking=True) for name, t in on_gpu.items()}
        copied = StreamEvents(gpus_of(on_gpu.values()))
        record = msgspec.to_builtins(record, enc_hook=str)  # the script may reuse its lists
        stamp = {"wall_s": time.time(), "monotonic_ns": time.monotonic_ns(), "kind": "step"}
        line = msgspec.json.encode(stamp | record | stamp) + b"\n"
        self._on_file(lambda: os.pwrite(self._fd, line, 0), len(line))
        self._idle.clear()
        self._work.put((record, copies, copied))

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait until the record in flight is written; False after the timeout."""
        return self._idle.wait(timeout_s)

    def close(self) -> None:
        """Write the record in flight, or leave it to the next process."""
        atexit.unregister(self.close)
        written = self.wait(FLUSH_TIMEOUT_S)
        self._work.put(None)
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
            record, copies, copied = work
            try:
                for gpu in copied.gpus:
                    use_in_thread(gpu)
                copied.synchronize()
                self._write(copies | record)
            except Exception:  # a CUDA error, which the training thread gets too
                self._write(record)
            finally:
                self._idle.set()


def recover_pending(log_path: Path) -> None:
    """Append the record that a killed process had in flight, unless the log has it."""
    path = log_path.with_suffix(".pending")
    with suppress(OSError, KeyError, *BAD_INPUT):
        line = path.read_bytes().partition(b"\n")[0]
        t_ns = msgspec.json.decode(line, type=dict)["t_ns"]
        with log_path.open("a+b") as log:
            log.seek(max(0, log.tell() - _TAIL_BYTES))
            tail = log.read()
            if f'"t_ns":{t_ns},'.encode() not in tail[: tail.rfind(b"\n") + 1]:
                torn = bool(tail) and not tail.endswith(b"\n")
                log.write(b"\n" * torn + line + b"\n")
        path.unlink()

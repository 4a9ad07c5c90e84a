"""What a rank writes about its own steps: one JSON line each."""

from __future__ import annotations

import atexit
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch

from ftrain.comms.errors import RunDirectoryError
from ftrain.comms.files.background import BRIEF_S, FileQueue
from ftrain.comms.monitoring.events import EventLog
from ftrain.runtime.state.tensors.sharding import is_dtensor, local_part
from ftrain.runtime.step.monitor.late_records import LateRecords, recover_pending
from ftrain.runtime.step.monitor.record_batches import RecordBatches
from ftrain.runtime.step.monitor.step_clock import GpuDuration

_NUMBER = int, float
_TIMED_STEPS = 50
_EXIT_TIMEOUT_S = 120.0  # for records that a stalled file system has not taken yet


class StepRecords:
    """``<run_dir>/steps/rank<r>.jsonl``: one line per completed step.

    Fields: ``step`` (0-based), ``epoch`` (membership epoch), ``t_ns`` (CLOCK_MONOTONIC at the
    boundary), ``step_s``, ``batch`` (data epoch, batch index, digest of its sample indices) and
    whatever ``Session.log`` was given.  Floats are written so that reading gives the same bits.

    With ``background``, a thread writes them in batches, so that a step waits for no file system.
    Until then they are in the file of ``telemetry_fd`` too, which outlives this process.
    """

    def __init__(
        self,
        run_dir: str,
        rank: int,
        epoch: int,
        bytes_max: int,
        *,
        background: bool = False,
        telemetry_fd: int = -1,
    ) -> None:
        directory = Path(run_dir) / "steps"
        try:
            directory.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise RunDirectoryError(
                f"the run directory {run_dir} can't be written ({error.strerror}): run the script "
                "in another directory, or name one with ftrain launch --run-dir"
            ) from None
        self.on_loss: Callable[[float], None] = lambda loss: None  # called in any thread
        self.on_step_loss: Callable[[int, float], None] = lambda step, loss: None  # likewise
        self.on_timed: Callable[[float], None] = lambda median_s: None  # likewise, for each step
        self.on_duration: Callable[[tuple[int, float]], None] = lambda timed: None  # step, seconds
        self.discarding = False  # values that arrive from a GPU may be wrong
        self._path = directory / f"rank{rank}.jsonl"
        recover_pending(self._path)
        self._queue = FileQueue("ftrain-steps") if background else None
        self._log = EventLog(self._path, bytes_max, queue=self._queue)
        self._batches: RecordBatches | None = None
        if self._queue is not None:
            self._batches = RecordBatches(self._log, self._queue, directory, rank, telemetry_fd)
            atexit.register(self._queue.close, _EXIT_TIMEOUT_S)
            atexit.register(self._batches.submit)  # runs first
        self._urgent_until = 0  # the records of the steps before this boundary join no later batch
        self._late: LateRecords | None = None
        self.values_in_flight = False  # the newest record waits, or has waited, for a GPU's values
        self.loss: tuple[int, float] | None = None  # the newest that was read: boundary, value
        self._epoch = epoch
        self._durations_s: list[float] = []
        self.median_s = 0.0  # of the newest steps, without the first of the process; 0 before it

    def step(
        self,
        step: int,
        t_ns: int,
        step_s: float,
        batch: dict[str, Any],
        logged: dict[str, Any],
        gpu_duration: GpuDuration | None = None,
    ) -> None:
        """Write the record of one completed step, later if its duration or values are a GPU's."""
        if self.values_in_flight:
            self.await_values()
        own = {
            "step": step,
            "epoch": self._epoch,
            "t_ns": t_ns,
            "step_s": step_s,
            "batch": batch,
        }
        known, on_gpu = {}, {}
        for name, value in logged.items():
            if name == "kind":
                continue
            if type(value) is float:
                known[name] = value
            elif is_on_gpu(local := _local(value)):
                on_gpu[name] = local
            else:
                known[name] = plain(local)
        self._take_loss(step, known.get("loss"))
        if not on_gpu and gpu_duration is None:
            if self._late is not None:
                self._late.wait()
            self._write(known | own, keep=True)
            return
        if self._late is None:
            keep = self._batches.keep if self._batches is not None else None
            self._late = LateRecords(self._path, self._write_late, self._queue, keep=keep)
        self._late.submit(known | own, on_gpu, gpu_duration)
        self.values_in_flight = bool(on_gpu)

    def await_values(self) -> None:
        """Wait until the logged values are read.  Without any on a GPU, it does not wait."""
        if self.values_in_flight and self._late is not None:
            self._late.wait()

    def flush(self, timeout_s: float | None = None) -> None:
        """Wait until the newest record is written."""
        if self._late is not None:
            self._late.wait(timeout_s)
        self._write_waiting()

    def before_snapshot(self, step: int) -> None:
        """Write the records up to boundary ``step``, those from a GPU as soon as they arrive.

        The node's memory may be lost, and no later process would repeat their steps.
        """
        self._urgent_until = step
        self._write_waiting()

    def poll(self) -> None:
        """In any thread, several times a second: write a batch when it is due."""
        if (batches := self._batches) is not None:
            batches.poll()

    def _write_waiting(self) -> None:
        if self._batches is not None and self._queue is not None:
            self._batches.submit()
            self._queue.wait_briefly()

    def _write_late(self, record: dict[str, Any]) -> None:
        if self.discarding:
            return
        if isinstance(value := record.get("loss"), torch.Tensor):  # else `step` has read it
            self._take_loss(record["step"], plain(value))
        self._write({name: plain(value) for name, value in record.items()}, keep=False)
        if record["step"] < self._urgent_until:
            self._write_waiting()

    def _write(self, record: dict[str, Any], *, keep: bool) -> None:
        if self.discarding:
            return
        line = self._log.encode("step", record)
        if (batches := self._batches) is None:
            self._log.store_lines([line])
        else:
            if keep:
                batches.keep(line, record["t_ns"])
            batches.add(line, record["t_ns"])
        self.on_duration((record["step"], record["step_s"]))
        if record["batch"].get("skipped"):  # it says nothing about how long a step takes
            return
        durations_s = self._durations_s
        durations_s.append(record["step_s"])
        del durations_s[:-_TIMED_STEPS]
        ordered = sorted(durations_s[1:] or durations_s)
        self.median_s = (ordered[len(ordered) // 2] + ordered[~(len(ordered) // 2)]) / 2
        self.on_timed(self.median_s)
        if isinstance(loss := record.get("loss"), _NUMBER):
            self.on_loss(float(loss))

    def _take_loss(self, step: int, loss: Any) -> None:
        if isinstance(loss, _NUMBER):
            self.loss = step + 1, float(loss)
            self.on_step_loss(step, float(loss))

    def note(self, text: str) -> None:
        """Write something a reader of this rank's records should know."""
        if self._batches is not None:
            self._batches.submit()
        self._log.write("note", epoch=self._epoch, text=text, t_ns=time.monotonic_ns())
        if self._queue is not None:
            self._queue.wait_briefly()

    def close(self) -> None:
        """Close the file."""
        if self._late is not None:
            self._late.close()
            self._late = None
        batches, self._batches = self._batches, None
        if batches is not None:
            atexit.unregister(batches.submit)
            batches.close(abandon=self.discarding)
        self._log.close()
        if self._queue is not None:
            self._queue.close(BRIEF_S)


def is_on_gpu(value: Any) -> bool:
    """Whether the value can be read late.  Other tensor subclasses define their own reading."""
    return type(value) in (torch.Tensor, torch.nn.Parameter) and value.is_cuda


def number_if_at_hand(value: Any) -> Any:
    """The float in a plain scalar tensor that can be read without waiting; else ``value``."""
    if type(value) is not torch.Tensor or is_on_gpu(value) or not value.is_cpu:
        return value
    return value.item() if value.is_floating_point() and not value.ndim else value


def _local(value: Any) -> Any:
    """The local part of a one-element DTensor, as ``item()`` reads it; else ``value``."""
    is_number = isinstance(value, torch.Tensor) and is_dtensor(value) and value.numel() == 1
    return local_part(value) if is_number else value


def plain(value: Any) -> Any:
    """A JSON value for a logged one; one-element tensors become numbers."""
    if isinstance(value, torch.Tensor):
        return value.detach().item() if value.numel() == 1 else value.detach().tolist()
    return value.item() if isinstance(value, np.floating | np.integer | np.bool_) else value

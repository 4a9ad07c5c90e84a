"""Warns, once per launch, if a checkpoint would not fit into the grace period of a stop signal."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Self

from ftrain.checkpoint.file_io.files import NewFile, page_buffer
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.files.background import off_loop
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.common.run_files.events import Event, MemoryEvent, WrittenEvent
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.snapshot.memory import in_words

# A state that fits into the grace period at this speed is not worth a test write.
_SLOW_BYTES_PER_S = 20e6
_BLOCK_BYTES = 16 << 20
_PROBE_BYTES = 128 << 20


class GraceCheck(JobFeature):
    """Compares the time to write a checkpoint with half of ``launch.stop_grace_s``."""

    def __init__(self, config: FtrainConfig, directory: Path, warn: Callable[[str], None]) -> None:
        self._config = config
        self._directory = directory
        self._warn = warn
        self._limit_s = config.launch.stop_grace_s / 2
        self._warned = False
        self._estimated = False
        self._measured = False
        # The estimated write time before the first checkpoint; 0 if there is no estimate.
        self.estimate_s = 0.0

    @classmethod
    def for_job(cls, job: JobContext) -> Self:
        """Test the job's checkpoint directory."""
        return cls(job.spec.config, job.directories.store.directory, job.log.announce_warning)

    def on_direct_uploads(self, store: DurableStore) -> None:
        """The disk's speed says nothing now.  ``UploadRisk`` warns on preemptible machines."""
        self._estimated = True
        self._warned |= self._config.spot.preemptible

    def on_notice(self, event: Event, node: int) -> None:
        """Take a write time, or else estimate one as soon as the size of the state is known."""
        if isinstance(event, WrittenEvent):
            self.measured(event.data.seconds)
        elif isinstance(event, MemoryEvent):
            if (written := self._job.state.observed.current.written) is not None:
                self.measured(written.data.seconds)
            else:
                self._job.spawn(self.estimate(event.data.snapshot_bytes))

    def measured(self, write_s: float) -> None:
        """A node took this long for its part of a checkpoint, in this launch or the last one."""
        self._measured = True
        self._compare(write_s, f"writing a checkpoint took {write_s:.3g} s")

    async def estimate(self, node_bytes: int) -> None:
        """Before the first checkpoint: time a test write, and scale it to a node's state."""
        settings = self._config.checkpoint
        bytes_per_s_max = settings.bytes_per_s_max or float("inf")
        if self._estimated or self._measured or not settings.enabled:
            return
        if (slow_s := node_bytes / min(_SLOW_BYTES_PER_S, bytes_per_s_max)) <= self._limit_s:
            self.estimate_s = max(self.estimate_s, slow_s)
            return
        self._estimated = True
        try:
            bytes_per_s = await off_loop(write_speed, self._directory, node_bytes)
        except OSError:
            # The first checkpoint will report the error.
            return
        bytes_per_s = min(bytes_per_s, bytes_per_s_max)
        write_s = node_bytes / bytes_per_s
        self.estimate_s = write_s
        basis = f"{in_words(node_bytes)} per node at {in_words(round(bytes_per_s))}/s"
        self._compare(write_s, f"writing a checkpoint may take {write_s:.3g} s ({basis})")

    def _compare(self, write_s: float, finding: str) -> None:
        if write_s <= self._limit_s or self._warned:
            return
        self._warned = True
        self._warn(
            f"{finding}, over half of launch.stop_grace_s={2 * self._limit_s:g}, in which a stop"
            " also has to end its step: raise it and the scheduler's"
            " grace period, or a preemption may lose the steps since the last checkpoint"
        )


def write_speed(directory: Path, bytes_max: int) -> float:
    """Bytes per second of a synced write to ``directory``; leaves no file.  Raises OSError."""
    block = page_buffer(_BLOCK_BYTES)
    # The data is random, because a file system may compress.
    block[:] = os.urandom(_BLOCK_BYTES)
    offsets = range(0, min(bytes_max, _PROBE_BYTES), _BLOCK_BYTES)
    path = directory / ".write-speed.new"
    # A coordinator that was killed here has left its file.
    path.unlink(missing_ok=True)
    try:
        with NewFile(path) as file:
            began_s = time.monotonic()
            for offset in offsets:
                file.write_at(offset, block)
            file.sync()
            return len(offsets) * _BLOCK_BYTES / (time.monotonic() - began_s)
    finally:
        with suppress(OSError):
            path.unlink()

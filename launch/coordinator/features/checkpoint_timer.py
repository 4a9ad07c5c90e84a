"""Asks the machine for the periodic checkpoints."""

from __future__ import annotations

import asyncio
import time

from ftrain.comms.files.background import off_loop
from ftrain.comms.timers import aligned_delay_s
from ftrain.launch.coordinator.features.base import JobFeature
from ftrain.launch.coordinator.features.checkpoint_interval import JobInterval, elapsed_s
from ftrain.launch.coordinator.features.publishing import Publishing
from ftrain.launch.coordinator.steering import TICK_S

# The timer looks at the interval this often, because it may change while it runs.
_POLL_S = 1.0


class CheckpointTimer(JobFeature):
    """Follows ``checkpoint.every_steps``, or else the interval in seconds."""

    async def run(self) -> None:
        """Ask until cancelled.  Without snapshots, the ranks time their checkpoints themselves."""
        config = self._job.spec.config
        if not (config.checkpoint.enabled and config.snapshot.enabled):
            return
        if config.checkpoint.every_steps:
            await self._by_steps(config.checkpoint.every_steps)
        else:
            await self._by_time()

    async def _by_steps(self, every: int) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            self._job.input(self._job.machine.request_flush, every)

    async def _by_time(self) -> None:
        job = self._job
        interval = job.features[JobInterval]
        written_s = await off_loop(job.features[Publishing].checkpoints.written_s)
        began_s = time.monotonic() - elapsed_s(job.launch, written_s)
        while True:
            while (left_s := began_s + interval.every_s - time.monotonic()) > 0:
                await asyncio.sleep(min(left_s, aligned_delay_s(_POLL_S)))
            began_s = time.monotonic() - self.ask(interval.every_s)
            # Other tasks must run even if the interval is shorter than a pass of this loop.
            await asyncio.sleep(0)

    def ask(self, every_s: float) -> float:
        """Ask for a checkpoint.  Returns how much of the next interval is over already.

        An interval counts from the checkpoint's snapshot, so using an earlier one risks no more.
        """
        machine = self._job.machine
        # If the previous checkpoint is still being written, its age would only hurry a slow disk.
        is_writing = machine.checkpoint_age_s > 0
        age_s_max = every_s / 2
        self._job.input(machine.checkpoint_due, age_s_max)
        return 0.0 if is_writing else min(machine.checkpoint_age_s, age_s_max)

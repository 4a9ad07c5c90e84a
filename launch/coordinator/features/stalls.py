"""Tells the user when the run directory's file system stalls, and when it is back."""

from __future__ import annotations

from collections.abc import Callable

from ftrain.comms.files.background import FileQueue
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import Notice
from ftrain.comms.timers import sleep_aligned
from ftrain.launch.coordinator.features.base import JobFeature

_POLL_S = 0.5


class Stalls(JobFeature):
    """Takes the delay of the event log's writes as a measure of the file system."""

    async def run(self) -> None:
        """Report until cancelled."""
        await report_stalls(self._job.spec, self._job.log.files, self._job.log.announce)


async def report_stalls(job: JobSpec, queue: FileQueue, announce: Callable[[Notice], None]) -> None:
    """Watch a queue of writes to the run directory, until cancelled."""
    longest_s = 0.0
    while True:
        await sleep_aligned(_POLL_S)
        delay_s = queue.delay_s
        if delay_s > job.config.detection.node_lease_s:
            if not longest_s:
                text = (
                    f"the file system of {job.run_dir} has not answered for {delay_s:.0f} s:"
                    " training continues, but checkpoints, recoveries and stops may wait for it"
                )
                announce(Notice("warning", text, {}))
            longest_s = max(longest_s, delay_s)
        elif longest_s:
            text = f"the file system of {job.run_dir} answers again after {longest_s:.0f} s"
            announce(Notice("info", text, {}))
            longest_s = 0.0

"""Acts when the run directory or the checkpoint directory is deleted or taken over."""

from __future__ import annotations

from ftrain.comms.protocol.messages import StopRequest
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.coordinator.features.uploads import Uploads


class LostDirectories(JobFeature):
    """Replaces checkpoints that are gone, and stops a job that has lost a directory.

    Attributes:
        stopping: whether it has asked for that stop.
    """

    def __init__(self, job: JobContext) -> None:
        super().__init__(job)
        self.stopping = False

    async def run(self) -> None:
        """Check the job's claims until cancelled."""
        await self._job.directories.watch(self.follow)

    def follow(self) -> None:
        """Act on what the last check has found.  Any access to the checkpoints is a check too."""
        job = self._job
        if job.directories.claims.lost and not self.stopping:
            self._stop()
        while job.directories.emptied:
            job.log.announce_warning(job.directories.emptied.popleft())
            job.input(job.machine.checkpoints_lost)

    def _stop(self) -> None:
        job = self._job
        claims = job.directories.claims
        self.stopping = True
        if job.directories.lost_run_dir:
            # If the directory was not deleted, the other job appends to the same file.
            job.log.events.close()
        if claims.rescue is None:
            job.log.announce_warning(f"{claims.lost}: stopping")
        else:
            job.features[Uploads].stop()
        job.input(job.machine.receive, StopRequest("its directory is lost"))

"""Stores the coordinator's state again after the disk has refused it, and tells the user."""

from __future__ import annotations

from pathlib import Path

from ftrain.comms.files.background import briefly
from ftrain.comms.protocol.messages import Notice
from ftrain.comms.timers import sleep_aligned
from ftrain.launch.coordinator.features.base import JobContext, JobFeature

_RETRY_S = 1.0


class StateDisk(JobFeature):
    """Says once that the disk takes nothing, and once that it does again."""

    def __init__(self, job: JobContext) -> None:
        super().__init__(job)
        self._failing = False

    async def run(self) -> None:
        """Retry until cancelled."""
        job = self._job
        while True:
            await sleep_aligned(_RETRY_S)
            job.state.observed.store_changes()
            unsaved = self._failing or job.state.store.recovery_problem
            if unsaved and not job.state_writes.delay_s:
                job.state_writes.call(job.state.store.retry, self.after_store)

    def after_store(self, problem: str) -> None:
        """Report a change."""
        job = self._job
        if bool(problem) == self._failing:
            return
        self._failing = bool(problem)
        folder = Path(job.spec.run_dir, "state")
        if not problem:
            text = f"the coordinator's state is written to {folder} again"
            job.log.announce(Notice("info", text, {}))
        # If the directory has vanished, the user is told that instead.
        elif not briefly(job.directories.claims.vanished, None):
            job.log.announce_warning(
                f"the coordinator's state can't be written to {folder} ({problem}): training"
                " continues, but free space or restore access there before this launch ends"
            )

"""Tells every host how long a cloud's notice leaves the stop that is under way."""

from __future__ import annotations

from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.coordinator.features.waits import JobWaits


class NoticeDeadline(JobFeature):
    """Keeps a host that gets SIGTERM during the stop from ending the save before that deadline."""

    def __init__(self, job: JobContext) -> None:
        super().__init__(job)
        self._told = False

    def after_input(self) -> None:
        """Tell the supervisors as soon as a notice limits the stop."""
        job = self._job
        if not self._told and (left_s := job.machine.notice_left_s()) is not None:
            self._told = True
            job.log.show(job.features[JobWaits].extend_stop(left_s))

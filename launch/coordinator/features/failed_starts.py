"""Reports each start in which ranks failed before all had completed a step."""

from __future__ import annotations

from ftrain.comms.protocol.messages import Notice
from ftrain.launch.common.run_files.events import FailedStartEvent
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.coordinator.features.first_cause import FirstCause
from ftrain.launch.reporting.incidents import FailedStarts
from ftrain.recovery.protocol.membership.effects import EndJob
from ftrain.recovery.protocol.membership.transitions import Phase


class FailedStartLog(JobFeature):
    """Compares the machine's state before and after each input."""

    def __init__(self, job: JobContext) -> None:
        super().__init__(job)
        self._starts = FailedStarts(job.spec.config.launch.max_restarts)

    @property
    def newest_cause(self) -> str:
        """Why the ranks ended last; "" outside an incident."""
        return self._starts.newest_cause(self._job.machine.hard)

    def before_input(self) -> None:
        """Remember the state."""
        self._starts.begin(self._job.machine.hard, self._job.machine.phase)

    def after_input(self) -> None:
        """Report a start that has failed."""
        job = self._job
        if text := self._starts.end(job.machine.hard, job.machine.phase):
            job.log.write(FailedStartEvent(launch=job.launch, text=text))
            # If the job has ended, its last line says what went wrong.
            if job.machine.phase is not Phase.FINISHED:
                job.log.show(Notice("warning", job.features[FirstCause].abridged(text), {}))

    def on_end(self, end: EndJob) -> None:
        """Report a failed start that is still unreported."""
        self.after_input()

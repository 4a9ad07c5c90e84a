"""Passes the script's and the features' requests for a checkpoint on to the machine."""

from __future__ import annotations

from ftrain.comms.protocol.messages import Notice
from ftrain.launch.common.run_files.events import Event, SaveEvent
from ftrain.launch.coordinator.features.base import JobContext, JobFeature


def takes_snapshots(job: JobContext) -> bool:
    """Whether checkpoints are written from snapshots.  If not, the ranks write them."""
    return job.spec.config.snapshot.enabled and job.machine.hard.snapshots


class SaveRequests(JobFeature):
    """Requests one checkpoint for all who have asked since the previous batch."""

    def __init__(self, job: JobContext) -> None:
        super().__init__(job)
        self._step: int | None = None

    def request(self, step: int = 0) -> None:
        """Have the next batch request a checkpoint of ``step`` or later."""
        if takes_snapshots(self._job):
            self._step = max(step, self._step or 0)
            self._job.schedule_batch()

    def is_repeated(self, notice: Notice, event: Event) -> bool:
        """Whether an agent repeats a request that a checkpoint has fulfilled since."""
        if not (isinstance(event, SaveEvent) and notice.data.get("repeated")):
            return False
        saved = self._job.machine.hard.durable
        return saved is not None and saved.step >= _step_of(event)

    def on_notice(self, event: Event, node: int) -> None:
        """Take the script's request, unless it names a snapshot."""
        if isinstance(event, SaveEvent) and not event.data.epoch:
            self.request(_step_of(event))

    def after_batch(self) -> None:
        """Make the request."""
        if (step := self._step) is not None:
            self._step = None
            self._job.input(self._job.machine.request_step, step)


def _step_of(event: SaveEvent) -> int:
    """The event counts steps from 1."""
    return event.data.step - 1

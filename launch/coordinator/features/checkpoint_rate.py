"""Lengthens the default checkpoint interval while checkpoints are costly and failures are rare."""

from __future__ import annotations

from ftrain.checkpoint.interval import (
    Interval,
    Reason,
    follows_failures,
    follows_writes,
    interval_for_rate_s,
)
from ftrain.checkpoint.protocol.upload_risk import upload_cost_s
from ftrain.comms.protocol.messages import CheckpointEvery
from ftrain.comms.timers import sleep_aligned
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.coordinator.features.checkpoint_interval import JobInterval
from ftrain.launch.coordinator.features.failure_rate import JobFailureRate
from ftrain.launch.coordinator.features.save_requests import takes_snapshots
from ftrain.launch.coordinator.features.upload_risk import UploadRisk
from ftrain.launch.coordinator.features.uploads import Uploads

_LOOK_S = 2.0


class CheckpointRate(JobFeature):
    """Gives the interval to ``JobInterval``, to the uploads, and to the nodes.

    The nodes need it for their budgets, and to time checkpoints if there are no snapshots.
    """

    def __init__(self, job: JobContext) -> None:
        super().__init__(job)
        self._config = job.spec.config
        # The nodes were told this interval last.
        self._told_s = (job.features[JobInterval].by_rate or self._config.checkpoint).every_s
        # A restart measures the cost of a snapshot anew, and this one applies until then.
        self._snapshot_s = 0.0

    def on_agent(self, node: int) -> None:
        """Tell the node the interval.  An earlier coordinator may have told it another."""
        if follows_writes(self._config.checkpoint):
            self._job.agents.send(node, CheckpointEvery(self._told_s))

    async def run(self) -> None:
        """Follow the rate until cancelled, unless the user has set the interval."""
        while follows_writes(self._config.checkpoint):
            await sleep_aligned(_LOOK_S)
            self.look()

    def look(self) -> None:
        """Bring the interval up to date.

        A launch's first checkpoint comes after five minutes, which shows that its storage works.
        """
        job = self._job
        interval = job.features[JobInterval]
        if interval.current.write_s and job.features[JobFailureRate].estimate.any_s:
            interval.allow(self._choose(interval))
        every_s = (interval.by_rate or self._config.checkpoint).every_s
        if every_s != self._told_s:
            self._told_s = every_s
            job.agents.broadcast(CheckpointEvery(every_s))
        if (copies := job.features[Uploads].copies) is not None:
            copies.expect_checkpoints(every_s)

    def _choose(self, interval: JobInterval) -> Interval | None:
        config = self._config.checkpoint
        cost_s, mtbf_s = self._cost_and_mtbf_s(interval.current.write_s)
        current_s = (interval.by_rate or config).every_s
        if (reason := self._reason_to_stay()) is None:
            every_s = interval_for_rate_s(config, cost_s, mtbf_s, current_s)
            if every_s == config.every_s and interval.by_rate is None:
                return None
            if every_s == config.every_s and self._knows_lifetime():
                return Interval(every_s, reason=Reason.PREEMPTIBLE)
            return Interval(every_s, reason=Reason.FAILURE_RATE)
        # `ftrain status` gives the reason once it makes a difference.
        matters = interval_for_rate_s(config, cost_s, mtbf_s) > config.every_s
        return Interval(config.every_s, reason=reason) if matters or interval.by_rate else None

    def _cost_and_mtbf_s(self, write_s: float) -> tuple[float, float]:
        """The training time of a checkpoint, and the time between failures that go back to one."""
        job = self._job
        mtbf = job.features[JobFailureRate].estimate
        if not takes_snapshots(job):
            return write_s, mtbf.any_s
        costs = [report.protection for report in job.machine.member_reports()]
        self._snapshot_s = max((cost.snapshot_s for cost in costs), default=0.0) or self._snapshot_s
        written = job.state.observed.current.written
        cpu_s = written.data.cost_s if written else 0.0
        only_for_checkpoints = any(cost.overhead and not cost.snapshot_steps for cost in costs)
        mtbf_s = mtbf.any_s if only_for_checkpoints else mtbf.node_s
        if not self._knows_lifetime():
            return self._snapshot_s + cpu_s, mtbf_s
        cost_s = upload_cost_s(self._snapshot_s, cpu_s, written.data.busy_share if written else 1.0)
        return cost_s, min(mtbf_s, job.features[UploadRisk].machines.lifetime_s)

    def _knows_lifetime(self) -> bool:
        """Whether the run's history counts its preemptions.

        It misses those that a disk survives, so the end of the previous launch has to show that.
        """
        return self._job.features[UploadRisk].machines.replaced and takes_snapshots(self._job)

    def _reason_to_stay(self) -> Reason | None:
        """Why the failure rate must not lengthen the interval: it leaves out preemptions."""
        features = self._job.features
        if not self._knows_lifetime():
            if self._config.spot.preemptible or features[UploadRisk].machines.losses:
                return Reason.PREEMPTIBLE
            if features[JobFailureRate].follows_unsaved_launch:
                return Reason.UNSAVED_LAUNCH
        return None if follows_failures(self._config) else Reason.SETTING

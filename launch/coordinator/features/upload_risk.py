"""Uploads early and often if the machines are preemptible, or the run has lost its disks before."""

from __future__ import annotations

import time
from dataclasses import replace

from ftrain.checkpoint.interval import follows_writes
from ftrain.checkpoint.protocol.upload_risk import (
    FIRST_UPLOAD_S,
    Machines,
    fits_notice,
    upload_interval_s,
)
from ftrain.comms.protocol.messages import CTRL_C, Notice
from ftrain.comms.timers import sleep_aligned
from ftrain.launch.common.checkpoints.save_messages import SaveOrder
from ftrain.launch.common.run_files.user_requests import USER_STOP
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.coordinator.features.checkpoint_interval import JobInterval
from ftrain.launch.coordinator.features.save_requests import takes_snapshots
from ftrain.launch.coordinator.features.uploads import Uploads
from ftrain.launch.coordinator.state import MACHINES
from ftrain.recovery.protocol.membership.effects import EndJob
from ftrain.recovery.protocol.membership.transitions import Phase

_LOOK_S = 1.0
_STORE_S = 60.0
# The user is told of a new interval once it differs by this factor.
_CHANGE_MIN = 2.0


class UploadRisk(JobFeature):
    """Keeps the history of the run's machines, and sets the intervals that the user has not set."""

    def __init__(self, job: JobContext) -> None:
        super().__init__(job)
        self._config = job.spec.config
        self.machines = job.state.store.read(MACHINES) or Machines()
        # The history comes from the bucket, but the event log stays on its disk.
        same_disk = self.machines.launch in job.log.run_summary.launches
        self.machines = self.machines.after_launch(job.launch, same_disk=same_disk)
        self._began_at_s = self.machines.trained_s
        self._stored_at_s = -_STORE_S
        self._announced_s = 0.0
        self._has_asked = False
        self._has_warned = False

    async def run(self) -> None:
        """Follow the job until cancelled."""
        while self._config.checkpoint.remote:
            began_s = time.monotonic()
            await sleep_aligned(_LOOK_S)
            self.look(time.monotonic() - began_s)

    def look(self, elapsed_s: float) -> None:
        """Count ``elapsed_s`` more, and act on the newest measurements."""
        machine = self._job.machine
        trains = machine.phase is Phase.RUNNING and machine.counted_step < 0
        if trains:
            self.machines = replace(self.machines, trained_s=self.machines.trained_s + elapsed_s)
        if trains and self.machines.trained_s >= self._stored_at_s + _STORE_S:
            self._store_history()
        if not (trains and (self._config.spot.preemptible or self.machines.losses)):
            return
        self._compare_with_notice()
        settings = self._config.checkpoint
        is_direct = machine.hard.bucket is not None
        if is_direct or (settings.remote_every_s is None and not settings.remote_every_steps):
            self._set_intervals()
            self._upload_early()

    def on_end(self, end: EndJob) -> None:
        """After the script's end or the user's stop, a move to other machines is no loss."""
        by_user = self._job.machine.hard.stop_cause in (USER_STOP, CTRL_C)
        if self._config.checkpoint.remote and (by_user or not end.exit_code):
            self.machines = replace(self.machines, launch="")
            self._store_history()

    def _store_history(self) -> None:
        self._stored_at_s = self.machines.trained_s
        self._job.state.store.write_later(MACHINES, self.machines)

    def _upload_s(self) -> float:
        """The time from a snapshot to its manifest in the bucket; 0 before the first upload."""
        observed = self._job.state.observed.current
        if observed.copied is None:
            return 0.0
        if self._job.machine.hard.bucket is None and observed.written is not None:
            return observed.written.data.seconds + observed.copied.took_s
        return observed.copied.took_s

    def _set_intervals(self) -> None:
        job = self._job
        written = job.state.observed.current.written
        upload_s = self._upload_s()
        lifetime_s = self.machines.lifetime_s
        cost_s = written.data.cost_s if written else 0.0
        every_s = upload_interval_s(upload_s, cost_s, lifetime_s, self._config.spot.notice_s)
        if (copies := job.features[Uploads].copies) is not None:
            copies.follow_checkpoints(every_s)
        # Ranks without snapshots pause for each checkpoint, and choose its interval themselves.
        if not (follows_writes(self._config.checkpoint) and takes_snapshots(job)):
            return
        interval = job.features[JobInterval]
        interval.upload_every_s = every_s
        if copies is None:
            every_s = interval.every_s
        if upload_s and not every_s / _CHANGE_MIN < self._announced_s < every_s * _CHANGE_MIN:
            self._announced_s = every_s
            why = "are preemptible" if self._config.spot.preemptible else "were lost before"
            text = (
                f"ftrain: uploading every {every_s:.0f} s: the run's machines {why}, they are "
                f"assumed to last {lifetime_s / 3600:.1f} h, and an upload takes {upload_s:.1f} s"
            )
            if not self._config.spot.preemptible:
                text += ". If they are preemptible, name the cloud with spot=, or say spot=other"
            job.log.announce(Notice("info", text, {}))

    def _upload_early(self) -> None:
        job = self._job
        if self._has_asked or self.machines.trained_s < self._began_at_s + FIRST_UPLOAD_S:
            return
        self._has_asked = True
        has_uploaded = job.state.observed.current.copied_step is not None
        if has_uploaded or not follows_writes(self._config.checkpoint):
            return
        if takes_snapshots(job):
            job.input(job.machine.checkpoint_due)
            return
        reports = job.machine.member_reports()
        for report in reports:
            job.send(report.node, SaveOrder(max(one.step_max for one in reports)))

    def _compare_with_notice(self) -> None:
        notice_s = self._config.spot.notice_s
        limit = f"the cloud's usual notice of {notice_s:g} s"
        if not notice_s:
            notice_s = self._config.launch.stop_grace_s
            limit = f"launch.stop_grace_s={notice_s:g}"
        upload_s = self._upload_s()
        if self._has_warned or not upload_s or fits_notice(upload_s, notice_s):
            return
        self._has_warned = True
        self._job.log.announce_warning(
            f"saving to the bucket takes {upload_s:.0f} s, which does not fit into {limit} with "
            "the end of a step, so a preemption may lose the steps since the last upload: use a "
            "bucket in the machines' region, or raise checkpoint.remote_streams"
        )

"""Uploads early and often if the machines are preemptible, or the run has lost its disks before."""

from __future__ import annotations

import math
import time
from dataclasses import replace

from ftrain.checkpoint.interval import follows_writes
from ftrain.checkpoint.protocol.upload_risk import (
    FIRST_UPLOAD_S,
    Machines,
    fits_notice,
    upload_cost_s,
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
_DAY_S = 86400.0
# The warning is taken back once an upload fits with this margin, so that noise does not repeat it.
_RECOVERED_MARGIN = 1.25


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
        self._notice_s = self._config.spot.notice_s or self._config.launch.stop_grace_s
        # The interval that this feature has chosen; 0 if none.
        self._chosen_s = 0.0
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
        may_vanish = self._config.spot.preemptible or self.machines.losses
        is_direct = machine.hard.bucket is not None
        if not (trains and (may_vanish or is_direct)):
            return
        if may_vanish:
            settings = self._config.checkpoint
            if is_direct or (settings.remote_every_s is None and not settings.remote_every_steps):
                self._set_intervals()
                self._upload_early()
            self._compare_with_notice()
        self._announce_interval()

    def on_end(self, end: EndJob) -> None:
        """After the script's end or the user's stop, a move to other machines is no loss."""
        by_user = self._job.machine.hard.stop_cause in (USER_STOP, CTRL_C)
        if self._config.checkpoint.remote and (by_user or not end.exit_code):
            self.machines = replace(self.machines, launch="")
            self._store_history()

    def _store_history(self) -> None:
        self._stored_at_s = self.machines.trained_s
        self._job.state.store.write_later(MACHINES, self.machines)

    def _uploads_s(self) -> list[float]:
        """The times from a snapshot to its manifest in the bucket, of the two newest uploads.

        The shorter one counts, because an outage stalls only the upload that is under way.
        """
        has_disk = self._job.machine.hard.bucket is None
        times_s = self._job.state.observed.current.uploads_s
        return [has_disk * write_s + upload_s for write_s, upload_s in times_s]

    def _upload_s(self) -> float:
        """How long an upload takes; 0 until one has fitted into the notice, or two have ended."""
        times_s = self._uploads_s()
        if len(times_s) == 1 and not fits_notice(times_s[0], self._notice_s):
            return 0.0
        return min(times_s, default=0.0)

    def _set_intervals(self) -> None:
        job = self._job
        cost_s = 0.0
        if (written := job.state.observed.current.written) is not None:
            reports = job.machine.member_reports()
            snapshot_s = max((report.protection.snapshot_s for report in reports), default=0.0)
            cost_s = upload_cost_s(snapshot_s, written.data.cost_s, written.data.busy_share)
        upload_s = self._upload_s()
        lifetime_s = self.machines.lifetime_s
        every_s = upload_interval_s(upload_s, cost_s, lifetime_s, self._config.spot.notice_s)
        if self._uploads_s() and not upload_s:  # the second upload shows whether the first stalled
            every_s = FIRST_UPLOAD_S
        self._chosen_s = every_s
        if (copies := job.features[Uploads].copies) is not None:
            copies.follow_checkpoints(every_s)
        # Ranks without snapshots pause for each checkpoint, and choose its interval themselves.
        if follows_writes(self._config.checkpoint) and takes_snapshots(job):
            job.features[JobInterval].upload_every_s = every_s

    def _every_s(self) -> float:
        """The time between uploads, whoever has chosen it.  Each one needs a checkpoint."""
        job = self._job
        settings = self._config.checkpoint
        step_s = max((report.step_s for report in job.machine.member_reports()), default=0.0)
        every_s = job.features[JobInterval].every_s
        if settings.every_steps:
            every_s = settings.every_steps * step_s
        if job.machine.hard.bucket is not None:
            return every_s
        if settings.remote_every_steps:
            return max(every_s, settings.remote_every_steps * step_s)
        return max(every_s, self._chosen_s or settings.upload_every_s)

    def _announce_interval(self) -> None:
        job = self._job
        observed = job.state.observed.current
        copied = observed.copied
        upload_s = self._upload_s()
        if not (copied and upload_s and (every_s := self._every_s())):
            return
        # Uploads don't overlap.
        every_s = max(every_s, min(took_s for _, took_s in observed.uploads_s))
        if every_s / _CHANGE_MIN < self._announced_s < every_s * _CHANGE_MIN:
            return
        self._announced_s = every_s
        daily = _in_billed_units(copied.bytes * _DAY_S / every_s)
        text = (
            f"ftrain: uploading every {every_s:.{0 if every_s >= 1 else 2}f} s, about {daily} a day"
        )
        if math.isfinite(job.features[JobInterval].upload_every_s):
            why = "are preemptible" if self._config.spot.preemptible else "were lost before"
            text += (
                f": the run's machines {why}, they are assumed to last "
                f"{self.machines.lifetime_s / 3600:.1f} h, and an upload takes {upload_s:.1f} s"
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
        limit = f"the cloud's usual notice of {self._notice_s:g} s"
        if not self._config.spot.notice_s:
            limit = f"launch.stop_grace_s={self._notice_s:g}"
        times_s = self._uploads_s()
        upload_s = min(times_s, default=0.0)
        if self._has_warned and fits_notice(upload_s * _RECOVERED_MARGIN, self._notice_s):
            self._has_warned = False
            text = (
                f"ftrain: saving to the bucket now takes {upload_s:.1f} s, which fits into {limit}"
            )
            self._job.log.announce(Notice("info", text, {}))
        if self._has_warned or not upload_s or fits_notice(upload_s, self._notice_s):
            return
        is_first = len(times_s) == 1
        # An outage may have stalled it, which the next upload shows if that follows soon.
        if is_first and self._every_s() <= FIRST_UPLOAD_S:
            return
        self._has_warned = True
        took = "the first save to the bucket took" if is_first else "saving to the bucket takes"
        unless = ". Unless an outage has stalled it," if is_first else ", so"
        self._job.log.announce_warning(
            f"{took} {upload_s:.0f} s, which does not fit into {limit} with the end of a step"
            f"{unless} a preemption may lose the steps since the last upload: use a bucket in the "
            "machines' region, or raise checkpoint.remote_streams"
        )


def _in_billed_units(nbytes: float) -> str:
    """Two digits, in the decimal units of a price list."""
    rounded = float(f"{nbytes:.2g}")
    units = ((1e15, "PB"), (1e12, "TB"), (1e9, "GB"))
    size, unit = next((one for one in units if rounded >= one[0]), (1e6, "MB"))
    return f"{rounded / size:g} {unit}"

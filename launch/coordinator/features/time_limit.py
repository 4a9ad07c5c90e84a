"""Stops a job in time to save before Slurm's time limit, and lets that save use the time left."""

from __future__ import annotations

import math
import statistics
import time
from collections.abc import Callable
from functools import partial
from typing import Self

from ftrain.comms.files.background import off_loop
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import Notice, StopRequest, VersionId
from ftrain.comms.timers import sleep_aligned
from ftrain.launch.common.cluster.slurm import Allocation
from ftrain.launch.common.output.formatting import age_text
from ftrain.launch.common.run_files.events import Event, WrittenData, WrittenEvent
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.coordinator.features.checkpoint_interval import JobInterval
from ftrain.launch.coordinator.features.grace import GraceCheck
from ftrain.launch.coordinator.features.progress import Progress
from ftrain.launch.coordinator.features.waits import JobWaits
from ftrain.launch.coordinator.observations import Observed
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.transitions import Phase

# train.sbatch looks for this text, as a "stop_cause" in the event log.
CAUSE = "time limit"
_CHECK_EVERY_S = 0.25
_REFRESH_EVERY_S = 60.0
# The processes need this long to exit, and the batch script to requeue.
_EXIT_S = 10.0
# The ranks exit before the save.  A long grace period suggests a large state, and gives more.
_RANKS_EXIT_S = 5.0
_WRITES_KEPT = 3
# A stop that hangs must not hold the nodes for days.
_STOP_S_MAX = 3600.0


class TimeLimit(JobFeature):
    """Does nothing outside Slurm.

    Args:
        estimate_s: the write time if no node has reported one; 0 if that is unknown too.
        total_steps: the length of the run, if it is known.
        extend: is told, again and again, how many more seconds the stop under way may take.
        observed: has the times of the run's newest write and upload.
    """

    def __init__(
        self,
        job: JobSpec,
        machine: Membership,
        *,
        estimate_s: Callable[[], float],
        total_steps: Callable[[], int | None],
        announce: Callable[[Notice], None],
        stop: Callable[[StopRequest], None],
        extend: Callable[[float], None],
        observed: Observed,
    ) -> None:
        self._spec = job
        self._machine = machine
        self._observed = observed
        self._estimate_s = estimate_s
        self._total_steps = total_steps
        self._announce = announce
        self._stop = stop
        self._extend = extend
        self._allocation = Allocation()
        self._refreshed_s = -math.inf
        # The slowest node's write time, by checkpoint.
        self._writes_s: dict[VersionId | None, float] = {}
        self._trains_since_s = 0.0
        self._stops_since_s = 0.0
        if (written := self._observed.current.written) is not None:
            self.hear(written.data)

    @classmethod
    def for_job(cls, job: JobContext) -> Self:
        """Estimate the write time as the interval and the check of the grace period do."""
        interval = job.features[JobInterval]
        grace = job.features[GraceCheck]
        return cls(
            job.spec,
            job.machine,
            estimate_s=lambda: interval.current.write_s or grace.estimate_s,
            total_steps=lambda: job.features[Progress].total_steps,
            announce=job.log.announce,
            stop=partial(job.input, job.machine.receive),
            extend=partial(_extend_stop, job),
            observed=job.state.observed,
        )

    def before_tick(self) -> None:
        """Tell the machine how much of a stop's grace period to keep for the save."""
        self._machine.expect_save(self.save_s)

    def on_notice(self, event: Event, node: int) -> None:
        """Take a write time."""
        if isinstance(event, WrittenEvent):
            self.hear(event.data)

    def hear(self, written: WrittenData) -> None:
        """A node has written its part of a checkpoint."""
        writes_s = self._writes_s
        writes_s[written.version] = max(writes_s.get(written.version, 0.0), written.seconds)
        self._writes_s = dict(list(writes_s.items())[-_WRITES_KEPT:])

    async def run(self) -> None:
        """Check Slurm's time limit periodically, until the job has ended."""
        while self._allocation.job_id and self._machine.hard.ended < 0:
            await self.check(time.time())
            await sleep_aligned(_CHECK_EVERY_S)

    async def check(self, now_s: float) -> None:
        """Do what is due at this Unix time."""
        if not self._trains_since_s and self._saves_steps():
            self._trains_since_s = now_s
        if self._machine.hard.stop_cause:
            await self._follow_stop(now_s)
        elif self._trains_since_s:
            # The limit is read again before a stop, because it may have been extended.
            await self._refresh(now_s, at_once=self._due(now_s))
            if self._due(now_s):
                left = age_text(self._allocation.end_s - now_s)
                write = age_text(math.ceil(self._write_s()))
                text = f"ftrain: Slurm's time limit is in {left}: stopping for a checkpoint"
                self._announce(Notice("info", f"{text}, which may take {write}", {}))
                self._stop(StopRequest(CAUSE))

    async def _refresh(self, now_s: float, *, at_once: bool) -> None:
        if at_once or now_s >= self._refreshed_s + _REFRESH_EVERY_S:
            self._refreshed_s = now_s
            await off_loop(self._allocation.refresh)

    async def _follow_stop(self, now_s: float) -> None:
        if first := not self._stops_since_s:
            self._stops_since_s = now_s
        longest_s = self._stops_since_s + max(_STOP_S_MAX, self._lead_s())
        left_s = min(self._allocation.end_s - _EXIT_S, longest_s) - now_s
        extends = self._trains_since_s and left_s > 0
        if extends:
            self._extend(left_s)
        if first:
            cause = self._machine.hard.stop_cause
            text = f"ftrain: Slurm job {self._allocation.job_id} stops ({cause})"
            if extends:
                text += "; its save may outlast launch.stop_grace_s while the allocation lasts"
            self._announce(Notice("info", text, {"stop_cause": cause}))
        await self._refresh(now_s, at_once=first)

    def _step(self) -> int:
        return max((report.step_max for report in self._machine.member_reports()), default=0)

    def _saves_steps(self) -> bool:
        has_session = self._machine.phase is Phase.RUNNING and self._machine.counted_step < 0
        return has_session and self._spec.config.checkpoint.enabled

    @property
    def save_s(self) -> float:
        """How long any stop needs once its step has ended; 0 if the write time is unknown."""
        grace_s = self._spec.config.launch.stop_grace_s
        write_s = self._known_write_s()
        ranks_exit_s = max(grace_s / 6, min(grace_s / 2, _RANKS_EXIT_S))
        return write_s and ranks_exit_s + 2 * write_s + self._upload_s()

    def _known_write_s(self) -> float:
        # The median keeps one stall of the file system from counting.
        if self._writes_s:
            return statistics.median_high(self._writes_s.values())
        return self._estimate_s()

    def _write_s(self) -> float:
        return self._known_write_s() or self._spec.config.launch.stop_grace_s / 2

    def _upload_s(self) -> float:
        config = self._spec.config.checkpoint
        copied = self._observed.current.copied
        # A direct upload is the write itself.
        if not (copied and config.remote) or self._machine.hard.bucket is not None:
            return 0.0
        return min(copied.took_s, config.remote_end_s)

    def _lead_s(self) -> float:
        """The time to reserve for a stop.  The write may be slower, or wait for an earlier one."""
        step_s = max((report.step_s for report in self._machine.member_reports()), default=0.0)
        pause_s = max(self._spec.config.launch.stop_grace_s / 2, 2 * step_s)
        return pause_s + 2 * self._write_s() + self._upload_s() + _EXIT_S

    def _due(self, now_s: float) -> bool:
        job = self._spec
        end_s = self._allocation.end_s
        if job.election is not None and self._allocation.nodes < job.all_nodes:
            # The job's hosts in other allocations can continue.
            return False
        if self._machine.hard.ending or self._step() >= (self._total_steps() or math.inf):
            return False
        # A short allocation still trains.  An end that has passed was not the real one.
        return 0 < end_s - now_s <= min(self._lead_s(), (end_s - self._trains_since_s) / 2)


def _extend_stop(job: JobContext, left_s: float) -> None:
    job.log.show(job.features[JobWaits].extend_stop(left_s))
    # After a signal a kill may follow at any time, so only this feature's own stop may take longer.
    if job.machine.hard.stop_cause == CAUSE:
        job.machine.extend_stop(left_s)

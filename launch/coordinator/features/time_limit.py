"""Stops a job in time to save before Slurm's time limit, and lets that save use the time left."""

from __future__ import annotations

import asyncio
import math
import statistics
import time
from collections.abc import Callable

from ftrain.comms.files.background import off_loop
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import Notice, StopRequest, VersionId
from ftrain.launch.common.events import WrittenData
from ftrain.launch.common.formatting import age_text
from ftrain.launch.common.slurm import Allocation
from ftrain.launch.reporting.summary import RunSummary
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.transitions import Phase

CAUSE = "time limit"  # train.sbatch looks for it, as a "stop_cause" in the event log
_CHECK_EVERY_S = 0.25
_REFRESH_EVERY_S = 60.0
_EXIT_S = 10.0  # for the processes to exit, and the batch script to requeue
_RANKS_EXIT_S = 5.0  # before the save.  A long grace period suggests a large state, and gives more
_WRITES_KEPT = 3
_STOP_S_MAX = 3600.0  # a stop that hangs must not hold the nodes for days


class TimeLimit:
    """Does nothing outside Slurm.

    Args:
        estimate_s: the write time if no node has reported one; 0 if that is unknown too.
        total_steps: the length of the run, if it is known.
        extend: is told, again and again, how many more seconds the stop under way may take.
    """

    def __init__(
        self,
        job: JobSpec,
        machine: Membership,
        summary: RunSummary,
        *,
        estimate_s: Callable[[], float],
        total_steps: Callable[[], int | None],
        announce: Callable[[Notice], None],
        stop: Callable[[StopRequest], None],
        extend: Callable[[float], None],
    ) -> None:
        self._job, self._machine, self._summary = job, machine, summary
        self._estimate_s, self._total_steps = estimate_s, total_steps
        self._announce, self._stop, self._extend = announce, stop, extend
        self._allocation, self._refreshed_s = Allocation(), -math.inf
        self._writes_s: dict[VersionId | None, float] = {}  # of the slowest node
        self._trains_since_s = self._stops_since_s = 0.0
        if summary.written is not None:
            self.hear(summary.written.data)

    def hear(self, written: WrittenData) -> None:
        """A node has written its part of a checkpoint."""
        writes_s = self._writes_s
        writes_s[written.version] = max(writes_s.get(written.version, 0.0), written.seconds)
        self._writes_s = dict(list(writes_s.items())[-_WRITES_KEPT:])

    async def run(self) -> None:
        """Check Slurm's time limit periodically, until the job has ended."""
        while self._allocation.job_id and self._machine.hard.ended < 0:
            await self.check(time.time())
            await asyncio.sleep(_CHECK_EVERY_S)

    async def check(self, now_s: float) -> None:
        """Do what is due at this Unix time."""
        if not self._trains_since_s and self._saves_steps():
            self._trains_since_s = now_s
        if self._machine.hard.stop_cause:
            await self._follow_stop(now_s)
        elif self._trains_since_s:
            await self._refresh(now_s, at_once=self._due(now_s))  # it may have been extended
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
        return has_session and self._job.config.checkpoint.enabled

    @property
    def save_s(self) -> float:
        """How long any stop needs once its step has ended; 0 if the write time is unknown."""
        grace_s, write_s = self._job.config.launch.stop_grace_s, self._known_write_s()
        ranks_exit_s = max(grace_s / 6, min(grace_s / 2, _RANKS_EXIT_S))
        return write_s and ranks_exit_s + 2 * write_s + self._upload_s()

    def _known_write_s(self) -> float:
        if self._writes_s:  # one stall of the file system should not count
            return statistics.median_high(self._writes_s.values())
        return self._estimate_s()

    def _write_s(self) -> float:
        return self._known_write_s() or self._job.config.launch.stop_grace_s / 2

    def _upload_s(self) -> float:
        config, copied = self._job.config.checkpoint, self._summary.copied
        return min(copied.took_s, config.remote_end_s) if copied and config.remote else 0.0

    def _lead_s(self) -> float:
        """The time to reserve for a stop.  The write may be slower, or wait for an earlier one."""
        step_s = max((report.step_s for report in self._machine.member_reports()), default=0.0)
        pause_s = max(self._job.config.launch.stop_grace_s / 2, 2 * step_s)
        return pause_s + 2 * self._write_s() + self._upload_s() + _EXIT_S

    def _due(self, now_s: float) -> bool:
        job, end_s = self._job, self._allocation.end_s
        if job.election is not None and self._allocation.nodes < job.all_nodes:
            return False  # its hosts in other allocations can continue
        if self._machine.hard.ending or self._step() >= (self._total_steps() or math.inf):
            return False
        # A short allocation still trains.  An end that has passed was not the real one.
        return 0 < end_s - now_s <= min(self._lead_s(), (end_s - self._trains_since_s) / 2)

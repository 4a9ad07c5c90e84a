"""Follows the job's progress, for the terminal and for the time that an incident cost."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Self

from ftrain.comms.protocol.messages import LastStepAge, NodeReport, Notice, VersionId
from ftrain.comms.timers import sleep_aligned
from ftrain.launch.common.run_files.events import Event, TotalStepsEvent
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.coordinator.features.lapses import JobLapses
from ftrain.launch.reporting.incidents import IncidentRecord
from ftrain.launch.reporting.protection import write_sample
from ftrain.launch.reporting.summary import Account
from ftrain.recovery.protocol.membership.transitions import Phase

_RATE_SAMPLES = 20


class Rate:
    """Steps per second over the last samples that showed progress; a step may span many."""

    def __init__(self) -> None:
        self._advances: deque[tuple[int, float]] = deque(maxlen=_RATE_SAMPLES)

    def update(self, step: int, now_s: float) -> float:
        """The rate with this sample; 0 at the first, and while the job stands still."""
        advances = self._advances
        if advances and step < advances[-1][0]:
            advances.clear()
        if not advances or step > advances[-1][0]:
            advances.append((step, now_s))
        (first, began_s) = advances[0]
        (_, last_s) = advances[-1]
        if last_s <= began_s or now_s - last_s > 2 * (last_s - began_s) / (len(advances) - 1):
            return 0.0
        return (step - first) / (last_s - began_s)


class LastStep:
    """When the job last completed a step before an incident, and how long steps took then."""

    def __init__(self) -> None:
        self._step = 0
        self._seen_ns = 0
        self._step_s = 0.0
        # Whether `_step` counts optimizer steps outside a Session's loop.
        self._is_counted = False

    def update(self, report: NodeReport, now_ns: int) -> None:
        """Take a report of the current generation that arrived while the job was running."""
        step = max(report.step_max, report.counted_step)
        is_counted = report.counted_step >= 0
        warm_up_ended = self._is_counted and not is_counted and step > 0
        if step > self._step or warm_up_ended:
            self._step = step
            self._seen_ns = now_ns
            self._is_counted = is_counted
            self._step_s = report.step_s or report.counted_step_s

    def recall(self, last: LastStepAge, now_ns: int) -> None:
        """Take what an agent knows of the time before this coordinator."""
        if last.step > self._step:
            self._step = last.step
            self._step_s = last.step_s
            self._seen_ns = now_ns - round(last.age_s * 1e9)

    def annotate(self, incident: IncidentRecord) -> IncidentRecord:
        """Add the detection time and the step time to an incident that is over."""
        detection_ns = max(0, incident.noticed_ns - self._seen_ns) if self._seen_ns else 0
        self._step = 0
        self._seen_ns = 0
        return replace(incident, detection_s=detection_ns / 1e9, step_s=self._step_s)


class Progress(JobFeature):
    """Makes the progress notice out of the nodes' reports, and keeps the account's step."""

    def __init__(self, account: Account) -> None:
        # The length of the run; 0 while it is unknown.
        self.total_steps = 0
        self._account = account
        self._rate = Rate()

    @classmethod
    def for_job(cls, job: JobContext) -> Self:
        """Keep the live figures of the launch's account."""
        return cls(job.log.summary.account)

    async def run(self) -> None:
        """Show the progress and store a sample of it periodically, until cancelled."""
        job = self._job
        config = job.spec.config.events
        folder = str(job.directories.run_dir)
        while True:
            await sleep_aligned(config.progress_every_s)
            reports = job.machine.member_reports()
            if job.spec.config.launch.watch:  # the ranks of a silent node train on
                reports = tuple(one for one in reports if not job.machine.absence(one.node))
            if job.machine.phase is not Phase.RUNNING or not reports:
                continue
            notice = self.notice(reports, time.monotonic())
            notice.data["lapsed"] = ", ".join(job.features[JobLapses].tiers)
            job.log.show(notice)
            # Samples must not pile up behind a file system that has stalled.
            if not job.log.files.delay_s:
                job.log.files.submit(partial(write_sample, folder, notice.data, config.bytes_max))

    def on_notice(self, event: Event, node: int) -> None:
        """Take the length of the run."""
        if isinstance(event, TotalStepsEvent):
            self.total_steps = event.data.total_steps

    def on_phase(self) -> None:
        """Measure the rate anew when the ranks run again."""
        if self._job.machine.phase is Phase.RUNNING:
            self.begin()

    def begin(self) -> None:
        """The ranks run again: the steps before say nothing about the rate from now on."""
        self._rate = Rate()

    def on_report(self, report: NodeReport) -> None:
        """Take a node's report, which names the trainer's offset once its ranks have restored."""
        account = self._account
        if report.updates.step_offset is not None:
            account.step_offset = report.updates.step_offset
            account.complete = report.updates.complete
        if report.step_max or report.counted_step >= 0:
            account.counted_step = report.counted_step
        if step_s := report.step_s or report.counted_step_s:
            account.step_s = step_s
        if any(report.fleet_bytes):
            account.fleet_bytes[report.node, report.epoch] = report.fleet_bytes

    def notice(self, reports: Sequence[NodeReport], now_s: float) -> Notice:
        """Where the run is; ``reports``: of all nodes, at least one."""
        slowest = min(reports, key=lambda report: report.step)
        self._account.step = slowest.step
        step = max(slowest.step, *(report.counted_step for report in reports))
        committed = [r.committed.step for r in reports if r.committed is not None]
        protected = protected_everywhere(reports)
        data: dict[str, object] = {
            "step": step,
            "step_offset": slowest.updates.step_offset or 0,
            "total_steps": self.total_steps,
            "steps_per_s": self._rate.update(step, now_s),
            "loss": reports[0].loss,
            "snapshot_step": min(committed, default=-1),
            "protected_step": -1 if protected is None else protected.step,
            "incidents": self._account.incidents,
        }
        return Notice("progress", f"step {step}", data)


def protected_everywhere(reports: Sequence[NodeReport]) -> VersionId | None:
    """The newest version of which every node said that all have its parity."""
    found = [report.protected for report in reports]
    known = [version for version in found if version is not None]
    return min(known) if known and len(known) == len(found) else None

"""Turns what the nodes report about the cost and memory of snapshots into events for the job."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Self

from ftrain.comms.protocol.messages import NO_MTBF, MemoryLevel, Mtbf, NodeReport, Notice
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.common.run_files.events import (
    Event,
    MemoryData,
    OverheadEvent,
    ScheduleData,
    ScheduleEvent,
    WarningEvent,
)
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.coordinator.features.failure_rate import JobFailureRate
from ftrain.launch.reporting.schedule import ScheduleRules, schedule_of
from ftrain.launch.reporting.summary import LaunchSummary
from ftrain.recovery.protocol.membership.effects import EndJob
from ftrain.recovery.protocol.membership.records import EXIT_SAVED
from ftrain.recovery.protocol.membership.transitions import Phase
from ftrain.snapshot.memory import in_words

# The costs are logged after a tenth of the launch's age, within these limits.
_LOG_EVERY_S_MIN = 2.0
_LOG_EVERY_S_MAX = 60.0
_LOST_S_MIN = 0.001
_MEMORY_SETTLES_S = 3.0
_MEMORY_CHANGE = 1.5
# The field by which a new coordinator recognizes the warning about the cost.
_COST_FIELD = "protection_lost_s"


class ProtectionCosts(JobFeature):
    """Logs the time lost to protection and the schedule, and announces the memory.

    ``log`` has to fold each event into ``summary``, which is all that a new coordinator needs.
    Times are Unix times.
    """

    def __init__(
        self,
        config: FtrainConfig,
        summary: LaunchSummary,
        log: Callable[[Event], None],
        show: Callable[[Notice], None],
    ) -> None:
        self._rules = ScheduleRules(config.snapshot, config.checkpoint)
        self._summary = summary
        self._log = log
        self._show = show
        # Each generation's report with the largest loss, until that is logged.
        self._costliest: dict[int, NodeReport] = {}
        self._logged_s = 0.0
        self._memory = MemoryLine(summary.memory, in_fleet=bool(config.fleet.coordinator))
        # When the cost rose above the budget, and the time that had been lost by then.
        self._costly_since: tuple[float, float] | None = None
        self._warned_of_cost = any(
            isinstance(one, WarningEvent) and _COST_FIELD in (one.data or {})
            for one in summary.problems
        )

    @classmethod
    def for_job(cls, job: JobContext) -> Self:
        """Continue from the costs that the launch has logged."""
        return cls(job.spec.config, job.log.summary, job.log.write, job.log.show)

    def after_batch(self) -> None:
        """Follow the costs while the job trains."""
        machine = self._job.machine
        if machine.phase is Phase.RUNNING:
            mtbf = self._job.features[JobFailureRate].assumed
            self.training(machine.member_reports(), time.time(), mtbf)

    def before_incident_record(self) -> None:
        """The account prices an incident's repeated steps with the costs that are logged."""
        self.flush()

    def on_end(self, end: EndJob) -> None:
        """Log the remaining costs for the summary."""
        self.flush()
        if end.exit_code in (0, EXIT_SAVED):
            self.finish(self._job.machine.member_reports())

    def on_report(self, report: NodeReport) -> None:
        """Take any report.  Ranks wait for each other, so the largest loss is the job's."""
        known = self._costliest.get(report.epoch)
        logged_s = self._summary.account.protection_s.get(report.epoch, 0.0)
        known_s = known.protection.lost_s if known else logged_s + _LOST_S_MIN
        if report.protection.lost_s > known_s:
            self._costliest[report.epoch] = report

    def training(self, reports: Sequence[NodeReport], now_s: float, mtbf: Mtbf = NO_MTBF) -> None:
        """All ranks are training; ``reports``: the newest of each of their nodes."""
        every_s = (now_s - self._summary.account.began_s) / 10
        if abs(now_s - self._logged_s) >= min(max(every_s, _LOG_EVERY_S_MIN), _LOG_EVERY_S_MAX):
            self._logged_s = now_s
            self.flush()
        if text := self._memory.due(reports, now_s):
            self._show(Notice("info", text, {}))
        schedule = _measured_schedule(reports, mtbf)
        if schedule is None:
            return
        if text := self._rules.announcement(schedule, self._summary.schedule, now_s):
            self._log(ScheduleEvent(text=text, data=schedule, budget=self._rules.snapshot.budget))
            if self._rules.is_warning(schedule):
                self._show(Notice("warning", text, {}))
        self._warn_if_costly(schedule, now_s)

    def _warn_if_costly(self, schedule: ScheduleData, now_s: float) -> None:
        """Judge the time since the cost rose above the budget, so a good start hides nothing."""
        is_costly = schedule.snapshot_steps and self._rules.over_budget(schedule)
        if self._warned_of_cost or not is_costly:
            self._costly_since = None
            return
        total_s = sum(self._summary.account.protection_s.values())
        self._costly_since = self._costly_since or (now_s, total_s)
        since_s, before_s = self._costly_since
        lost_s = total_s - before_s
        if text := self._rules.cost_warning(schedule, lost_s, now_s - since_s):
            self._warned_of_cost = True
            self._log(WarningEvent(text=text, data={_COST_FIELD: round(lost_s, 3)}))
            self._show(Notice("warning", text, {}))

    def flush(self) -> None:
        """Log what has been lost since the last event."""
        reports = self._costliest
        self._costliest = {}
        for epoch, report in sorted(reports.items()):
            lost_s = round(report.protection.lost_s, 6)
            share = round(_step_share(report), 6)
            self._log(OverheadEvent(epoch=epoch, lost_s=lost_s, step_share=share))

    def finish(self, reports: Sequence[NodeReport]) -> None:
        """The job has ended well, perhaps before its memory had settled."""
        if text := self._memory.text(reports):
            self._show(Notice("info", text, {}))


class MemoryLine:
    """One line for the job, as soon as every node has a plan, and after a large change has settled.

    ``nodes`` is kept up to date by the caller; what it holds at first counts as announced.
    """

    def __init__(self, nodes: dict[int, MemoryData], *, in_fleet: bool = False) -> None:
        self._nodes = nodes
        self._in_fleet = in_fleet
        self._told_bytes = max((node.bytes for node in nodes.values() if node.plan), default=0)
        self._seen: dict[int, MemoryData] = {}
        self._changed_s = 0.0

    def due(self, reports: Sequence[NodeReport], now_s: float) -> str:
        """The line, if it is time for one; else ""."""
        if self._seen != self._nodes:
            self._seen = dict(self._nodes)
            self._changed_s = now_s
        settled = abs(now_s - self._changed_s) >= _MEMORY_SETTLES_S
        planned = (self._nodes.get(report.node) for report in reports)
        is_first = not self._told_bytes and all(node and node.plan for node in planned)
        return self.text(reports) if is_first or settled else ""

    def text(self, reports: Sequence[NodeReport]) -> str:
        """The line for the nodes of ``reports``; "" if the user has been told about the same."""
        known = [self._nodes[report.node] for report in reports if report.node in self._nodes]
        most = max(known, key=lambda node: node.bytes, default=None)
        told = self._told_bytes
        has_ended = any(report.memory.level is MemoryLevel.CHECKPOINTS for report in reports)
        if most is None or not most.plan or has_ended:
            return ""
        if told / _MEMORY_CHANGE <= most.bytes <= told * _MEMORY_CHANGE:
            return ""
        self._told_bytes = most.bytes
        size = f"{in_words(most.bytes)} of memory"
        if len(reports) > 1:
            size = f"up to {size} on each of {len(reports)} nodes"
        line = f"snapshots take {size}: {most.plan}"
        if self._in_fleet:
            # A node's plan covers only its own replica group.
            line += ". If other replica groups have trained further, this one takes their state"
        return line


def _measured_schedule(reports: Sequence[NodeReport], mtbf: Mtbf) -> ScheduleData | None:
    """None until every node has measured its cost, and while they change to another schedule."""
    costs = [report.protection for report in reports]
    intervals = {(cost.snapshot_steps, cost.parity_steps) for cost in costs}
    step_s = max((report.step_s for report in reports), default=0.0)
    if len(intervals) != 1 or not step_s or not all(cost.overhead for cost in costs):
        return None
    overheads = max(cost.overhead for cost in costs), max(cost.step_overhead for cost in costs)
    return schedule_of(*intervals.pop(), step_s, *overheads, mtbf)


def _step_share(report: NodeReport) -> float:
    """The share of protection in the median step, which has a snapshot only if every step has."""
    cost = report.protection
    if cost.snapshot_steps != 1:
        return cost.step_overhead
    trained_s = (report.step_max - report.phases.began_step) * report.step_s
    return cost.overhead or (min(1.0, cost.lost_s / trained_s) if trained_s > 0 else 0.0)

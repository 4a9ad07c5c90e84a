"""Follows the job's progress, for the terminal and for the time that an incident cost."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import replace

from ftrain.comms.protocol.messages import LastStepAge, NodeReport, Notice
from ftrain.launch.coordinator.features.parity_coverage import protected_everywhere
from ftrain.launch.reporting.incidents import IncidentRecord
from ftrain.launch.reporting.summary import Account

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
        (first, began_s), (_, last_s) = advances[0], advances[-1]
        if last_s <= began_s or now_s - last_s > 2 * (last_s - began_s) / (len(advances) - 1):
            return 0.0
        return (step - first) / (last_s - began_s)


class LastStep:
    """When the job last completed a step before an incident, and how long steps took then."""

    def __init__(self) -> None:
        self._step = self._seen_ns = 0
        self._step_s = 0.0
        self._is_counted = False  # `_step` is of optimizer steps outside a Session's loop

    def update(self, report: NodeReport, now_ns: int) -> None:
        """Take a report of the current generation that arrived while the job was running."""
        step, is_counted = max(report.step_max, report.counted_step), report.counted_step >= 0
        warm_up_ended = self._is_counted and not is_counted and step > 0
        if step > self._step or warm_up_ended:
            self._step, self._seen_ns, self._is_counted = step, now_ns, is_counted
            self._step_s = report.step_s or report.counted_step_s

    def recall(self, last: LastStepAge, now_ns: int) -> None:
        """Take what an agent knows of the time before this coordinator."""
        if last.step > self._step:
            self._step, self._step_s = last.step, last.step_s
            self._seen_ns = now_ns - round(last.age_s * 1e9)

    def annotate(self, incident: IncidentRecord) -> IncidentRecord:
        """Add the detection time and the step time to an incident that is over."""
        detection_ns = max(0, incident.noticed_ns - self._seen_ns) if self._seen_ns else 0
        self._step = self._seen_ns = 0
        return replace(incident, detection_s=detection_ns / 1e9, step_s=self._step_s)


class Progress:
    """Makes the progress notice out of the nodes' reports, and keeps the account's step."""

    def __init__(self, account: Account) -> None:
        self.total_steps = 0  # 0: not known
        self._account = account
        self._rate = Rate()

    def begin(self) -> None:
        """The ranks run again: the steps before say nothing about the rate from now on."""
        self._rate = Rate()

    def hear(self, report: NodeReport) -> None:
        """Take a node's report, which names the trainer's offset once its ranks have restored."""
        if report.updates.step_offset is not None:
            self._account.step_offset = report.updates.step_offset
            self._account.complete = report.updates.complete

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

"""Logs the nodes' hardware findings, and supplies them to incidents and verdicts."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Self

from ftrain.comms.protocol.messages import HardwareFinding, NodeReport, Notice
from ftrain.launch.common.run_files.events import Event, HardwareData, HardwareEvent
from ftrain.launch.coordinator.features.base import JobContext, JobFeature

_Findings = tuple[HardwareFinding, ...]
# One incident or verdict names at most this many findings.
_LINES_MAX = 32


class JobHardware(JobFeature):
    """Tracks each node's hardware findings, starting with those ``known`` from the event log."""

    def __init__(
        self,
        known: Mapping[int, _Findings],
        log: Callable[[Event], None],
        show: Callable[[Notice, int], None],
    ) -> None:
        self._log = log
        self._show = show
        self._current = dict(known)
        # An incident also names the findings that have ended since it began.
        self._of_incident = dict(known)
        self._shown = {(node, one) for node, findings in known.items() for one in findings}

    @classmethod
    def for_job(cls, job: JobContext) -> Self:
        """Continue from the findings that the launch has logged."""
        return cls(job.log.summary.account.diagnosis.hardware, job.log.write, job.log.show)

    def on_report(self, report: NodeReport) -> None:
        """Take the node's findings."""
        self.hear(report, in_incident=self._job.machine.hard.incident is not None)

    def hear(self, report: NodeReport, *, in_incident: bool) -> None:
        """Take a node's report.  Throttling comes and goes, so the terminal gets a finding once."""
        node = report.node
        findings = report.hardware
        if findings == (before := self._current.get(node, ())):
            return
        self._current[node] = findings
        earlier = self._of_incident.get(node, ()) if in_incident else ()
        self._of_incident[node] = tuple(dict.fromkeys((*findings, *earlier)))
        new = [one for one in findings if one not in before]
        self._log(HardwareEvent(text=_text(node, new), data=HardwareData(node, findings)))
        if unseen := [one for one in new if (node, one) not in self._shown]:
            self._shown.update((node, one) for one in unseen)
            self._show(Notice("warning", _text(node, unseen), {}), node)

    def of_nodes(self, nodes: Collection[int]) -> tuple[str, ...]:
        """The current findings on these nodes, or on all if none is given."""
        return _lines({n: found for n, found in self._current.items() if n in nodes or not nodes})

    def close_incident(self) -> tuple[str, ...]:
        """What was found at the failure, or during the recovery."""
        found = self._of_incident
        self._of_incident = dict(self._current)
        return _lines(found)


def _text(node: int, findings: Iterable[HardwareFinding]) -> str:
    text = "; ".join(map(str, findings))
    return text and f"node {node}: {text}"


def _lines(found: Mapping[int, _Findings]) -> tuple[str, ...]:
    pairs = [(node, one) for node in sorted(found) for one in found[node]]
    pairs.sort(key=lambda pair: not pair[1].needs_reset)
    return tuple(_text(node, [one]) for node, one in pairs[:_LINES_MAX])

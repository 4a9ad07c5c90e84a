"""Shows why the ranks are restarted before the recovery, and no error that only follows from it."""

from __future__ import annotations

import asyncio
from typing import Self

from ftrain._compat.attributes import released_attributes
from ftrain.comms.protocol.messages import FailureKind, NodeReport, Notice, RankFailure
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.coordinator.notifier import Notifier
from ftrain.launch.reporting.incidents import Tracebacks
from ftrain.recovery.protocol.membership.effects import EndJob
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.roster import Trouble, is_consequence
from ftrain.recovery.protocol.membership.transitions import Phase

# After the first failure, other ranks get this long to raise the same error.
_GATHER_S = 0.3
# These have messages of their own, as verdicts do.
_ANNOUNCED = (
    *(FailureKind.NON_FINITE, FailureKind.SPIKE, FailureKind.OVERFLOW, FailureKind.CORRUPTION),
    *(FailureKind.LOSS, FailureKind.MEMORY, FailureKind.NO_MANAGER),
)


@released_attributes
class FirstCause(JobFeature):
    """An error about a lost peer is shown only if all ranks have stopped without another cause."""

    def __init__(self, machine: Membership, notifier: Notifier) -> None:
        self._machine = machine
        self._notifier = notifier
        self._tracebacks = Tracebacks()
        # The generations that have failures which were not shown.
        self._generations: set[int] = set()
        # The failures that only follow from another one, by generation and node.
        self._consequences: dict[tuple[int, int], list[RankFailure]] = {}
        # Whether the next incident needs a line; a start that fails has one of its own.
        self._untold = machine.phase is Phase.RECOVERING and machine.hard.incident is None

    @classmethod
    def for_job(cls, job: JobContext) -> Self:
        """Show causes on the job's terminals."""
        return cls(job.machine, job.log)

    def on_report(self, report: NodeReport) -> None:
        """Take a node's failures."""
        if not report.failures:
            return
        self._consequences[report.epoch, report.node] = [*filter(is_consequence, report.failures)]
        causes = [one for one in report.failures if not is_consequence(one)]
        if causes and self._tracebacks.add(report.epoch, report.node, causes):
            self._generations.add(report.epoch)
            asyncio.get_running_loop().call_later(_GATHER_S, self.show)

    def on_phase(self) -> None:
        """The job has entered another phase."""
        phase = self._machine.phase
        # Stopping may take long on GPUs, so the cause does not wait for its end.
        if phase is Phase.STOPPING:
            asyncio.get_running_loop().call_later(_GATHER_S, self.show)
        elif phase is not Phase.RECOVERING:
            self.show(settled=True)
        if phase is Phase.RUNNING:
            self._untold = True

    def before_incident_record(self) -> None:
        """The cause comes before the incident's line."""
        self.show()

    def on_end(self, end: EndJob) -> None:
        """No other cause will be found."""
        self.show(settled=True)

    def show(self, *, settled: bool = False) -> None:
        """Show what is known; ``settled``: no other cause will be found."""
        hard = self._machine.hard
        phase = self._machine.phase
        incident = hard.incident
        known = Trouble(incident.failures, incident.nodes) if incident else Trouble()
        explained = bool(known.losses().nodes) or not all(map(is_consequence, known.failures))
        ending = hard.stop_cause or hard.giving_up or phase is Phase.FINISHED
        if incident and self._untold and (explained or settled):
            self._untold = False
            told = any(one.job_wide or one.kind in _ANNOUNCED for one in known.failures)
            if not (told or ending):
                where = f" at step {incident.step}" if incident.step else ""
                verb = "pausing" if self._machine.keeps_ranks else "restarting"
                text = f"{verb} the ranks{where}: {incident.cause.rstrip('.')}."
                self._notifier.show(Notice("warning", text, {}))
        if settled:
            for (epoch, node), failures in self._consequences.items():
                if incident and epoch >= incident.epoch and not (explained or known.nodes):
                    self._tracebacks.add(epoch, node, failures)
                    self._generations.add(epoch)
            self._consequences.clear()
        for epoch in sorted(self._generations):
            for text in self._tracebacks.take(epoch):
                self._notifier.announce(Notice("traceback", text, {"epoch": epoch}), node=0)
        self._generations.clear()

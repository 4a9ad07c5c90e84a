"""Shows why the ranks are restarted before the recovery, and no error that only follows from it."""

from __future__ import annotations

import asyncio
import re
import time
from typing import Self, cast

from ftrain.comms.protocol.messages import FailureKind, NodeReport, Notice, RankFailure
from ftrain.launch.common.run_files.events import Event
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.coordinator.notifier import Notifier
from ftrain.launch.reporting.incidents import Tracebacks, is_script_error
from ftrain.recovery.protocol.membership.effects import EndJob
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.roster import Trouble, failure_text, is_consequence
from ftrain.recovery.protocol.membership.transitions import Phase

# After the first failure, other ranks get this long to raise the same error.
_GATHER_S = 0.3
# These have messages of their own, as verdicts do.
_ANNOUNCED = (
    *(FailureKind.NON_FINITE, FailureKind.SPIKE, FailureKind.OVERFLOW, FailureKind.CORRUPTION),
    *(FailureKind.LOSS, FailureKind.MEMORY, FailureKind.NO_MANAGER),
)


class FirstCause(JobFeature):
    """An error about a lost peer is shown only if all ranks have stopped without another cause.

    Attributes:
        newest_failures: each rank's newest failure, with its generation.
    """

    def __init__(self, machine: Membership, notifier: Notifier) -> None:
        self._machine = machine
        self._notifier = notifier
        self.newest_failures: dict[int, tuple[int, RankFailure]] = {}
        self._tracebacks = Tracebacks()
        # The generations that have failures which were not shown.
        self._generations: set[int] = set()
        # The failures that only follow from another one, by generation and node.
        self._consequences: dict[tuple[int, int], list[RankFailure]] = {}
        self._errors: set[str] = set()  # the script's, since the last line that named a cause
        self._named = ""  # the error in that line, if it had just one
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
        for failure in report.failures:
            if report.epoch >= self.newest_failures.get(failure.rank, (0,))[0]:
                self.newest_failures[failure.rank] = (report.epoch, failure)
        self._consequences[report.epoch, report.node] = [*filter(is_consequence, report.failures)]
        causes = [one for one in report.failures if not is_consequence(one)]
        self._errors |= {failure_text(one).rstrip(".") for one in causes if is_script_error(one)}
        self._gather(report.epoch, report.node, causes)

    def is_repeated(self, notice: Notice, event: Event) -> bool:
        """Take the traceback of a rank that was killed while it exited, to show it if it is new."""
        if notice.kind != "traceback":
            return False
        epoch, node, rank = (cast("int", notice.data[key]) for key in ("epoch", "node", "rank"))
        incident = self._machine.hard.incident
        known = Trouble(incident.failures, incident.nodes) if incident else Trouble()
        # After a kill or a lost node, the other ranks' errors are only consequences.
        if any(is_script_error(one) and not is_consequence(one) for one in known.failures):
            late = RankFailure(rank, FailureKind.EXCEPTION, "", time.monotonic_ns(), notice.text)
            self._gather(epoch, node, [late])
        return True

    def _gather(self, epoch: int, node: int, causes: list[RankFailure]) -> None:
        if causes and self._tracebacks.add(epoch, node, causes):
            self._generations.add(epoch)
            asyncio.get_running_loop().call_later(_GATHER_S, self.show)

    def abridged(self, text: str) -> str:
        """A line for the terminal, without the error that the line before it has named."""
        named = self._named
        errors = [one for one in self._errors if re.search(_mention(one), text)]
        self._named = errors[0] if len(errors) == 1 else ""
        self._errors.clear()
        if errors != [named] or self._machine.hard.failures_in_row <= 1:
            return text
        return re.sub(_mention(named), " the same error", text)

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
                self._notifier.show(Notice("warning", self.abridged(text), {}))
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


def _mention(error: str) -> str:
    """A pattern for the whole of ``error`` in a line, so that a longer message does not match."""
    return rf" {re.escape(error)}(?=\.*(?:$|; trying again ))"

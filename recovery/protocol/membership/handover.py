"""The state of a handover: a checkpoint that the present nodes write while no rank runs.

It is of the newest snapshot that those nodes can complete, from replicas or parity.  A job takes
one before it ends, and an elastic job also before it changes its size.

A handover has an epoch of its own as its fence, so a write that a lost node still finishes cannot
mix with it.  It changes nothing in memory, and nothing about it is persisted but that epoch.  It
may therefore be interrupted or repeated at any point.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace

from ftrain.comms.protocol.messages import NodeReport, VersionId, WriteTask

TRIES = 3  # to write one snapshot
RETRY_TICKS_MAX = 600
_RETRY_TICKS = 10


@dataclass(slots=True)
class HandoverState:
    """What the coordinator knows of the handovers since the last generation."""

    tasks: dict[int, WriteTask] | None = None  # by node; None: no handover is under way
    done: bool = False  # the disk has the newest state that `holders` can complete
    holders: set[int] = field(default_factory=set)
    missing: str = ""  # why they can complete nothing at all
    failed: list[VersionId | None] = field(default_factory=list)  # one for each failure
    failing_ticks: int = -1  # since the first failure; -1: there was none

    @property
    def settled(self) -> bool:
        """Whether the disk has all that a snapshot which the nodes can complete would save."""
        return self.done and not self.missing

    def tick(self) -> None:
        """One unit of logical time has passed."""
        self.failing_ticks += self.failing_ticks >= 0

    def covers(self, present: Sequence[NodeReport]) -> bool:
        """Whether it is done, and no node with snapshots has returned since."""
        return self.done and holders_of(present) <= self.holders

    def begin(
        self, present: Sequence[NodeReport], withdrawn: Collection[VersionId], step_min: int
    ) -> tuple[NodeReport, ...]:
        """Begin a handover; returns the reports with only the snapshots that it may write."""
        self.tasks, self.done, self.holders, self.missing = {}, False, holders_of(present), ""

        def usable(version: VersionId) -> bool:
            untried = self.failed.count(version) < TRIES
            return untried and version not in withdrawn and version.step >= step_min

        return tuple(keeping(report, usable) for report in present)

    def fail(self, version: VersionId | None) -> int:
        """Count a failure to write ``version``; returns the ticks until the next try."""
        self.failed.append(version)
        self.failing_ticks = max(0, self.failing_ticks)
        return min(_RETRY_TICKS << min(len(self.failed) - 1, 6), RETRY_TICKS_MAX)


def holders_of(reports: Sequence[NodeReport]) -> set[int]:
    """The nodes that hold a snapshot or parity."""
    return {report.node for report in reports if report.held or report.parity}


def keeping(report: NodeReport, wanted: Callable[[VersionId], bool]) -> NodeReport:
    """The report with only the snapshots and parity of the ``wanted`` versions."""
    if not (report.held or report.parity):
        return report
    return replace(
        report,
        held=tuple(record for record in report.held if wanted(record.version)),
        parity=tuple(parity for parity in report.parity if wanted(parity.version)),
    )

"""Tracks the nodes that were asked to leave a job that goes on without them.

With ``launch.drain``, SIGTERM at a node is such a request.  It is repeated in every report of that
agent, so nothing here has to be persisted.

A cloud's notice is always such a request.  The host's supervisor gives its agent ``NOTICE_SIGNAL``,
and keeps telling the coordinator the cause and the deadline in a :class:`Preemption`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace

from ftrain.comms.protocol.messages import NodeReport, VersionId
from ftrain.recovery.protocol.membership.pause import PauseClock

DRAIN_SIGNAL = "SIGTERM"
NOTICE_SIGNAL = "SIGRTMIN"  # no scheduler sends this one


@dataclass(frozen=True, slots=True)
class Preemption:
    """A supervisor says that its cloud is about to take the machine."""

    node: int
    incarnation: int  # of its agent
    cause: str  # such as "EC2's interruption notice"
    left_s: float
    stops_job: bool  # the job can't go on without this host


@dataclass(slots=True)
class Deadline:
    """The period of a notice, which takes the place of the grace period."""

    notice: Preemption
    period_ticks: int
    waited_ticks: int = 0

    @property
    def left_ticks(self) -> int:
        """The time until the machine ends."""
        return self.period_ticks - self.waited_ticks


@dataclass(slots=True)
class Drains:
    """For how long each present node has been draining."""

    enabled: bool  # SIGTERM drains a node
    movable: bool = field(default=True, kw_only=True)  # else only idle nodes can leave
    _ticks: dict[int, int] = field(default_factory=dict)
    _noticed: dict[int, int] = field(default_factory=dict)  # incarnations with NOTICE_SIGNAL
    _deadlines: dict[int, Deadline] = field(default_factory=dict)

    def asked(self, report: NodeReport) -> bool:
        """Whether the node wants to leave."""
        return NOTICE_SIGNAL in report.signals or (self.enabled and DRAIN_SIGNAL in report.signals)

    def stop_signals(self, report: NodeReport) -> list[str]:
        """The node's signals that stop the whole job."""
        if not self.asked(report):
            return list(report.signals)
        return [name for name in report.signals if name not in (DRAIN_SIGNAL, NOTICE_SIGNAL)]

    def hear(self, notice: Preemption, tick_s: float) -> None:
        """Take a notice, or its repetition.  A deadline can only come closer."""
        left_ticks = round(notice.left_s / tick_s)
        known = self._deadlines.get(notice.node)
        if known is None or known.notice.incarnation < notice.incarnation:
            self._deadlines[notice.node] = Deadline(notice, left_ticks)
        elif known.notice.incarnation == notice.incarnation:
            known.period_ticks = min(known.period_ticks, known.waited_ticks + left_ticks)

    def is_noticed(self, node: int) -> bool:
        """Whether the node drains because of a notice."""
        return node in self._noticed

    def deadline(self, node: int) -> Deadline | None:
        """The deadline of a draining node's notice, once its supervisor has told it."""
        found = self._deadlines.get(node)
        return found if found and found.notice.incarnation == self._noticed.get(node) else None

    def first_deadline(self, nodes: Collection[int]) -> Deadline | None:
        """The nearest deadline among ``nodes`` and the hosts that the job can't do without."""
        binding = [
            one
            for node, one in self._deadlines.items()
            if one.notice.stops_job or (node in nodes and self.deadline(node))
        ]
        return min(binding, key=lambda one: one.left_ticks, default=None)

    def cause(self, node: int) -> str:
        """Why the node drains."""
        if deadline := self.deadline(node):
            return deadline.notice.cause
        return "a preemption notice" if self.is_noticed(node) else DRAIN_SIGNAL

    def clock(self, node: int, job: PauseClock) -> PauseClock:
        """The ``job``'s clock as it stands for one draining node."""
        clock = replace(job, stop_ticks=self._ticks.get(node, 0))
        if deadline := self.deadline(node):
            clock.restart(deadline.period_ticks, deadline.waited_ticks, noticed=True)
        return clock

    def tick(self, present: Iterable[NodeReport]) -> None:
        """One unit of logical time has passed."""
        asking = [report for report in present if self.asked(report)]
        self._ticks = {r.node: self._ticks.get(r.node, 0) + 1 for r in asking}
        self._noticed = {r.node: r.incarnation for r in asking if NOTICE_SIGNAL in r.signals}
        for deadline in self._deadlines.values():
            deadline.waited_ticks += 1

    def waited(self, nodes: Collection[int]) -> int:
        """The ticks since the first of ``nodes`` asked; 0 if none did."""
        return max((ticks for node, ticks in self._ticks.items() if node in nodes), default=0)

    def longer_than(self, ticks: int) -> list[int]:
        """The nodes that asked more than ``ticks`` ago."""
        return [node for node, waited in self._ticks.items() if waited > ticks]


def is_dispensable(report: NodeReport, committed: VersionId | None) -> bool:
    """Whether the job has a newer snapshot than any that a node without ranks holds."""
    epochs = [held.version.epoch for held in report.held if held.whole]
    return not epochs or (committed is not None and committed.epoch > max(epochs))

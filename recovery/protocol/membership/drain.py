"""Tracks the nodes that were asked to leave a job that goes on without them.

With ``launch.drain``, SIGTERM at a node is such a request.  It is repeated in every report of that
agent, so nothing here has to be persisted.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from ftrain.comms.protocol.messages import NodeReport, VersionId

DRAIN_SIGNAL = "SIGTERM"


@dataclass(slots=True)
class Drains:
    """For how long each present node has been draining."""

    enabled: bool
    _ticks: dict[int, int] = field(default_factory=dict)

    def asked(self, report: NodeReport) -> bool:
        """Whether the node wants to leave."""
        return self.enabled and DRAIN_SIGNAL in report.signals

    def stop_signals(self, report: NodeReport) -> list[str]:
        """The node's signals that stop the whole job."""
        return [name for name in report.signals if not (self.enabled and name == DRAIN_SIGNAL)]

    def tick(self, present: Iterable[NodeReport]) -> None:
        """One unit of logical time has passed."""
        self._ticks = {r.node: self._ticks.get(r.node, 0) + 1 for r in present if self.asked(r)}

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

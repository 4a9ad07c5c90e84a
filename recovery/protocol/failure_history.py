"""Estimates the time between a run's failures from its own history.

The estimate is the training time divided by one more than the failures, so it starts at zero and
grows while the run is healthy.  Failures come in bursts, which a long history would hide.  So the
estimate is also at most twice the training time since the newest failure or sign of trouble.  If
failures are in fact independent, that rule raises the expected loss by about a sixth.

Times are in node-seconds, because a job of twice the size fails twice as often.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from ftrain.comms.protocol.messages import Mtbf

MTBF_S_MIN, MTBF_S_MAX = 1.0, 7 * 86400.0  # the upper bound is only for what was observed
_STATED_S_MAX = 1e9  # 30 years: as good as never, and intervals and telemetry stay in range
_SINCE_TROUBLE = 2.0


@dataclass(frozen=True, slots=True)
class Failures:
    """The number of failures of one kind, and the time of the newest."""

    count: int = 0
    newest_node_s: float = 0.0  # the training time until then

    def another(self, trained_node_s: float) -> Failures:
        """Count one more failure.  Failures without training between them count as one."""
        if trained_node_s <= self.newest_node_s:
            return self
        return Failures(self.count + 1, trained_node_s)


@dataclass(frozen=True, slots=True)
class FailureHistory:
    """The training time and the failures of all launches of a run."""

    trained_node_s: float = 0.0
    failures: Failures = Failures()  # including the node losses
    node_losses: Failures = Failures()
    trouble_node_s: float | None = None  # the training time until the newest sign of trouble

    def after_training(self, seconds: float, nodes: int) -> FailureHistory:
        """The history after ``seconds`` more of training on ``nodes`` nodes."""
        return replace(self, trained_node_s=self.trained_node_s + seconds * nodes)

    def after_failure(self, *, node_lost: bool) -> FailureHistory:
        """The history with a failure now, which may be reported again when more is known."""
        now = self.trained_node_s
        node_losses = self.node_losses.another(now) if node_lost else self.node_losses
        return replace(self, failures=self.failures.another(now), node_losses=node_losses)

    def after_trouble(self) -> FailureHistory:
        """The history with a sign now that a failure of any kind may follow."""
        return replace(self, trouble_node_s=self.trained_node_s)

    def mtbf(self, nodes: int, stated_s: float = 0.0) -> Mtbf:
        """What to assume for a job of ``nodes``.  ``stated_s`` replaces the long-run average."""
        any_s = min(stated_s, _STATED_S_MAX) or self._average_s(self.failures, nodes)
        node_s = max(any_s, self._average_s(self.node_losses, nodes))
        return Mtbf(
            max(MTBF_S_MIN, min(any_s, self._recent_s(self.failures, nodes))),
            max(MTBF_S_MIN, min(node_s, self._recent_s(self.node_losses, nodes))),
        )

    def _average_s(self, failures: Failures, nodes: int) -> float:
        return min(MTBF_S_MAX, self.trained_node_s / nodes / max(1, failures.count + 1))

    def _recent_s(self, failures: Failures, nodes: int) -> float:
        if not failures.count and self.trouble_node_s is None:
            return float("inf")
        newest_node_s = max(failures.newest_node_s, self.trouble_node_s or 0.0)
        return _SINCE_TROUBLE * (self.trained_node_s - newest_node_s) / nodes

"""Estimates the time between a run's failures, from its size and its own history.

The estimate is the published figure for the job's size, as far as the history agrees with that.
After n failures in the training time T, it is between T / (n + 1) and T / (n - 1).  So one failure
refutes nothing, and many replace the published figure.

Three limits keep the estimate short while a failure is more likely than on average:

* A new run has drills and early crashes, so it assumes at most T / (n + 1).
* Failures come in bursts, so the estimate is at most twice the training time since the newest
  failure or sign of trouble.
* A fault that keeps returning would hide in a long history, so the estimate is at most twice the
  training time since the failure before the newest.

The first two limits fade within an hour.  Failures of the first minutes count only for those two.

Times are in node-seconds, because a job of twice the size fails twice as often.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from ftrain.comms.protocol.messages import Mtbf

MTBF_S_MIN, MTBF_S_MAX = 1.0, 7 * 86400.0  # the upper bound is only for what was observed
_STATED_S_MAX = 1e9  # 30 years: as good as never, and intervals and telemetry stay in range
_SINCE_TROUBLE = 2.0

# After the first minutes, a fading limit doubles again and again.
_FIRST_MINUTES_S = 600.0
_DOUBLING_S = 300.0
_DOUBLINGS_MAX = 40

# Hours between a job's failures, by its GPUs.  The first two are from Meta's research clusters
# (arXiv 2410.21680), and the third is from the Llama 3 paper.  None of them counts preemptions.
_PUBLISHED_H = ((8, 1145.0), (1024, 7.9), (16384, 3.1))


def published_mtbf_s(gpus: int) -> float:
    """The published time between failures, interpolated on logarithmic scales."""
    smallest, middle, largest = _PUBLISHED_H
    gpus = max(gpus, smallest[0])
    if gpus > largest[0]:
        return 3600 * largest[1] * largest[0] / gpus
    below, above = (smallest, middle) if gpus <= middle[0] else (middle, largest)
    part = math.log(gpus / below[0]) / math.log(above[0] / below[0])
    return 3600 * below[1] * math.pow(above[1] / below[1], part)


@dataclass(frozen=True, slots=True)
class Failures:
    """The failures of one kind.

    Attributes:
        count: their number.
        newest_node_s: the training time until the newest.
        previous_node_s: the training time until the one before that.
        early: how many of them were in the run's first minutes.
    """

    count: int = 0
    newest_node_s: float = 0.0
    previous_node_s: float = 0.0
    early: int = 0

    def another(self, trained_node_s: float) -> Failures:
        """Count one more failure.  Failures without training between them count as one."""
        if trained_node_s <= self.newest_node_s:
            return self
        return Failures(self.count + 1, trained_node_s, self.newest_node_s, self.early)


@dataclass(frozen=True, slots=True)
class FailureHistory:
    """The training time and the failures of all launches of a run.

    Attributes:
        failures: all failures, including the node losses.
        trouble_node_s: the training time until the newest sign of trouble.
        unsaved_launch: the newest launch that has trained, until it has ended with all its updates
            in a checkpoint.
        cautious_launch: the newest launch that began to train after another had ended unsaved.
    """

    trained_node_s: float = 0.0
    failures: Failures = Failures()
    node_losses: Failures = Failures()
    trouble_node_s: float | None = None
    unsaved_launch: str = ""
    cautious_launch: str = ""

    def after_training(self, seconds: float, nodes: int) -> FailureHistory:
        """The history after ``seconds`` more of training on ``nodes`` nodes."""
        history = replace(self, trained_node_s=self.trained_node_s + seconds * nodes)
        if self.trained_node_s >= _FIRST_MINUTES_S * nodes:
            return history
        return replace(
            history,
            failures=replace(self.failures, early=self.failures.count),
            node_losses=replace(self.node_losses, early=self.node_losses.count),
        )

    def after_failure(self, *, node_lost: bool) -> FailureHistory:
        """The history with a failure now, which may be reported again when more is known."""
        now = self.trained_node_s
        node_losses = self.node_losses.another(now) if node_lost else self.node_losses
        return replace(self, failures=self.failures.another(now), node_losses=node_losses)

    def after_trouble(self) -> FailureHistory:
        """The history with a sign now that a failure of any kind may follow."""
        return replace(self, trouble_node_s=self.trained_node_s)

    def after_first_step(self, launch: str) -> FailureHistory:
        """The history once ``launch`` has updates to lose.  A killed launch stores nothing more."""
        if self.unsaved_launch in ("", launch):
            return replace(self, unsaved_launch=launch)
        return replace(self, unsaved_launch=launch, cautious_launch=launch)

    def after_saved_end(self, launch: str) -> FailureHistory:
        """The history once ``launch`` has ended, and has lost no update."""
        return replace(self, unsaved_launch="") if self.unsaved_launch == launch else self

    def mtbf(self, nodes: int, stated_s: float = 0.0, published_s: float = 0.0) -> Mtbf:
        """What to assume for a job of ``nodes``.

        ``published_s`` is the figure for the job's size, or 0 if none applies.  The user's
        ``stated_s`` replaces it, the long-run average, and the limit for a new run.
        """
        if stated_s:
            published_s = 0.0
        any_s = min(stated_s, _STATED_S_MAX) or self._average_s(self.failures, nodes, published_s)
        node_s = max(any_s, self._average_s(self.node_losses, nodes, published_s))
        return Mtbf(
            max(MTBF_S_MIN, min(any_s, self._recent_s(self.failures, nodes))),
            max(MTBF_S_MIN, min(node_s, self._recent_s(self.node_losses, nodes))),
        )

    def observed_mtbf_s(self, nodes: int) -> float:
        """The long-run average for a job of ``nodes``, from this run's failures alone.

        Advice on a setting uses this, because the limits in :meth:`mtbf` soon fade.
        """
        return self._average_s(self.failures, nodes, published_s=0.0)

    def _average_s(self, failures: Failures, nodes: int, published_s: float) -> float:
        trained_s = self.trained_node_s / nodes
        observed_s = trained_s / max(1, failures.count + 1)
        assumed_s = min(published_s, observed_s * _fading(trained_s))
        later_failures = failures.count - failures.early
        if later_failures > 1:
            assumed_s = min(assumed_s, trained_s / (later_failures - 1))
        return max(assumed_s, min(observed_s, MTBF_S_MAX))

    def _recent_s(self, failures: Failures, nodes: int) -> float:
        if not failures.count and self.trouble_node_s is None:
            return math.inf
        newest_node_s = max(failures.newest_node_s, self.trouble_node_s or 0.0)
        quiet_s = (self.trained_node_s - newest_node_s) / nodes
        limit_s = quiet_s * _fading(quiet_s)
        if failures.count - failures.early > 1:
            limit_s = min(limit_s, (self.trained_node_s - failures.previous_node_s) / nodes)
        return _SINCE_TROUBLE * limit_s


def _fading(seconds: float) -> float:
    """The factor by which a limit is relaxed after so much training: 1, and 1,024 after an hour."""
    doublings = (seconds - _FIRST_MINUTES_S) / _DOUBLING_S
    return math.pow(2, min(max(0.0, doublings), _DOUBLINGS_MAX))

"""What the coordinator remembers of a script that saves and loads its own checkpoints."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from ftrain.comms.protocol.messages import (
    FailureKind,
    NodeReport,
    OwnCheckpoint,
    Phases,
    RankFailure,
    ScriptStart,
)
from ftrain.recovery.protocol.membership.roster import Trouble, is_consequence

_CRASHES = ("SIGBUS", "SIGSEGV", "SIGABRT")  # as a native reader has on a truncated file


@dataclass(frozen=True, slots=True)
class ScriptProgress:
    """The count and step time of the newest generation that has trained, and the starts since."""

    step: int = 0
    step_s: float = 0.0
    trained_epoch: int = 0
    failed: tuple[OwnCheckpoint, ...] = ()  # one entry for each start that has failed with it

    def after(self, epoch: int, reports: Iterable[NodeReport]) -> ScriptProgress:
        """Generation ``epoch`` ends, with these reports of its nodes."""
        trained = [one for one in reports if one.epoch == epoch and one.phases.stepped_ns]
        if not trained or epoch == self.trained_epoch:
            return self
        furthest = max(trained, key=lambda one: one.counted_step)
        return ScriptProgress(max(0, furthest.counted_step), furthest.counted_step_s, epoch)

    def after_failure(
        self, epoch: int, given: OwnCheckpoint | None, trouble: Trouble
    ) -> ScriptProgress:
        """Note the checkpoint that ``epoch`` was ``given``, if it may have caused ``trouble``."""
        causes = trouble.telling()
        if given is None or epoch == self.trained_epoch or causes.nodes or not causes.failures:
            return self
        if not all(map(_may_be_a_failed_load, causes.failures)):
            return self
        return replace(self, failed=(*self.failed, given))

    def choose(self, matches: Sequence[OwnCheckpoint]) -> OwnCheckpoint:
        """The first match with the fewest failures.  Starting without one could overwrite all."""
        failed = [(one.path, one.modified_ns) for one in self.failed]
        return min(matches, key=lambda one: failed.count((one.path, one.modified_ns)))

    def advice(self) -> str:
        """What to add to the last message of a job that gives up."""
        if not self.failed:
            return ""
        paths = ", ".join(dict.fromkeys(one.path for one in self.failed))
        return (
            f". The script did not start with {paths} (--resume-from): check the error, "
            "--resume-args, and that the glob matches only whole checkpoints"
        )


def script_start(phases: Iterable[Phases]) -> tuple[ScriptStart, int]:
    """How a generation has started, and at which step, by the nodes with the best evidence."""
    starts = ((one.script_start, one.began_step) for one in phases)
    return max(starts, default=(ScriptStart.UNKNOWN, 0))


def _may_be_a_failed_load(failure: RankFailure) -> bool:
    if failure.kind == FailureKind.SIGNAL:
        return failure.cause.startswith(_CRASHES)
    has_other_cause = is_consequence(failure) or failure.restarts_max is not None
    raised = failure.kind in (FailureKind.EXCEPTION, FailureKind.EXIT)
    return raised and not (has_other_cause or failure.transient)

"""The coordinator's restore policy: what a generation restores, and what is never tried again.

The coordinator lists the checkpoints, records the generation and announces the warnings.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from ftrain.comms.membership.protocol.effects import Form, Handover, PlanHandover
from ftrain.comms.protocol.messages import (
    FailureKind,
    Formation,
    NodePlace,
    NodeReport,
    RestoreLevel,
    RestorePlan,
)
from ftrain.configs.schema import RecoveryConfig
from ftrain.recovery.protocol.bad_versions import BadVersions
from ftrain.recovery.protocol.checkfree import (
    RebuildLog,
    dead_end,
    incomplete_warning,
    rebuild_warning,
)
from ftrain.recovery.protocol.donors import needed_donors
from ftrain.recovery.protocol.handover import plan_handover
from ftrain.recovery.protocol.numerics import with_replay
from ftrain.recovery.protocol.plan import DurableVersion
from ftrain.recovery.protocol.planner import Memory


@dataclass(frozen=True, slots=True)
class RestoreDecision:
    """How a generation starts, or why the job must end instead."""

    plan: RestorePlan
    donors: tuple[NodePlace, ...] = ()
    warnings: tuple[str, ...] = ()
    unusable: tuple[str, ...] = ()  # a message for each checkpoint that can't be restored
    error: str = ""


class RestorePolicy:
    """Decides from the nodes' snapshots, the checkpoints and the ranks' failures.

    ``none_usable`` makes the error message for a run whose checkpoints are all unusable.
    """

    def __init__(self, config: RecoveryConfig, none_usable: Callable[[Sequence[str]], str]) -> None:
        self.bad_versions = BadVersions()  # a restarted coordinator finds damaged ones again
        self.rebuilds = RebuildLog()
        self._config = config
        self._none_usable = none_usable
        self._reported_unusable: tuple[str, ...] = ()

    def decide(
        self, form: Form, usable: Sequence[DurableVersion], problems: Sequence[str], step_s: float
    ) -> RestoreDecision:
        """``usable``: the checkpoints, newest first; ``problems``: one for each of the others."""
        memory = Memory(form.places, form.held, form.parity, form.reached, step_s)
        choice = self.bad_versions.choose(memory, usable, self._config)
        plan, donors = needed_donors(form, with_replay(choice.plan, form.replay))
        if error := dead_end(plan):
            return RestoreDecision(plan, error=error)
        if form.restarts:  # a rebuild at the start of a launch belongs to no incident
            self.rebuilds.add(form.epoch, plan)
        warnings = tuple(filter(None, (choice.news, plan.lost, rebuild_warning(plan))))
        unusable = (*problems, *choice.remarks)
        if (
            plan.level == RestoreLevel.FRESH and unusable
        ):  # a run with checkpoints never starts over silently
            error = self._none_usable(unusable)
        return RestoreDecision(plan, donors, warnings, unusable, error)

    def decide_handover(
        self, request: PlanHandover, usable: Sequence[DurableVersion]
    ) -> tuple[Handover, tuple[str, ...]]:
        """What the nodes write before a stop or a resize, and the warnings to announce."""
        handover, choice = plan_handover(request, usable, self.bad_versions, self._config)
        incomplete = incomplete_warning(choice.plan) if handover.lost_stages else ""
        return handover, tuple(filter(None, (choice.news, choice.plan.lost, incomplete)))

    def should_report_unusable(self, decision: RestoreDecision) -> bool:
        """Whether a checkpoint is restored and the list of unusable ones is new to the user."""
        if decision.plan.level != RestoreLevel.DURABLE or decision.unusable in (
            (),
            self._reported_unusable,
        ):
            return False
        self._reported_unusable = decision.unusable
        return True

    def on_failures(self, formation: Formation | None, report: NodeReport) -> list[str]:
        """Rule out a restore that failed or led to a non-finite loss; returns the warnings."""
        if formation is None or formation.epoch != report.epoch:
            return []
        warnings = []
        damaged = [failure for failure in report.failures if failure.kind == FailureKind.RESTORE]
        if damaged and self.bad_versions.add(formation.restore):
            warnings.append(f"a damaged snapshot or checkpoint is skipped: {damaged[0].cause}")
        diverged = [failure for failure in report.failures if failure.kind == FailureKind.LOSS]
        if diverged and self.bad_versions.suspect(formation, diverged):
            warnings.append(f"trying an older snapshot or checkpoint: {diverged[0].cause}")
        return warnings

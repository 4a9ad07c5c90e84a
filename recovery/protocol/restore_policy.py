"""The coordinator's restore policy: what a generation restores, and what is never tried again.

The coordinator lists the checkpoints, records the generation and announces the warnings.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from ftrain.comms.protocol.messages import (
    FailureKind,
    Formation,
    NodePlace,
    NodeReport,
    Park,
    RankFailure,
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
from ftrain.recovery.protocol.membership.effects import Form, Handover, PlanHandover
from ftrain.recovery.protocol.numerics import with_replay
from ftrain.recovery.protocol.plan import DurableVersion
from ftrain.recovery.protocol.planner import Memory, Rates
from ftrain.recovery.protocol.restart_check import why_not_comparable, with_step_to_repeat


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

    def __init__(
        self,
        config: RecoveryConfig,
        none_usable: Callable[[Sequence[str]], str],
        *,
        in_fleet: bool = False,
    ) -> None:
        self.bad_versions = BadVersions()  # a restarted coordinator finds damaged ones again
        self.rebuilds = RebuildLog()
        self._config = config
        self._in_fleet = in_fleet
        self._none_usable = none_usable
        self._reported_unusable: tuple[str, ...] = ()

    def decide(
        self,
        form: Form,
        usable: Sequence[DurableVersion],
        problems: Sequence[str],
        step_s: float,
        failures: Sequence[RankFailure] = (),
        repeat_before: float = 0,
        rates: Rates | None = None,
    ) -> RestoreDecision:
        """Plan a generation.

        Args:
            usable: the checkpoints, newest first.
            problems: one for each of the other checkpoints.
            failures: of the open incident.
            repeat_before: before this step, the restart check may go back by one update.  It
                does so only if no rank has begun a newer snapshot.
            rates: what the job has measured.
        """
        memory = Memory(form.places, form.held, form.parity, form.reached, step_s, rates or Rates())
        choice = self.bad_versions.choose(memory, usable, self._config)
        plan = with_replay(choice.plan, form.replay)
        plan = replace(plan, unchecked=self._why_unchecked(plan, failures))
        checked = self._config.check != "off" and not self._in_fleet and not plan.stages
        plan = replace(plan, checks_values=checked)
        moved = form.parked is not None and form.parked.reason is Park.MOVE
        if moved and plan.version is not None and plan.version.step >= form.reached:
            plan = replace(plan, unchecked=plan.unchecked or "no step is repeated")
        failed = form.parked is None or form.parked.reason is Park.ABORT
        ordinary = failed and not plan.unchecked and plan.replay_until < 0
        reports = [one for one in form.reports if one.node in form.members]
        begun = max((one.kept_max for one in reports), default=0)
        if memory.world_size == 1:  # nobody has survived to finish the newer one
            begun = 0
        if ordinary and plan.version is not None and begun <= plan.version.step < repeat_before:
            older = partial(self.bad_versions.plan_without, memory, usable)
            recorded = max((one.recorded_update for one in reports), default=-1)
            repeating = with_step_to_repeat(plan, memory, recorded, older)
            if form.continues(repeating) or not form.continues(plan):
                plan = repeating
        plan, donors = needed_donors(form, plan)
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

    def _why_unchecked(self, plan: RestorePlan, failures: Sequence[RankFailure]) -> str:
        if self._config.check == "off":
            return "recovery.check is off"
        if self._in_fleet:
            return "a replica group's steps depend on the other groups"
        return why_not_comparable(plan, failures)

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

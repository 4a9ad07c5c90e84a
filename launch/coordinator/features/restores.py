"""Gives the restore policy what it needs to choose a generation's state."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.versions import none_usable_text, not_all_usable_text
from ftrain.comms.protocol.messages import NodeReport, RestorePlan
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.coordinator.features.progress import Progress
from ftrain.launch.coordinator.state import STAGE_REBUILDS
from ftrain.recovery.protocol.membership.effects import Form
from ftrain.recovery.protocol.plan import DurableVersion
from ftrain.recovery.protocol.rates import planner_rates
from ftrain.recovery.protocol.restore_policy import RestoreDecision, RestorePolicy


class Restores(JobFeature):
    """Owns the ``policy``, and with it the list of snapshots and checkpoints that are ruled out."""

    def __init__(self, job: JobContext) -> None:
        super().__init__(job)
        config = job.spec.config
        self._bucket = ""
        in_fleet = bool(config.fleet.coordinator)
        self.policy = RestorePolicy(config.recovery, self._none_usable, in_fleet=in_fleet)
        self.policy.bad_versions.withdraw(job.state.store.recovery.withdrawn)
        formation = job.machine.hard.formation
        self.policy.bad_versions.trusted = formation is not None and formation.restore.trusted
        self._step_s = 0.0

        # An earlier coordinator may have begun CheckFree rebuilds in the incident that is open. The
        # file can also be from an incident before that one, whose generations are older.
        if config.recovery.checkfree and (incident := job.machine.hard.incident) is not None:
            stored = job.state.store.read(STAGE_REBUILDS) or {}
            self.policy.rebuilds.by_epoch = {
                epoch: rebuilds for epoch, rebuilds in stored.items() if epoch > incident.epoch
            }

    def on_direct_uploads(self, store: DurableStore) -> None:
        """Name the bucket in messages about the checkpoints."""
        self._bucket = store.name

    def _none_usable(self, problems: Sequence[str]) -> str:
        return none_usable_text(self._bucket or self._job.directories.checkpoint_dir, problems)

    def on_report(self, report: NodeReport) -> None:
        """Take the step time, and rule out a restore that has led to a failure."""
        self._step_s = report.step_s or report.counted_step_s or self._step_s
        if report.failures:
            warnings = self.policy.on_failures(self._job.machine.hard.formation, report)
            self._job.log.warn_about(report.epoch, warnings)

    def decide(
        self, form: Form, usable: Sequence[DurableVersion], problems: Sequence[str]
    ) -> RestoreDecision:
        """Choose among the nodes' snapshots and the ``usable`` checkpoints."""
        job = self._job
        rates = planner_rates(job.machine.hard.rates, job.state.observed.current.node_bytes)
        if (incident := job.machine.hard.incident) is None:
            return self.policy.decide(form, usable, problems, self._step_s, rates=rates)
        end = job.features[Progress].total_steps or math.inf
        decision = self.policy.decide(
            form, usable, problems, self._step_s, incident.failures, end, rates
        )
        if any(self.policy.rebuilds.by_epoch.values()):
            job.state.store.write_later(STAGE_REBUILDS, dict(self.policy.rebuilds.by_epoch))
        return decision

    def amend_plan(self, plan: RestorePlan) -> RestorePlan:
        """Name a replayed step that is just ahead, so that its loss does not blame the restore."""
        replayed = self._job.state.store.recovery.replayed_step
        ahead = replayed - (plan.version.step if plan.version is not None else 0)
        if plan.replay_until < 0 and 0 <= ahead < self._job.spec.config.detection.suspect_steps:
            return replace(plan, replay_until=replayed)
        return plan

    def report_unusable(self, decision: RestoreDecision, plan: RestorePlan) -> None:
        """Warn of the checkpoints that a generation has passed over, unless the user knows."""
        if plan.version is not None and self.policy.should_report_unusable(decision):
            folder = self._bucket or self._job.directories.store.directory
            self._job.log.announce_warning(
                not_all_usable_text(folder, decision.unusable, plan.version.step)
            )

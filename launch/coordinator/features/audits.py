"""Acts on the results of the ranks' audits."""

from __future__ import annotations

from dataclasses import replace

from ftrain.comms.protocol.messages import Notice, RestorePlan
from ftrain.launch.common.run_files.events import AuditEvent, Event
from ftrain.launch.coordinator.features.base import JobFeature
from ftrain.recovery.protocol.audit import Outcome


class Audits(JobFeature):
    """Counts corruption against its node, and keeps audits off once one has ended them."""

    def on_notice(self, event: Event, node: int) -> None:
        """Show an audit that has found something."""
        if not isinstance(event, AuditEvent) or event.data.outcome is Outcome.EQUAL:
            return
        verdict = event.data
        self._job.log.show(Notice("warning", event.text, {}), node)
        if verdict.node >= 0:
            cause = f"an audit found silent corruption in step {verdict.step}"
            self._job.input(self._job.machine.strike, verdict.node, verdict.epoch, cause)

    def amend_plan(self, plan: RestorePlan) -> RestorePlan:
        """Tell new ranks whether the launch still has audits."""
        return replace(plan, audits=not self._job.state.observed.current.audits_ended)

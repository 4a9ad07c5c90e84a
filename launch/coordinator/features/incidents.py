"""Makes the record of each incident and each resume, and reports it."""

from __future__ import annotations

import time
from dataclasses import replace

from ftrain.comms.protocol.messages import Formation, LastStepAge, NodeReport, Notice
from ftrain.launch.common.run_files.events import UnrecoveredEvent
from ftrain.launch.coordinator.checked_incidents import CheckedIncidents
from ftrain.launch.coordinator.features.base import (
    EffectHandlers,
    JobContext,
    JobFeature,
    MessageHandlers,
)
from ftrain.launch.coordinator.features.diagnosis import JobDiagnosis
from ftrain.launch.coordinator.features.hardware import JobHardware
from ftrain.launch.coordinator.features.progress import LastStep
from ftrain.launch.coordinator.features.restores import Restores
from ftrain.launch.coordinator.state import WAITING_RECORD
from ftrain.launch.reporting.diagnosis import hardware_text
from ftrain.launch.reporting.incidents import IncidentRecord, ResumeRecord, make_record
from ftrain.recovery.protocol.membership.effects import EndJob, Incident
from ftrain.recovery.protocol.membership.transitions import Phase


class Incidents(JobFeature):
    """Times the open incident, and reports it once the nodes have checked the restart.

    Attributes:
        heard_ns: when this coordinator heard of the open incident; 0 if none is open.
    """

    def __init__(self, job: JobContext) -> None:
        super().__init__(job)
        self.heard_ns = 0
        self._last_step = LastStep()
        logged = {incident.new_epoch for incident in job.log.summary.incidents}
        logged |= {resume.epoch for resume in job.log.summary.resumes}
        path = job.state.store.directory / WAITING_RECORD.name
        self._checked = CheckedIncidents(path, job.launch, job.log.files, self._report, logged)
        if (incident := job.machine.hard.incident) is not None:  # of an earlier coordinator
            job.log.steps.keep_failures(incident.failures)

    def effects(self) -> EffectHandlers:
        """The machine says when an incident is over."""
        return {Incident: self._close}

    def messages(self) -> MessageHandlers:
        """An agent says when its last step before this coordinator was."""
        return {LastStepAge: self._recall}

    def on_report(self, report: NodeReport) -> None:
        """Take the node's restart check, and the time of its newest step."""
        self._checked.hear(report)
        machine = self._job.machine
        stepping = machine.phase in (Phase.RUNNING, Phase.PAUSING)
        # Reading a hung rank's stack may let it take another step, which does not end the hang.
        hung = report.epoch <= self._job.features[JobDiagnosis].hung_epoch
        if stepping and not hung and report.epoch == machine.hard.epoch:
            self._last_step.update(report, time.monotonic_ns())

    def after_input(self) -> None:
        """Note the time if an incident has begun."""
        if self._job.machine.hard.incident is not None and self.heard_ns == 0:
            self.heard_ns = time.monotonic_ns()

    def on_formation(self, formation: Formation) -> None:
        """Await the check of a resume, or give up on the check of the previous restart."""
        if self._job.machine.hard.incident is None:
            self._checked.expect_resume(formation)
        else:
            # This is not done earlier, because the nodes send their last results when they stop.
            self._checked.flush("another failure came first")

    def before_end(self) -> None:
        """Report a record that still waits for its check."""
        self._checked.flush("the job ended first")

    def on_end(self, end: EndJob) -> None:
        """Log an incident that has ended with the job.  A refused launch has had none."""
        job = self._job
        incident = job.machine.hard.incident
        if incident is None or incident.refusal:
            return
        self.after_input()
        lost_s = (time.monotonic_ns() - self.heard_ns) / 1e9
        text = f"step {incident.step}: {incident.cause}. No step completed since."
        text += hardware_text(job.features[JobHardware].close_incident())
        job.log.write(UnrecoveredEvent(launch=job.launch, text=text, restart_s=lost_s))

    def _recall(self, node: int, last: LastStepAge) -> None:
        machine = self._job.machine
        # An agent can be older than a launch that has started no generation yet.
        is_new_launch = not machine.hard.formations
        if is_new_launch or machine.phase is Phase.RECOVERING:
            self._last_step.recall(last, time.monotonic_ns())

    def _close(self, incident: Incident) -> None:
        job = self._job
        for feature in job.features:
            feature.before_incident_record()
        now_ns = time.monotonic_ns()
        config = job.spec.config
        record = make_record(
            incident,
            heard_ns=self.heard_ns or now_ns,
            closed_ns=now_ns,
            one_host=bool(config.launch.local_nodes) or config.launch.nnodes == 1,
            rebuilt=job.features[Restores].policy.rebuilds.take(incident.restore),
            rebuild=config.recovery.rebuild,
        )
        if record.healed_step and not config.fleet.coordinator:
            own_step = record.healed_step if record.restore.version is None else 0
            record = replace(record, healed_step=0, own_checkpoint_step=own_step)
        record = replace(
            record,
            cause=job.log.names.close_incident(record.cause),
            hardware=job.features[JobHardware].close_incident(),
            step_offset=job.log.summary.account.step_offset or 0,
        )
        self.heard_ns = 0
        nodes = [place.node for place in incident.formation.places]
        self._checked.add(self._last_step.annotate(record), nodes)

    def _report(self, record: IncidentRecord | ResumeRecord) -> None:
        log = self._job.log
        if isinstance(record, ResumeRecord):
            record = replace(record, complete=log.summary.account.complete)
        else:
            log.steps.keep_failures(record.failures)
        log.steps.keep_check(record.check)
        log.write(record.event(self._job.launch))
        if isinstance(record, IncidentRecord):
            log.show(Notice("incident", record.line, {"step": record.step}))
        # At step 0, as after an import or in a new run, there is no training to check.
        elif log.steps.numbers.own(record.step) and not record.is_plain_restore:
            log.show(Notice("info", record.line, {"step": record.step}))
        # With `recovery.check=stop`, the error that ends the job says the same.
        if record.warning and self._job.spec.config.recovery.check != "stop":
            log.announce_warning(record.warning)

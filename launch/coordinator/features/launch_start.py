"""Says what a launch starts from, and logs its first step."""

from __future__ import annotations

from ftrain.comms.protocol.messages import Formation, Notice
from ftrain.configs.schema import CheckpointConfig
from ftrain.launch.common.run_files.events import RunningEvent
from ftrain.launch.coordinator.features.base import JobFeature
from ftrain.launch.coordinator.features.checkpoint_interval import JobInterval
from ftrain.launch.coordinator.features.own_checkpoints import first_start_notice
from ftrain.launch.reporting.incidents import begins
from ftrain.recovery.protocol.membership.transitions import Phase
from ftrain.runtime.base.patching.catalog import FINGERPRINTS
from ftrain.runtime.base.unchecked import unchecked_note


class LaunchStart(JobFeature):
    """Speaks once in a launch, however often its ranks and its coordinator restart."""

    def on_formation(self, formation: Formation) -> None:
        """Name the run directory and the state that the first generation restores."""
        job = self._job
        if formation.restarts or job.machine.hard.new_starts or job.spec.config.launch.watch:
            return
        new = job.spec.config.launch.run == "new"
        start = begins(formation.restore, job.state.store.recovery.published, new=new)
        if formation.own_checkpoint is not None and formation.restore.version is None:
            start = "starts from the script's own checkpoint"
        elif job.spec.config.launch.run == "continue" and formation.restore.version is None:
            start = f"--continue has found no saved run, so this one {start}"
        elif start.startswith("found the checkpoint"):
            start = self._found(start, formation)
        start += unchecked_note(job.spec.config)
        job.log.announce(Notice("info", f"ftrain: run directory {job.spec.run_dir}; {start}", {}))
        job.features[JobInterval].give_advice()

    def _found(self, text: str, formation: Formation) -> str:
        """Only the ranks can tell whether the launch continues a saved run, so promise nothing."""
        config = self._job.spec.config
        has_several = self._job.log.steps.numbers.has_several
        text = "found several saved runs" if has_several else text
        version = formation.restore.version
        is_compared = FINGERPRINTS.key not in config.launch.disabled_features
        is_open = config.launch.run == "auto" and not config.fleet.coordinator
        if not (is_compared and is_open and version and version.step):
            return text
        which = "one" if has_several else "it"
        return f"{text}; whether to continue {which} is decided once the script is set up"

    def on_phase(self) -> None:
        """Log the first step, if every rank has done one and the log does not have it."""
        job = self._job
        if job.log.summary.account.running_s:
            return
        reports = job.machine.member_reports()
        # The ranks may have begun, and even failed, while there was no coordinator.
        stepped = sum(report.phases.stepped_ns > 0 for report in reports)
        if job.machine.phase is not Phase.RUNNING and stepped != len(job.machine.members):
            return
        first_step = min((report.phases.began_step for report in reports), default=0)
        job.log.write(RunningEvent(launch=job.launch, first_step=first_step))
        formation = job.machine.hard.formation
        if formation is None or formation.restarts:
            return
        if notice := first_start_notice(formation, reports):
            job.log.announce(notice)
        # With snapshots, the memory plan says what protects the run.
        has_session = any(report.step_max and report.counted_step < 0 for report in reports)
        config = job.spec.config
        if has_session and not (config.snapshot.enabled or config.launch.watch):
            job.log.announce(Notice("info", _without_snapshots(config.checkpoint), {}))


def _without_snapshots(config: CheckpointConfig) -> str:
    if not config.enabled:
        return "snapshots and checkpoints are off, so a failure loses all steps"
    return "snapshots are off, so any failure goes back to the newest checkpoint"

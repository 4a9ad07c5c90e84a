"""Writes the newest snapshot if a checkpoint is due and the ranks end no step.

A checkpoint is normally ordered for a step just ahead of the ranks.  That step does not come during
an evaluation, after the training loop, or in a stall.
"""

from __future__ import annotations

from ftrain.comms.protocol.messages import NodeState, VersionId
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.journal import Journal
from ftrain.recovery.protocol.membership.rules.checkpoints import Checkpoints
from ftrain.recovery.protocol.membership.saving import FinalSave
from ftrain.recovery.protocol.membership.transitions import Phase

# The ranks stand still once no step has ended for this long, and for so many median steps.
_STILL_S = 2.0
_STILL_STEPS = 3
# A snapshot without the newest update waits longer, since another checkpoint has to follow it.
_OLDER_SNAPSHOT_S = 10.0
# A snapshot in progress has this long to be committed, before the one before it is written.
_COMMIT_S = 60.0


class OverdueSaves:
    """Aims a checkpoint at the snapshot that the nodes hold, instead of a coming step."""

    def __init__(
        self,
        journal: Journal,
        nodes: JobNodes,
        checkpoints: Checkpoints,
        final: FinalSave,
        tick_s: float,
    ) -> None:
        self._journal = journal
        self._nodes = nodes
        self._checkpoints = checkpoints
        self._final = final
        self._tick_s = tick_s
        self._position = (0, 0, 0)
        self._still_s = 0.0
        # Each snapshot gets one attempt, and another when a stall is reported.
        self._tried: VersionId | None = None
        self._tried_in = Phase.RUNNING

    def unsaved(self) -> VersionId | None:
        """The snapshot that the ranks have last taken or restored, unless it is checkpointed."""
        hard = self._journal.hard
        if not self._final.saves_snapshots(hard) or hard.formation is None:
            return None
        version = self._nodes.committed.newest
        if version is None or version.epoch != hard.epoch:
            restore = hard.formation.restore
            version = restore.version if restore.in_memory and not restore.stages else None
        if version is None or not version.step or self._nodes.counted_step >= 0:
            return None
        return version if hard.complete is None or hard.complete < version else None

    def try_again(self) -> None:
        """Allow another attempt at a snapshot that could not be written before."""
        self._tried = None

    @property
    def saves_during_pause(self) -> bool:
        """Whether a checkpoint is being written that was begun in a stalled pause."""
        attempt = self._checkpoints.commit.round
        writes = attempt is not None and attempt.target == self._tried
        return writes and self._tried_in is Phase.PAUSING

    def tick(self, phase: Phase, *, stalled: bool) -> None:
        """One unit of logical time has passed.  In a stall, a checkpoint is always due."""
        nodes = self._nodes
        position = (self._journal.hard.epoch, nodes.reached_step, nodes.kept_step)
        self._still_s = self._still_s + self._tick_s if position == self._position else 0.0
        self._position = position
        if self._still_s < _STILL_S or not self._may_save(phase, stalled=stalled):
            return
        attempt = self._checkpoints.commit.round
        if attempt is not None:
            # Ranks that write the checkpoint themselves have no snapshot of its step.
            if attempt.target.step <= nodes.kept_step or attempt.writing:
                return
            # The nodes are not late: they have nothing to write yet.
            attempt.age_ticks = 0
        version = self.unsaved()
        if version is None or version == self._tried:
            return
        if (stalled or self._is_due(version)) and self._checkpoints.save_instead(version):
            self._tried = version
            self._tried_in = phase

    def follow_start(self) -> None:
        """Follow the checkpoint of a start that has stalled."""
        if why := self._checkpoints.advance(Phase.STARTING):
            self._checkpoints.retry(Phase.STARTING)
            self._journal.say("warning", f"the snapshot could not be saved during the start: {why}")

    def _may_save(self, phase: Phase, *, stalled: bool) -> bool:
        hard = self._journal.hard
        # A stop and the end of the script have their own save.
        if hard.ending or self._nodes.all_done():
            return False
        if phase is Phase.PAUSING:
            return stalled and hard.stop_step >= 0
        return phase is Phase.RUNNING or (stalled and phase is Phase.STARTING)

    def _is_due(self, version: VersionId) -> bool:
        nodes = self._nodes
        reports = nodes.member_reports()
        if version.step < nodes.kept_step and self._still_s < _COMMIT_S:
            return False
        if all(report.left_loop or report.state is NodeState.DONE for report in reports):
            return True
        attempt = self._checkpoints.commit.round
        if attempt is None or attempt.waits(nodes.reached_step):
            return False
        is_older = any(report.updates.step > version.step for report in reports)
        steps_s = _STILL_STEPS * max(report.step_s for report in reports)
        return self._still_s >= max(steps_s, _OLDER_SNAPSHOT_S if is_older else _STILL_S)

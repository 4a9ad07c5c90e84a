"""Decides which snapshot is checkpointed when, and what follows an attempt that has failed."""

from __future__ import annotations

from ftrain.comms.protocol.messages import MemoryLevel, NodeReport, Repair, VersionId
from ftrain.recovery.protocol.membership import step_down
from ftrain.recovery.protocol.membership.effects import Discard
from ftrain.recovery.protocol.membership.flush import CheckpointCommit, due
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.journal import Journal
from ftrain.recovery.protocol.membership.retry import RetryDelay
from ftrain.recovery.protocol.membership.saving import FinalSave
from ftrain.recovery.protocol.membership.transitions import Phase

# After a failed write, the next one waits this long, because what was in its way may go.
_WRITE_PAUSE_TICKS = 10


class Checkpoints:
    """Turns requests for checkpoints into attempts of ``commit``, and follows those.

    It only reads ``final``, which says who writes the job's last checkpoint.
    """

    def __init__(
        self,
        journal: Journal,
        nodes: JobNodes,
        commit: CheckpointCommit,
        final: FinalSave,
        retry: RetryDelay,
    ) -> None:
        self.commit = commit
        self._journal = journal
        self._nodes = nodes
        self._final = final
        self._retry = retry
        # This is the highest step of which the script has requested a checkpoint.
        self._asked_step = 0
        # This is the newest generation whose ranks have taken an earlier step from their fleet.
        self._followed_epoch = 0

    @property
    def writers(self) -> tuple[int, ...]:
        """The nodes that write the current checkpoint."""
        return self._final.writers or self._nodes.members

    @property
    def publishing(self) -> bool:
        """Whether a manifest is being written.  No generation may begin until that is answered."""
        return self.commit.publishing is not None

    # ------------------------------------------------------------------ inputs

    def tick(self, phase: Phase) -> bool:
        """One unit of logical time has passed.  Returns whether a delayed checkpoint begins."""
        self.commit.tick(self._nodes.reached_step, self._nodes.all_done)
        if self._serve_awaited(phase):
            return True
        delayed = self.commit.request.waits is not None
        return delayed and self._can_begin(phase, kept=True) and self.request(phase, kept=True)

    def hear(self, report: NodeReport) -> None:
        """Count a node's answer, and forget a checkpoint that its ranks have withdrawn."""
        # Whoever has published the withdrawn checkpoint deletes it.
        if self._journal.hard.durable in self._nodes.committed.withdrawn:
            self._journal.update(durable=None)
        if self._nodes.went_back(report):
            self._follow_back(report.phases.began_step)
        self.commit.hear(report)

    def _follow_back(self, step: int) -> None:
        """The ranks train from ``step``, so an old checkpoint of a later step does not count."""
        hard = self._journal.hard
        saved = hard.durable
        if saved is not None and saved.epoch < hard.epoch and saved.step > step:
            self._journal.update(durable=None)
        if self._followed_epoch != hard.epoch:
            self._followed_epoch = hard.epoch
            self.resume_from(VersionId(hard.epoch, step))

    def resume_from(self, start: VersionId) -> None:
        """A new generation begins at ``start``, and inherits the request that is still open."""
        self._asked_step = start.step
        self.commit.request.renew(start)

    def is_publishing(self, fence: int, version: VersionId) -> bool:
        """Whether this is the manifest that is being written."""
        asked = self.commit.publishing
        return asked is not None and (fence, version) == (asked.fence, asked.version)

    def published(self, fence: int, version: VersionId, *, rescued: bool) -> None:
        """The manifest is written.  ``rescued``: not where the same command would look."""
        self.commit.published(version)
        self._journal.update(durable=version)
        if not rescued:
            data: dict[str, object] = {"step": version.step, "fence": fence}
            self._journal.say("info", f"step {version.step} is checkpointed", data)

    def discovered(self, version: VersionId) -> None:
        """Ranks without snapshots have published ``version``, which counts as progress."""
        hard = self._journal.hard
        if version.epoch != hard.epoch:
            return
        committed = self._nodes.committed
        committed.newest = max(version, committed.newest or version)
        self._journal.update(durable=max(version, hard.durable or version))
        self._journal.hard = step_down.with_checkpoint(self._journal.hard)

    # ------------------------------------------------------------------ requests
    # Each of these methods returns whether it has begun the checkpoint that it was asked for.

    def request(self, phase: Phase, every: int = 0, *, kept: bool = False) -> bool:
        """Checkpoint a coming step, or with ``every`` the next one that is a multiple of it.

        If that is not possible now, only a ``kept`` request is remembered.
        """
        step = max(self._nodes.reached_step, self._asked_step)
        at = VersionId(self._journal.hard.epoch, step)
        if self._can_begin(phase, kept=kept):
            self.commit.begin(at, requested=kept)
            self._aim_ahead(0 if every else self.commit.margin, every)
            return True
        if kept:
            self.commit.request.waits = at
        return False

    def request_step(self, phase: Phase, step: int) -> bool:
        """Checkpoint ``step`` or a later one, although no report may have shown it yet."""
        self._asked_step = max(self._asked_step, step)
        return self.request(phase, kept=True)

    def keep_snapshot(self, phase: Phase, version: VersionId) -> bool:
        """Checkpoint this very snapshot, which the ranks wait for before they replace it."""
        may_delay_pause = phase is Phase.PAUSING and self._journal.hard.stop_step < 0
        if not (may_delay_pause or phase in (Phase.RECOVERING, Phase.STARTING, Phase.RUNNING)):
            return False
        self.commit.awaited = version
        return self._serve_awaited(phase)

    def delays_pause(self, step: int) -> bool:
        """Write the awaited checkpoint, if the ranks' snapshot of ``step`` would replace its own.

        Returns whether that is under way.  It goes before any other, and gets one attempt.
        """
        commit = self.commit
        awaited = commit.awaited
        if awaited is None or awaited.step >= step:
            return False
        if not self.publishing and (commit.round is None or commit.round.target != awaited):
            self.aim_at(awaited)
        self.follow(Phase.PAUSING)
        return commit.awaited is not None

    def interval_over(self, phase: Phase, age_s_max: float = 0.0) -> bool:
        """A timed checkpoint is due.  One under way counts, and a recovery only delays it.

        A lean job may write a snapshot that it has already, if that is newer than ``age_s_max``.
        """
        nodes = self._nodes
        if self.commit.busy(nodes.reached_step, preempt=True):
            return False
        # While the slots are busy, a newer snapshot would have to wait for one.
        hard = self._journal.hard
        busy = step_down.slots_are_busy(hard, nodes.member_reports(), nodes.committed.newest)
        if (busy or self._has_recent_snapshot(age_s_max)) and self.save_newest(phase):
            return False
        if (upcoming := self._upcoming_snapshot()) and self._can_begin(phase, kept=True):
            self.commit.begin(upcoming, requested=True)
            self.aim_at(upcoming, self.commit.margin)
            return True
        return self.request(phase, kept=True)

    def _lean_interval(self) -> int:
        """The steps between a lean job's regular snapshots; 0 for any other job."""
        if self._journal.hard.memory > MemoryLevel.LEAN:
            return 0
        reports = self._nodes.member_reports()
        return max((report.protection.snapshot_steps for report in reports), default=0)

    def _upcoming_snapshot(self) -> VersionId | None:
        """A lean job's next regular snapshot, if the ranks take it before they hear of an order."""
        newest = self._nodes.committed.newest
        every = self._lean_interval()
        if newest is None or newest.epoch != self._journal.hard.epoch or not every:
            return None
        step = newest.step + every
        is_near = abs(step - self._nodes.reached_step) <= self.commit.margin
        return VersionId(newest.epoch, step) if is_near else None

    def _has_recent_snapshot(self, age_s_max: float) -> bool:
        """Whether a lean job is in the first half of a snapshot interval.

        A new snapshot would then cost one more parity round.  In the second half it costs none,
        because the ranks leave out the regular snapshot that follows it.
        """
        newest = self._nodes.committed.newest
        if newest is None or not (every := self._lean_interval()):
            return False
        age_steps = self._nodes.reached_step - newest.step
        return 2 * age_steps < every and self.age_s(newest) < age_s_max

    def age_s(self, version: VersionId) -> float:
        """The training time since ``version``; 0 if the ranks have not passed it."""
        step_s = max((report.step_s for report in self._nodes.member_reports()), default=0.0)
        return max(0, self._nodes.reached_step - version.step) * step_s

    def save_newest(self, phase: Phase) -> bool:
        """Checkpoint the snapshot that the nodes hold now."""
        hard = self._journal.hard
        newest = self._nodes.committed.newest
        if newest is None or newest.epoch != hard.epoch or not self._can_begin(phase, kept=True):
            return False
        if not newest.step or (hard.durable is not None and hard.durable >= newest):
            return False
        self.commit.begin(newest, requested=True)
        self.aim_at(newest, self.commit.margin)
        return True

    def save_instead(self, version: VersionId) -> bool:
        """Checkpoint ``version`` in place of a coming step.  A later step's request stays open."""
        if self.publishing or self._retry.running or self.commit.awaited is not None:
            return False
        self.commit.abort()
        self.commit.begin(version, requested=False)
        self.aim_at(version, self.commit.margin)
        return True

    def save_next(self, phase: Phase) -> bool:
        """Checkpoint a step after the one that the ranks have reached, if that can begin now."""
        if not self._can_begin(phase, kept=True):
            return False
        at = VersionId(self._journal.hard.epoch, self._nodes.reached_step)
        self.commit.begin(at, requested=True)
        self._aim_ahead(self.commit.margin, 0)
        return True

    def _serve_awaited(self, phase: Phase) -> bool:
        commit = self.commit
        awaited = commit.awaited
        if awaited is None:
            return False
        newest = self._nodes.committed.newest
        saved = self._journal.hard.durable
        replaced = newest is not None and newest.step > awaited.step
        if replaced or (saved is not None and saved.step >= awaited.step):
            commit.awaited = None
            return False
        # The ranks wait for this checkpoint, so one of a later step can't come first.
        if commit.round is not None and commit.round.target.step > awaited.step:
            commit.round = None
        return self._can_begin(phase, kept=True) and self.request(phase, kept=True)

    def _can_begin(self, phase: Phase, *, kept: bool) -> bool:
        nodes = self._nodes
        if phase is not Phase.RUNNING or self._retry.running:
            return False
        if self.commit.busy(nodes.reached_step, preempt=kept):
            return False
        return self._journal.hard.snapshots and nodes.counted_step < 0 and not nodes.all_done()

    # ------------------------------------------------------------------ attempts

    def aim_at(self, version: VersionId, margin: int = 0, every: int = 0) -> None:
        """Order the writers to write ``version``, with the generation as the fence."""
        self.commit.attempt(version, self._journal.hard.epoch, self.writers, margin, every)

    def _aim_ahead(self, margin: int, every: int) -> None:
        if awaited := self.commit.awaited:
            self.aim_at(awaited, margin)
            return
        hard = self._journal.hard
        at = VersionId(hard.epoch, max(self._nodes.reached_step, self._asked_step - 1))
        ahead = due(at, self._nodes.committed.newest, hard.durable, margin, every)
        self.aim_at(ahead, margin, every)

    def follow(self, phase: Phase) -> None:
        """Follow the current attempt while the ranks run or pause, and retry it if it fails."""
        if self.advance(phase):
            self.retry(phase)

    def advance(self, phase: Phase) -> str:
        """Publish once every writer is done.  Returns why the attempt has failed, or ""."""
        fence = self._journal.hard.epoch
        if why := self.commit.advance(fence, self.writers, keep_round=phase is Phase.SAVING):
            return why
        if why := self._overdue_commit(phase):
            self.commit.error = why
        return why

    def _overdue_commit(self, phase: Phase) -> str:
        """Why to end an attempt early.  A stop then saves in a handover, which needs no commit."""
        attempt = self.commit.round
        if attempt is None or self.publishing:
            return ""
        # The last step of the run is always waited for.
        if phase is Phase.RUNNING and attempt.target.step == self._nodes.kept_step:
            return ""
        return self._final.overdue_commit(self._journal.hard, attempt, self._nodes.member_reports())

    def back_off(self) -> None:
        """The current attempt has failed: delay the next one if a node could not write."""
        if self.commit.round is not None and self.commit.round.write_failed:
            self._retry.start(_WRITE_PAUSE_TICKS)

    def retry(self, phase: Phase) -> None:
        """Close the attempt that has failed, and begin another if the ranks still train."""
        failed = self.commit.round
        self.back_off()
        if phase is Phase.PAUSING:
            self.commit.awaited = None
        training = phase is Phase.RUNNING and not (self._nodes.any_done() or self._final.early)
        if again := self.commit.retry(training=training):
            self._aim_ahead(*again)
        # If no round is left, the files were written and the manifest has failed.
        if training and (failed is None or failed.write_failed):
            self._discard(failed.target if failed else None)

    def _discard(self, failed: VersionId | None) -> None:
        """Delete a failed attempt's files, which may take the space that the next one needs."""
        nodes = self._nodes
        hard = self._journal.hard
        step = max((one.step for one in (failed, nodes.committed.newest) if one), default=0)
        if (retry := self.commit.round) is not None:
            step = min(step, retry.target.step - 1)
        # Before a repair, or the end of snapshots, the ranks write their last step only once.
        repairs = any(report.updates.repair is not Repair.NONE for report in nodes.member_reports())
        if repairs or step_down.ends_snapshots(hard):
            step = min(step, nodes.reached_step - 1)
        self._journal.emit(Discard(hard.epoch, step))

"""Decides how a job saves its newest state before it ends, and when it has ended."""

from __future__ import annotations

from ftrain.comms.protocol.messages import NodeReport, VersionId
from ftrain.recovery.protocol.membership import saving
from ftrain.recovery.protocol.membership.decisions import (
    Awaited,
    Decision,
    End,
    Enter,
    GiveUp,
    HandOver,
    Stay,
)
from ftrain.recovery.protocol.membership.handover import TRIES
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.journal import Journal
from ftrain.recovery.protocol.membership.records import EXIT_FAILED
from ftrain.recovery.protocol.membership.retry import RetryDelay
from ftrain.recovery.protocol.membership.roster import name_nodes
from ftrain.recovery.protocol.membership.rules.checkpoints import Checkpoints
from ftrain.recovery.protocol.membership.rules.handovers import Handovers
from ftrain.recovery.protocol.membership.transitions import Event, Phase

_DONE = "every rank is done"


class LastSave:
    """The three ways to a job's last checkpoint.  ``final`` keeps their state.

    * :meth:`finish`: the ranks have come to the end of the script.
    * :meth:`after_pause`: the ranks were told to stop at a step boundary.
    * :meth:`from_memory`: the ranks are gone, and a handover saves their snapshots.
    """

    def __init__(
        self,
        journal: Journal,
        nodes: JobNodes,
        checkpoints: Checkpoints,
        handovers: Handovers,
        final: saving.FinalSave,
        retry: RetryDelay,
    ) -> None:
        self._journal = journal
        self._nodes = nodes
        self._checkpoints = checkpoints
        self._handovers = handovers
        self._final = final
        self._retry = retry

    def hear(self, report: NodeReport) -> None:
        """Remember whether learning has stopped, since the last save may outlast the reports."""
        hard = self._journal.hard
        places = hard.formation.places if hard.formation else ()
        has_rank_0 = bool(places) and (report.node, report.epoch) == (places[0].node, hard.epoch)
        if has_rank_0 and report.learning_stopped != hard.learning_stopped:
            self._journal.update(learning_stopped=report.learning_stopped)

    @property
    def has_stopped_learning(self) -> bool:
        """Whether the run ends while its updates are skipped.  A trainer's pause is no end."""
        is_paused = any(report.updates.paused for report in self._nodes.member_reports())
        return self._journal.hard.learning_stopped and not is_paused

    # ------------------------------------------------------------------ while the ranks exit

    def save_early(self, phase: Phase) -> None:
        """Begin to write the last snapshot once every rank has sealed it, since exits are slow."""
        attempt = self._checkpoints.commit.round
        target = self._final.early_target(self._journal.hard, self._nodes.member_reports())
        if target is None or self._checkpoints.publishing:
            return
        # Only a stop is in such a hurry that it drops the checkpoint of an earlier step.
        if phase is Phase.RUNNING and attempt is not None and attempt.target < target:
            return
        self._final.early = target
        if attempt is None or attempt.target != target:
            self._checkpoints.aim_at(target)

    @property
    def saves_during_exits(self) -> bool:
        """Whether a stop's last checkpoint is being written while its ranks still exit."""
        return self.lacks_only_exits and self._writes_early

    @property
    def _writes_early(self) -> bool:
        """Whether the checkpoint that is being written is that of :meth:`save_early`."""
        attempt = self._checkpoints.commit.round
        return attempt is not None and attempt.target == self._final.early

    @property
    def lacks_only_exits(self) -> bool:
        """Whether a stop has its snapshot already, so that its timeout must not end the save."""
        hard = self._journal.hard
        agreed = hard.stop_step >= 0 and not hard.leaving
        return agreed and hard.ending and self._final.early is not None

    @property
    def has_fallback(self) -> bool:
        """Whether a stop can save an older snapshot if the ranks don't end their step."""
        return self._final.saves_snapshots(self._journal.hard)

    # ------------------------------------------------------------------ the end of the script

    def finish(self) -> Decision | None:
        """Every rank has ended by itself: checkpoint the last snapshot, and then end the job.

        Without that checkpoint, the same command would train the end of the run once more.
        """
        final = self._final
        nodes = self._nodes
        hard = self._journal.hard
        commit = self._checkpoints.commit
        assert hard.formation is not None
        step = nodes.kept_step
        if uneven := final.uneven_end(hard, nodes.member_reports(), step):
            step = nodes.committed.newest.step if nodes.committed.newest else 0
            commit.give_up_after(step)
        if not final.lacks_end(hard, step):
            return End(0, _DONE + uneven)
        if commit.busy(nodes.reached_step, preempt=False):
            self._checkpoints.follow(Phase.RUNNING)
            return None
        if (target := final.end_target(hard, step)) is not None:
            if not self._retry.running:
                final.try_end(hard.formation, nodes.roster.present(), target)
                self._checkpoints.aim_at(target)
            return None
        restore = hard.formation.restore
        # A handover waits for a bucket that fails, since there is no disk to fall back on.
        upload_failed = hard.bucket is not None and any(
            report.write_failed for report in nodes.member_reports()
        )
        lacks_files = final.end_needs_handover(restore, nodes.members, step, nodes.reached_step)
        if upload_failed or lacks_files:
            return GiveUp(0, _DONE, Event.BROKEN)
        return End(EXIT_FAILED, saving.unsaved_end(step, hard.complete, commit.error))

    def interrupted(self, *, finished: bool) -> None:
        """A running generation has broken.  If its ranks had ``finished``, remember their step."""
        self._final.final_step = self._nodes.kept_step if finished and self._final.enabled else 0

    @property
    def lacks_only_checkpoint(self) -> bool:
        """Whether every rank was done when a node was lost."""
        return bool(self._final.final_step)

    def finish_without_node(self) -> Decision | None:
        """End a finished job without its lost node, if the others can complete the last snapshot.

        If they can't, the job waits for a node, and trains the end of the run again.
        """
        if self._handovers.failures < TRIES and (handover := self._handovers.save()):
            return handover
        saved = self._journal.hard.complete
        if saved and saved.step >= self._final.final_step:
            return End(0, _DONE)
        self._final.reset()
        return None

    # ------------------------------------------------------------------ a stop

    def after_pause(self, *, timed_out: bool) -> Decision | None:
        """The ranks were told at which step to exit: wait for that, and checkpoint the step."""
        nodes = self._nodes
        hard = self._journal.hard
        early = self._final.early
        if early is not None and self._checkpoints.publishing:
            return None
        if nodes.all_done():
            step = saving.ended_at(nodes.member_reports(), hard.stop_step)
        elif early is not None and timed_out:
            self._journal.update(script_killed=bool(hard.stop_cause))
            step = early.step
        else:
            self.save_early(Phase.PAUSING)
            self._checkpoints.follow(Phase.PAUSING)
            return None
        if step is None:
            return Enter(Event.BROKEN, "the ranks stopped at different steps")
        # The ranks may have been past their last boundary when the stop came.
        if step < 0:
            return Enter(Event.ALL_ENDED, "every rank ended before it was told where to")
        if nodes.counted_step >= 0:
            return Enter(Event.BROKEN, "the script has ended, and has no snapshot to save")
        last = VersionId(hard.epoch, step)
        if not (self._writes_early and last == early):
            self._checkpoints.aim_at(last)
        return Enter(Event.ENDED, f"saving step {step}")

    def from_memory(self) -> Decision:
        """The job is to end and no rank is alive: save what the present nodes can complete."""
        roster = self._nodes.roster
        members = self._nodes.members
        # The handovers of `finish_without_node` have looked for the last step only.
        if self._final.final_step:
            self._final.reset()
        # A new coordinator has not heard of all nodes.  From the second generation on, that
        # includes nodes without ranks, because a replaced node may hold what its spare lacks.
        generations = self._journal.hard.formations
        awaited = [n for n in roster.unheard() if generations >= (1 if n in members else 2)]
        if awaited:
            return self._wait_for(awaited)
        if handover := self._handovers.save():
            return handover if isinstance(handover, HandOver) else self._wait_for([])
        # Silent members are waited for last, because that may use up the grace period.
        if not self._handovers.settled and (silent := list({*roster.may_return()} & {*members})):
            return self._wait_for(silent)
        return self._end_without_handover()

    def _wait_for(self, awaited: list[int]) -> Stay:
        if not awaited:
            return Stay("stopping: waiting for nodes to have no rank alive")
        what = f"{name_nodes(awaited)}, which may hold the snapshot to save"
        ticks = self._nodes.roster.return_ticks(awaited)
        reason = f"stopping: waiting for nodes {awaited}"
        return Stay(reason, Awaited(what, ticks, "detection.node_lease_s"))

    def _end_without_handover(self) -> End:
        nodes = self._nodes
        hard = self._journal.hard
        reports = nodes.member_reports()
        if end := self._final.end_without_writing(hard, reports, nodes.size, nodes.reached_step):
            return End(*end)
        absences = [nodes.why_missing(node) for node in nodes.members if nodes.roster.absence(node)]
        return End(*self._final.end_lost(hard, absences))

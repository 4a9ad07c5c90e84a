"""Tracks which snapshots and checkpoints count, and decides what a job saves before it ends."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace

from ftrain.comms.protocol.messages import (
    FailureKind,
    Formation,
    NodeReport,
    RankFailure,
    RestoreLevel,
    RestorePlan,
    VersionId,
    WriteTask,
)
from ftrain.recovery.protocol.membership.effects import PlanHandover
from ftrain.recovery.protocol.membership.flush import FlushRound
from ftrain.recovery.protocol.membership.handover import (
    RETRY_TICKS_MAX,
    TRIES,
    HandoverState,
    holders_of,
)
from ftrain.recovery.protocol.membership.pause import timeout_text
from ftrain.recovery.protocol.membership.records import EXIT_FAILED, EXIT_SAVED, MembershipHard
from ftrain.recovery.protocol.membership.roster import name_nodes, name_some
from ftrain.recovery.protocol.membership.transitions import Event, Phase

_PARENTS_MAX = 64
_SAVE_TRIES = 3  # to write the end of the run
_COMMIT_TICKS = 100  # timeout for committing a snapshot once the ranks have ended
_End = tuple[int, str]  # the job's exit code and final message


class Committed:
    """The newest version that any node knows to be committed, but for those that ranks withdrew."""

    def __init__(self) -> None:
        self.newest: VersionId | None = None
        self.withdrawn: set[VersionId] = set()  # they count for nothing, however they were saved

    def hear(self, report: NodeReport) -> None:
        """A node says which is its newest, and what its ranks withdrew."""
        self.withdrawn.update(report.withdrawn)
        if self.newest in self.withdrawn:
            self.newest = None  # until a node says which is
        version = report.committed
        if version is not None and version not in self.withdrawn:
            self.newest = max(version, self.newest or version)


class FinalSave:
    """Decides what is saved once the ranks have ended, by which nodes, and how the job exits.

    It reads ``committed``, and changes only its own state.  The caller has the checkpoints written.
    """

    def __init__(self, committed: Committed, *, enabled: bool) -> None:
        self.enabled = enabled
        self.handover = HandoverState()
        self.final_step = 0  # at which every rank was done before a node was lost
        self.writers: tuple[int, ...] = ()  # of the last checkpoint, if not the members
        self.early: VersionId | None = None  # the last snapshot, saved while the ranks exit
        self.retry_ticks = 0  # for how long a job that goes on retries failed snapshots
        self.exit_with_older_checkpoint = EXIT_FAILED  # of a stop without a complete snapshot
        self._committed = committed
        self._end_tries = 0

    def reset(self) -> None:
        """Forget the handovers so far."""
        self.handover, self.final_step = HandoverState(), 0

    def entered(self, before: Phase, phase: Phase) -> None:
        """The phase has changed, which may end a handover and release the writers."""
        if before is Phase.SAVING:
            self.handover.tasks = None
        if phase in (Phase.STOPPING, Phase.GATHERING):
            self.writers = ()
            self.early = None

    def saves_snapshots(self, hard: MembershipHard) -> bool:
        """Whether the job has snapshots, and saves the newest before it ends."""
        return self.enabled and hard.snapshots

    def lacks_end(self, hard: MembershipHard, kept: int) -> bool:
        """Whether the run's last snapshot, of step ``kept``, still has to be saved."""
        return self.saves_snapshots(hard) and kept > (hard.complete.step if hard.complete else 0)

    def early_target(self, hard: MembershipHard, members: Sequence[NodeReport]) -> VersionId | None:
        """The last snapshot of ranks that are still exiting, if its save should begin now."""
        newest = self._committed.newest
        if newest is None or newest == self.early or not self.lacks_end(hard, newest.step):
            return None
        sealed = all(VersionId(r.epoch, r.sealed_step) == newest for r in members)
        return newest if sealed and newest.epoch == hard.epoch else None

    def uneven_end(self, hard: MembershipHard, members: Sequence[NodeReport], kept: int) -> str:
        """If some ranks have ended without the snapshot of step ``kept``, which therefore never
        commits: how the job's last line goes on.  Otherwise ""."""
        lowest = min((report.kept_min for report in members if report.kept_min >= 0), default=kept)
        if lowest >= kept or not self.saves_snapshots(hard):
            return ""
        return (
            f", but their last snapshots are of different steps, {lowest} to {kept}, so "
            f"{next_launch(hard.complete)}: all ranks have to leave their loop at the same step"
        )

    def end_target(self, hard: MembershipHard, kept: int) -> VersionId | None:
        """The version to write next as the end of the run; None: there is no further attempt."""
        # What is committed may not have been heard of yet: ranks can end right behind a capture.
        target = VersionId(hard.epoch, kept)
        if self._end_tries and self._committed.newest is not None:
            target = self._committed.newest  # the last one can't be had: what there is instead
        saved = hard.complete is not None and hard.complete >= target
        return None if saved or self._end_tries >= _SAVE_TRIES else target

    def try_end(self, running: Formation, present: Sequence[NodeReport], target: VersionId) -> None:
        """Count an attempt to write the end of the run, and choose its writers."""
        self.writers = stand_ins(running, present, target)
        self._end_tries += 1

    def end_needs_handover(
        self, plan: RestorePlan, members: Collection[int], kept: int, reached: int
    ) -> bool:
        """If the ranks have taken no snapshot since their restore, a new node has none to write.
        The others can complete it in a handover."""
        restored = plan.in_memory and plan.version is not None and plan.version.step == kept
        return restored and reached > kept and not {*(self.writers or members)} <= {*plan.sources}

    def overdue_commit(
        self, hard: MembershipHard, flush: FlushRound, members: Sequence[NodeReport]
    ) -> str:
        """Why a round is given up early: the ranks have ended, and nodes can't begin to write."""
        target, overdue = flush.target, flush.ended_ticks > _COMMIT_TICKS
        if not (overdue and target.epoch == hard.epoch and self.saves_snapshots(hard)):
            return ""
        late = {r.node for r in members if not r.committed or r.committed < target}
        if not (late := late - flush.answered):
            return ""
        return (
            f"step {target.step} was never committed on {name_nodes(late)}: check that the nodes' "
            "snapshot managers can reach each other"
        )

    def needs_handover(self, hard: MembershipHard, present: Sequence[NodeReport]) -> bool:
        """Whether the nodes may be able to complete a snapshot that the disk lacks."""
        if self.handover.covers(present) or not (hard.formations and present):
            return False
        return bool(holders_of(present)) or (self.enabled and not hard.ending)

    def begin_handover(
        self, hard: MembershipHard, present: Sequence[NodeReport]
    ) -> tuple[Event, PlanHandover]:
        """Returns what the handover is for, and the request to plan it in a new epoch."""
        epoch = max(hard.epoch, *(report.epoch for report in present)) + 1
        event = Event.ALL_ENDED if self.final_step else Event.RESIZE
        if hard.ending:
            event = Event.GIVEN_UP if hard.giving_up else Event.STOP_ASKED
        step_min = self.final_step if event is Event.ALL_ENDED else 0
        reports = self.handover.begin(present, self._committed.withdrawn, step_min)
        return event, PlanHandover(epoch, hard.seats, reports, last=hard.ending)

    def assign(self, tasks: Iterable[tuple[int, WriteTask]]) -> None:
        """The handover is planned: these nodes write it."""
        self.handover.tasks = dict(tasks)
        self.writers = tuple(self.handover.tasks)

    def published(self) -> None:
        """A checkpoint is durable, which completes a handover that is under way."""
        self.handover.done = bool(self.handover.tasks)

    def nothing_to_write(self, hard: MembershipHard, missing: str) -> int:
        """End the handover.  If that is because snapshots have failed, and there is time, returns
        the ticks until they are tried again: the obstacle may pass, or the lost node may return."""
        handover, failed = self.handover, self.handover.failed
        handover.done, handover.missing = True, missing
        given_up = any(failed.count(one) >= TRIES for one in failed if one)
        if hard.ending or not given_up or handover.failing_ticks >= self.retry_ticks:
            return 0
        failed.clear()
        handover.done = False
        return min(RETRY_TICKS_MAX, self.retry_ticks - handover.failing_ticks)

    def end_without_writing(
        self, hard: MembershipHard, reports: Sequence[NodeReport], nodes: int, reached: int
    ) -> _End | None:
        """The end if the disk has the state already, or nothing was trained; None if it is lost."""
        durable, newest = hard.durable, self._committed.newest
        all_heard = not hard.formations or len(reports) == nodes
        if all_heard and hard.formations == 1 and all(map(only_healed, reports)):
            reached = 0  # steps that other replica groups gave this one are theirs to save
        if durable is None:
            current = not reached and (newest is None or not newest.step)
        else:
            current = durable >= newest if newest is not None else durable.step >= reached
        if not (self.handover.settled or (current and all_heard)):
            return None
        if durable is not None:
            return self.end_saved(hard, durable.step, before=True)
        stopped = f"stopped ({hard.stop_cause}) with nothing to save"
        if hard.script.step or hard.script_killed:
            stopped = f"stopped ({hard.stop_cause}), and only the script's own saves are kept"
        return hard.exit_code(EXIT_SAVED), hard.giving_up or stopped

    def end_lost(self, hard: MembershipHard, absences: Sequence[str]) -> _End:
        """The end of a job whose newest state no present node can complete."""
        why = [*absences, *filter(None, [self.handover.missing])]
        detail = f" ({name_some(why, '; ')})" if why else ""
        code = EXIT_FAILED if hard.durable is None else self.exit_with_older_checkpoint
        lost = f"the nodes don't hold a complete snapshot to save{detail}"
        return self.end_unsaved(hard, lost, code)

    def end_saved(self, hard: MembershipHard, step: int, *, before: bool = False) -> _End:
        """The end of a job that was stopped or given up, with ``step`` durable."""
        return hard.exit_code(EXIT_SAVED), saved_end(hard, step, before=before)

    def end_unsaved(self, hard: MembershipHard, why: str, exit_code: int = EXIT_FAILED) -> _End:
        """The end of a job that was stopped or given up, and could not be saved."""
        stopped, then = hard.giving_up or f"stopped ({hard.stop_cause})", next_launch(hard.durable)
        return hard.exit_code(exit_code) or EXIT_FAILED, f"{stopped}, but {why}; {then}"


def ended_at(reports: Collection[NodeReport], agreed: int) -> int | None:
    """The boundary at which all ranks ended; -1: by themselves; None: they did not end at one.

    It may be one before the ``agreed`` one: a replica group that waits for others makes no step.
    """
    found = {report.stopped_at for report in reports}
    return max(found) if len(found) == 1 or found <= {-1, agreed} else None


def formed(hard: MembershipHard, formation: Formation, reached: int, step: int) -> MembershipHard:
    """Record a new formation that resumes from ``step``, after the ranks got to ``reached``."""
    restore = formation.restore
    return replace(
        hard,
        durable=_durable_now(hard.durable, restore),
        incomplete=restore.version if restore.stages and restore.path else hard.incomplete,
        formation=formation,
        parents=(*hard.parents, (formation.epoch, restore.parent))[-_PARENTS_MAX:],
        seats=tuple(place.node for place in formation.places),
        racks=tuple((place.node, place.rack) for place in formation.places if place.rack),
        suspects=(),
        formations=hard.formations + 1,
        rollbacks=hard.rollbacks + (formation.in_place and not formation.regroup),
        incident=hard.incident and hard.incident.rewound(reached, step),
    )


def _durable_now(known: VersionId | None, restore: RestorePlan) -> VersionId | None:
    """The newest durable version to count on, given what a formation goes on from.

    A run that goes on from a durable version has no newer one that is any good: what was known may
    be damaged, and what is there may have been written without a launcher.
    """
    if restore.in_memory:
        return known
    return restore.version if restore.level == RestoreLevel.DURABLE else None


def unsaved_end(step: int, durable: VersionId | None, why: str) -> str:
    """How a run ended whose last version is not durable."""
    found = f"the newest checkpoint is step {durable.step}" if durable else "there is no checkpoint"
    return (
        f"every rank is done, but the end of the run, step {step}, is not saved ({found}): "
        f"{why or 'it was not captured'}; the same command recomputes the missing steps"
    )


def no_snapshots_warning(failures: Collection[RankFailure]) -> str:
    """What to tell the user if one of these ranks can't have snapshots; else ""."""
    problems = {
        FailureKind.MEMORY: "snapshots do not fit in memory",
        FailureKind.NO_MANAGER: "a snapshot manager can't start",
    }
    failure = next((one for one in failures if one.kind in problems), None)
    if failure is None:
        return ""
    return (
        f"{problems[FailureKind(failure.kind)]}, so this launch goes on without snapshots: the "
        "ranks pause to write each checkpoint, and a failure goes back to the newest checkpoint. "
        f"The cause: {failure.cause}"
    )


def saved_end(hard: MembershipHard, step: int, *, before: bool) -> str:
    """How a job ended that was stopped or given up, with ``step`` durable."""
    if hard.giving_up and hard.give_up_code != EXIT_FAILED:  # a usage error gives its own advice
        return f"{hard.giving_up}; step {step} is saved"
    if hard.giving_up:
        return f"{hard.giving_up}; step {step} is saved: run again once that is fixed"
    if before:
        return f"stopped ({hard.stop_cause}): step {step} was saved before"
    return f"stopped ({hard.stop_cause}) with step {step} saved"


def timeout_cost(hard: MembershipHard, reached: int) -> str:
    """What to add to a job's last message if its pause has timed out and steps are lost."""
    if hard.script_killed:
        return "; the script was killed when its time to exit ran out: raise launch.stop_grace_s"
    lost = max(hard.timed_out_at, reached) - (hard.durable.step if hard.durable else 0)
    text = timeout_text(lost, noticed=hard.timed_out_on_notice)
    return f"; {text}" if hard.timed_out_at >= 0 and lost > 0 else ""


def next_launch(durable: VersionId | None) -> str:
    """Where the next launch begins, for a job that ends without its newest state."""
    if durable is None:
        return "there is no checkpoint, so the next launch starts at step 0"
    return f"the next launch uses the checkpoint of step {durable.step}"


def stand_ins(
    formation: Formation, present: Collection[NodeReport], version: VersionId
) -> tuple[int, ...]:
    """The nodes that can write ``version`` after the ranks of ``formation`` have ended.

    If the ranks restored it and had no step left, a spare never held it: the node it replaced does.
    """
    members = {place.node for place in formation.places}
    others = {
        held.rank: report.node
        for report in present
        for held in report.held
        if report.node not in members and held.whole and held.version == version
    }
    return tuple(
        p.node if p.node in formation.restore.sources else others.get(p.first_rank, p.node)
        for p in formation.places
    )


def only_healed(report: NodeReport) -> bool:
    """Whether a node's ranks are beyond what they restored without having made a step."""
    return report.step > report.kept_max and not report.phases.stepped_ns

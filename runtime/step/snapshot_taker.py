"""Decides which step boundaries are described and saved, and starts their snapshots.

To *describe* a boundary is to list its tensors and copy the rest of its state, such as the RNG.
Only a described boundary can be saved, and it has to be described before the script runs on.

The *backend* takes snapshots in memory, or else writes checkpoints, and knows when a save is due.
The state machine in ``protocol/boundaries.py`` knows which boundary can still be saved.  This
module uses both, in three situations:

- At each boundary, ``at_boundary`` takes a snapshot that is due.  Otherwise it describes the
  boundary in advance if the loop may need it later, or else defers the description.
- When no further step may follow, ``keep_last`` and ``keep_pending`` snapshot the newest boundary
  after all, unless the state has changed since.
- When it is not known yet whether the loop has ended, ``set_aside`` returns what could be saved,
  and ``take_up`` goes back to that.

Boundary N is the point after N completed steps, and an *update* is an optimizer step that changes
the weights.  A *full* description lists the tensors anew, and a *quick* one reuses the previous
list.  If a boundary was not described in time, a later one with the same weights can be saved as
its *substitute*.  A ``collectives`` argument is the number of collectives that the rank had
enqueued at the boundary, or -1 if that is not known.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from ftrain.checkpoint.capture.late_tree import SmallState
from ftrain.checkpoint.tensors import GRADIENT_PREFIX, StateTensor
from ftrain.checkpoint.weak_tensor import TensorGoneError
from ftrain.comms.monitoring.telemetry import Word
from ftrain.runtime.base.own_steps import own_step
from ftrain.runtime.state.run_state import Boundary, RunState
from ftrain.runtime.step.backends.snapshots import Backend, SnapshotBackend
from ftrain.runtime.step.budget.stalls import timed
from ftrain.runtime.step.generation import Generation, note
from ftrain.runtime.step.loop_settings import LoopSettings
from ftrain.runtime.step.monitor.collective_count import collectives_enqueued
from ftrain.runtime.step.monitor.labels import labelled
from ftrain.runtime.step.observers.announcer import Announcer
from ftrain.runtime.step.protocol.boundaries import Boundaries
from ftrain.runtime.step.rollback.parking import Rollback
from ftrain.runtime.step.status import Stage, StepStatus
from ftrain.runtime.step.strategy import ReplicaStrategy

# A generation's first steps are described in any case, so state that can't be saved shows at once.
_FIRST_STEPS = 3


class SnapshotTaker:
    """Decides at which boundaries a rank saves its state, and hands that state to the backend.

    The backend takes snapshots in memory, or else writes checkpoints.  Writing a checkpoint is a
    collective, so each decision to save then has to be the same on all ranks.  Whether a periodic
    snapshot is due comes from the schedule (``budget/pacer.py``).
    """

    # These belong to one generation, and begin_generation() sets them.
    backend: Backend
    _generation: Generation
    _strategy: ReplicaStrategy

    def __init__(
        self,
        run: RunState,
        status: StepStatus,
        loop: LoopSettings,
        announcer: Announcer,
        rollback: Rollback,
    ) -> None:
        # Whether boundaries are described and saved at all, and the state of the newest one.
        self.enabled = True
        self.boundaries: Boundaries[Boundary] = Boundaries()

        # The lifecycle's other parts, which outlive a generation.
        self._run = run
        self._status = status
        self._loop = loop
        self._announcer = announcer
        self._rollback = rollback

    def begin_generation(self, generation: Generation, strategy: ReplicaStrategy) -> None:
        """Switch to a new generation's backend and replica strategy, and forget all boundaries."""
        self.boundaries = Boundaries()
        self.backend = generation.backend
        self._generation = generation
        self._strategy = strategy

    def disable(self) -> None:
        """Neither describe nor save any further boundary."""
        self.enabled = False

    @contextlib.contextmanager
    def disabled(self) -> Iterator[None]:
        """Neither describe nor save the boundaries that are reached in the block."""
        enabled = self.enabled
        self.enabled = False
        try:
            yield
        finally:
            self.enabled = enabled

    @property
    def _in_memory(self) -> bool:
        """Whether the backend takes snapshots in memory, instead of writing checkpoints.

        Saving is then no collective, so one rank may skip a snapshot without the others.
        """
        return isinstance(self.backend, SnapshotBackend)

    # ---- at each boundary

    def start_new_run(self) -> None:
        """Offer a new run's initial state to the backend, which snapshots it if a snapshot is due.

        The backend is also told which tensors will exist once the first update has created the
        optimizer state, so that it can reserve memory for them.
        """
        if self.enabled:
            self._capture()
            self.backend.expect(self._run.training.expected())

    def start_restored_run(self) -> None:
        """Snapshot the state that was just restored, in two cases where it may have no snapshot.

        - This generation has rebuilt the state of a lost pipeline stage.
        - The run has no step left, and its state may have come from another replica group.
        """
        if self._generation.rebuilds:
            # A rebuilt pipeline stage counts as lost until it has a snapshot.
            self._capture(force=True)
            self.backend.expect(self._run.training.expected())
        elif self._run.finished:
            # The state may have come from another replica group, and no step will save it.
            self._capture()

    def at_boundary(self, *, accumulated: bool, updated: bool, skipped: bool) -> int:
        """Snapshot or describe the boundary that a step has just reached, if that is needed.

        Returns how many collectives the rank has enqueued so far, or -1 if that is not known.

        Args:
            accumulated: the step has only accumulated gradients.  Its boundary is described only
                if the boundary after the newest update needs a substitute.
            updated: the step has updated the weights.  Only then may a snapshot start.
            skipped: the step's batch was skipped, and no gradient accumulation is under way.  The
                boundary is described, but gets no snapshot yet.
        """
        boundaries = self.boundaries
        in_lockstep = self._status.in_lockstep
        collectives = collectives_enqueued() if in_lockstep else -1
        updated = updated and in_lockstep
        skipped = skipped and in_lockstep
        boundaries.reached(
            self._run.step, accumulated=accumulated, updated=updated, skipped=skipped
        )
        if updated:
            self._capture(collectives)
        elif skipped:
            # It gets no snapshot yet, because the skip is taken back if the next batches fail too.
            self._describe(collectives)
        elif boundaries.needs_substitute and not self._status.left_out:
            # If no update follows, this boundary stands in for the newest one that had an update.
            self._try_describing(collectives, substitute=True)
        return collectives

    def _capture(self, collectives: int = -1, *, force: bool = False) -> None:
        """Snapshot the current boundary if a snapshot is due, or else prepare to save it later.

        ``force`` makes a snapshot due, and so does the end of the run.  Without a snapshot, the
        boundary is described now if it may be needed after the script has run on.  Otherwise its
        description is deferred.

        Nothing happens if saving is disabled, if this rank has asked for a rollback, or if an
        earlier trainer of the same script has saved this step.
        """
        run = self._run
        # A rank that has asked to roll back has a bad state, and an inherited step has a snapshot.
        if self._rollback.requested or not self.enabled or run.step == run.inherited_step:
            return
        last = run.finished or force
        in_full = last or self._status.steps_done <= _FIRST_STEPS
        in_advance = in_full or self._describes_in_advance()
        # A boundary with a full description is offered to the backend, which takes it if it is due.
        if in_full or (in_advance and not self._can_describe_quickly()):
            boundary = self._try_describing(collectives)
        elif self._generation.is_due(run.step):
            # Only the snapshot needs this description, so it counts towards the snapshot's cost.
            with timed(self.backend.stalls):
                boundary = self._try_describing(collectives)
        elif in_advance:
            self._describe_quickly(collectives)
            return
        else:
            self.boundaries.defer(run.step, collectives)
            return
        if boundary is None:
            return
        # Given the step time, the backend takes fewer snapshots of state that other groups hold.
        has_live_copy = self._strategy.has_live_copy and self._status.steps_done > 1
        step_s = self._generation.records.median_s if has_live_copy else 0.0
        self._loop.on_snapshot()
        if self._generation.snapshot(boundary, last=last, step_s=step_s):
            self.boundaries.captured()
            run.training.source = None  # this snapshot may take the restored one's place

    def _describes_in_advance(self) -> bool:
        """Whether the current boundary has to be described now, even if no snapshot is due.

        True if the loop may go on and then end before the next update, as in gradient accumulation.
        This boundary would then be the one to save, but it would be too late to describe it.  The
        answer is the same on all ranks, since saving may be a collective.
        """
        run = self._run
        if self.boundaries.expects_accumulation(run.step):
            return True
        # The run's last step may have no update, and this boundary is then the one to save.
        if run.step + 1 == run.total_steps:
            return True
        # A replica group may be stopped after its next step has begun.
        may_stop_late = self._strategy.connected and not run.data.idle
        return may_stop_late or run.ddp.joining or self._loop.may_end_late()

    # ---- describing a boundary

    def described(self) -> tuple[tuple[StateTensor, ...], SmallState] | None:
        """Return the current boundary's list of tensors and the copy of its other state.

        If the boundary has no full description yet, and the script has not run on, one is made now.
        Returns None if there is still no full description, or if the boundary was dropped.
        """
        deferred = self.boundaries.describable
        if deferred is not None and not self._rollback.requested:
            self._try_describing(deferred.collectives)
        return self._run.described

    def look_for_changes(self) -> None:
        """Check for changes that a restore can't undo, such as unfreezing a parameter.

        After such a change, earlier steps would not repeat exactly, so this forbids rolling back to
        them without a restart.  Call it before the rank saves, or waits for a rollback.
        """
        if self._status.steps_done and not self._status.discarding:
            self._rollback.obstacles.step_ended()

    def _describe(self, collectives: int, *, substitute: bool = False) -> Boundary:
        """Describe the current boundary in full, store that in :attr:`boundaries`, and return it.

        With ``substitute``, it is stored as the substitute for an earlier boundary that was missed.
        """
        run = self._run
        if not substitute:
            self.boundaries.end_deferral()
        self.look_for_changes()
        with labelled("describe_state"):
            tensors, small = run.describe(self._strategy.state())
        boundary = Boundary.now(run.step, tensors, small, collectives, self._strategy.connected)
        self.boundaries.describe(run.step, boundary)
        for call in self._announcer.observers.state_described:
            call()
        return boundary

    def _try_describing(self, collectives: int, *, substitute: bool = False) -> Boundary | None:
        """Describe the current boundary in full, store the description, and return it.

        With ``substitute``, it is stored as the substitute for an earlier boundary.  If one of the
        state's tensors was freed, this warns and returns None.  It raises TensorGoneError instead:

        - before the generation's first step is done;
        - if the ranks write checkpoints together, or there are replica groups, because others then
          depend on this rank's description.
        """
        try:
            return self._describe(collectives, substitute=substitute)
        except TensorGoneError as error:
            if not (self._in_memory and self._status.steps_done) or self._strategy.connected:
                raise
            self._announcer.warn(f"some steps get no snapshot, because {error}")
            return None

    def _can_describe_quickly(self) -> bool:
        """Whether a quick description is enough for the current boundary.

        All of these must hold:

        - The list of tensors seems unchanged.
        - Snapshots are in memory.  A quick description may prove outdated, and the rank must then
          skip the save, which it can't do in a collective.
        - There are no replica groups, which send each other full descriptions.
        """
        may_refuse = isinstance(self.backend, SnapshotBackend) and not self._strategy.connected
        return may_refuse and self._run.training.layout_seems_current()

    def _describe_quickly(self, collectives: int) -> None:
        """Store a quick description of the current boundary in :attr:`boundaries`.

        It copies what the next step may change, and reuses the previous list of tensors.  If one of
        those tensors was freed, a full description is tried instead.
        """
        run = self._run
        try:
            with labelled("describe_state"):
                boundary = Boundary.quick(run, run.step, self._strategy.state(), collectives)
        except TensorGoneError:
            # A full description reports the error.
            self._try_describing(collectives)
            return
        self.boundaries.describe_quickly(boundary.step, collectives, boundary)

    # ---- before the tensors change

    def drop_boundary(self) -> None:
        """Forget the newest boundary, so that it is not saved after its tensors have changed."""
        self.boundaries.drop()
        self._run.described = None

    def wait_for_capture(self) -> None:
        """Wait until the snapshot in progress has read the tensors, so an optimizer may write."""
        for call in self._announcer.observers.snapshot_wait_began:
            call()
        try:
            with labelled("wait_for_snapshot"):
                self.backend.barrier(self._run.step)
        finally:
            for call in self._announcer.observers.snapshot_wait_ended:
                call()

    def before_writing(self) -> None:
        """Forget the newest boundary, and wait until the snapshot in progress is complete.

        Call it before code other than an optimizer writes to the parameters between steps.
        """
        self.drop_boundary()
        self.backend.drain()

    # ---- when no step may follow

    @property
    def has_unsaved_update(self) -> bool:
        """Whether the newest update is in no snapshot or checkpoint yet.

        It is always False if saving is disabled, the generation is closed, or the ranks no longer
        take the same steps.
        """
        if not (self._status.generation_open and self._status.in_lockstep and self.enabled):
            return False
        return self.boundaries.updated_after(self._generation.page[Word.KEPT_STEP])

    @property
    def lacks_snapshot(self) -> bool:
        """Whether the newest update is unsaved, and this rank could snapshot it on its own.

        It is always False with replica groups, and where the ranks write checkpoints themselves.
        """
        return self.has_unsaved_update and not self._strategy.connected and self._in_memory

    @property
    def has_outdated_gradients(self) -> bool:
        """Whether steps have run since the newest update, whose pending gradients were not copied.

        That update's boundary can't be saved then.
        """
        boundary = self.boundaries.pending
        if boundary is None or boundary.step == self._run.step or not self.lacks_snapshot:
            return False
        return any(one.name.startswith(GRADIENT_PREFIX) for one in boundary.tensors)

    def serve_save_request(self) -> None:
        """Have the newest snapshot written as a checkpoint, if the script has called ``save()``.

        Such a request normally waits for the next boundary, so call this when none may follow.  It
        does nothing if the newest update is not in that snapshot.
        """
        if self._generation.page[Word.SAVE_STEP] and not self.has_unsaved_update:
            self._generation.checkpoint_snapshot()

    def keep_last(self) -> None:
        """Snapshot the newest boundary if it has no snapshot yet, because the loop may end here.

        This describes the boundary and calls :meth:`keep_pending`.  A ``StepObserver`` may postpone
        that call, as is needed while other ranks still train under DDP's ``join()``.
        """
        self.described()
        postponers = self._announcer.on.defers_last_snapshot
        if not any(postpones(self._keep_postponed) for postpones in postponers):
            self.keep_pending()

    def _keep_postponed(self) -> None:
        """Take the final snapshot that :meth:`keep_last` postponed, and wait until it is done."""
        self.keep_pending()
        # The observer's caller may write to the parameters next.
        self.backend.drain()
        if self._status.stage is Stage.FINISHED:
            self.backend.finish()

    def keep_pending(self) -> None:
        """Snapshot the newest boundary now if it has no snapshot yet, and then forget it.

        - If the boundary was not described in time, the user is warned, and only its substitute is
          saved, if it has one.
        - If its tensors have changed since, the user is warned, and nothing is saved.
        - If this rank has asked for a rollback, nothing is saved.

        If the agent has reported that snapshots may never be written to a checkpoint, the rank also
        writes its own checkpoint file, even for a boundary that has a snapshot already.
        """
        self.described()
        pending, captured, missed = self.boundaries.take()
        if self._rollback.requested:
            return
        if missed is not None:
            self._warn_of_missed(missed.step, pending)
        # After a lapse of protection, a snapshot may never reach a checkpoint.  The rank then
        # writes the boundary's file itself, although it was captured.
        if pending is None or (captured and not self._generation.lapsed):
            return
        # A quick description has not looked for changes yet.
        if pending.is_quick:
            self.look_for_changes()
        if not self._is_intact(pending):
            return
        pending = self._run.followed(pending)
        self._loop.on_snapshot()
        if captured:
            self._generation.write_if_asked(pending, last=True)
        else:
            self._generation.snapshot(pending, last=True)

    def _warn_of_missed(self, step: int, substitute: Boundary | None) -> None:
        """Warn that boundary ``step`` gets no snapshot, because it was not described in time.

        ``substitute`` is the later boundary that is saved instead, or None if there is none.
        """
        instead = "the run continues from an earlier one"
        if substitute is not None:
            instead = f"step {own_step(substitute.step)} takes its place, without any gradients"
        self._announcer.warn(
            f"step {own_step(step)} gets no snapshot, because the loop has gone on and then ended "
            f"without an update: {instead}. snapshot.every_steps=1 avoids that"
        )

    def _is_intact(self, boundary: Boundary) -> bool:
        """Whether ``boundary`` can still be saved, because its tensors seem not to have changed.

        If they may have changed, the user is normally told that the step gets no snapshot.
        """
        # Frozen parameters may count as unchanged where the version counters are checked below.
        frozen = self._in_memory and boundary.writes is None
        in_step = self._status.stage is Stage.IN_STEP
        if not boundary.stands(self._run.step, in_step, frozen=frozen):
            if self.lacks_snapshot:
                self._announcer.warn(
                    f"step {own_step(boundary.step)} gets no snapshot, because later steps may "
                    "have changed tensors that no optimizer owns: the run continues from an "
                    "earlier one"
                )
            return False
        # Without a snapshot manager, saving is a collective, which no rank may skip on its own.
        if not self._in_memory:
            return True
        change = self._change_since(boundary)
        if change:
            note(
                f"step {own_step(boundary.step)} gets no snapshot, because {change}: the run "
                "continues from an earlier one. snapshot.every_steps=1 avoids that"
            )
            return False
        return True

    def _change_since(self, boundary: Boundary) -> str:
        """Return a phrase that says how the tensors changed after ``boundary``; "" if none did."""
        name = boundary.written()
        if name:
            return f"{name} was written to after it, or moved"
        if not self._run.confirms(boundary):
            return "a tensor or a module was added or replaced, perhaps after it"
        return ""

    # ---- when it is not known yet whether the loop has ended

    def set_aside(self, *, after_update: bool) -> Boundaries[Boundary]:
        """Return what to save if the loop turns out to have ended here, for :meth:`take_up`.

        The result is a copy of the state machine :attr:`boundaries`, which itself is not changed.
        No collective runs, because an exception may be propagating.

        ``after_update`` says that the current step has made its update but has not ended.  The live
        state is then described in the copy, as if that step had ended.
        """
        run = self._run
        aside = self.boundaries.set_aside()
        if after_update and self._status.in_lockstep:
            step = run.step + 1
            boundary = self._describe_open_step(step)
            aside.reached(step, accumulated=False, updated=True, skipped=False)
            # An update that a GradScaler skips leaves the earlier boundary in place.
            aside.drop()
            aside.describe(step, boundary)
        return aside

    def _describe_open_step(self, step: int) -> Boundary:
        """Describe the live state as boundary ``step``, the end of a step that is still running."""
        run = self._run
        try:
            # A state_dict() of the script may read session.step.
            with run.showing_step(step):
                if self._can_describe_quickly():
                    return Boundary.quick(run, step, self._strategy.state(), -1)
                tensors, small = run.describe(self._strategy.state(), step=step)
                return Boundary.now(step, tensors, small, -1, self._strategy.connected)
        finally:
            # The run has not reached this boundary, so nothing else may use the description.
            run.described = None

    def take_up(self, aside: Boundaries[Boundary]) -> None:
        """Replace :attr:`boundaries` with ``aside``, a copy that :meth:`set_aside` has returned.

        The next save then uses the boundary that was set aside.
        """
        self.boundaries = aside

"""Decides which step boundaries are described and saved, and starts their snapshots.

The backend knows when a snapshot is due, and ``protocol/boundaries.py`` tracks which boundary can
still be saved.  This module uses both, in two situations:

- At each boundary, ``at_boundary`` takes a snapshot that is due.  Otherwise it describes the
  boundary in advance if the loop may need it later, or else does nothing.
- When no further step may follow, ``keep_last`` and ``keep_pending`` snapshot the newest boundary
  after all, unless the state has changed since.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from ftrain.checkpoint.capture.late_tree import SmallState
from ftrain.checkpoint.tensors import StateTensor
from ftrain.checkpoint.weak_tensor import TensorGoneError
from ftrain.comms.monitoring.telemetry import Word
from ftrain.runtime.base.own_steps import own_step
from ftrain.runtime.state.run_state import Boundary, RunState
from ftrain.runtime.step.backends.snapshots import Backend, SnapshotBackend
from ftrain.runtime.step.budget.stalls import timed
from ftrain.runtime.step.generation import Generation, note
from ftrain.runtime.step.loop_settings import LoopSettings
from ftrain.runtime.step.monitor.heartbeat import collectives_enqueued
from ftrain.runtime.step.monitor.labels import labelled
from ftrain.runtime.step.observers.announcer import Announcer
from ftrain.runtime.step.protocol.boundaries import Boundaries
from ftrain.runtime.step.rollback.parking import Rollback
from ftrain.runtime.step.status import Stage, StepStatus
from ftrain.runtime.step.strategy import ReplicaStrategy

# A generation's first steps are described in any case, so state that can't be saved shows at once.
_FIRST_STEPS = 3


class SnapshotTaker:
    """Decides what a rank snapshots, and when.  Without snapshots in memory it saves checkpoints.

    Saving is then a collective, so each decision to save has to be the same on all ranks.  Whether
    a periodic snapshot is due comes from the schedule (``budget/pacer.py``).
    """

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
        self.enabled = True
        self.boundaries: Boundaries[Boundary] = Boundaries()
        self._run = run
        self._status = status
        self._loop = loop
        self._announcer = announcer
        self._rollback = rollback

    def begin_generation(self, generation: Generation, strategy: ReplicaStrategy) -> None:
        """Save into a generation that has just been opened, and forget all earlier boundaries."""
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
        """Whether snapshots go to a snapshot manager, so that a rank can leave one out alone."""
        return isinstance(self.backend, SnapshotBackend)

    # ---- at each boundary

    def start_new_run(self) -> None:
        """Snapshot the initial state, and prepare the backend for the state after an update."""
        if self.enabled:
            self._capture()
            self.backend.expect(self._run.training.expected())

    def start_restored_run(self) -> None:
        """Snapshot the restored state, in the cases where it may have no snapshot yet."""
        if self._generation.rebuilds:
            # A rebuilt pipeline stage counts as lost until it has a snapshot.
            self._capture(force=True)
            self.backend.expect(self._run.training.expected())
        elif self._run.finished:
            # The state may have come from another replica group, and no step will save it.
            self._capture()

    def at_boundary(self, *, accumulated: bool, updated: bool, skipped: bool) -> int:
        """A step has ended: snapshot or describe its boundary, if that is needed.

        The step has only ``accumulated`` gradients, has ``updated`` the weights, or was ``skipped``
        between two updates.  Returns how many collectives the rank had enqueued; -1 if unknown.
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
        """Snapshot the current boundary if that is due, and else do as little as is safe."""
        run = self._run
        # A rank that has asked to roll back has a bad state, and an inherited step has a snapshot.
        if self._rollback.requested or not self.enabled or run.step == run.inherited_step:
            return
        last = run.finished or force
        in_full = last or self._status.steps_done <= _FIRST_STEPS
        in_advance = in_full or self._describes_in_advance()
        if in_full or (in_advance and not self._can_describe_quickly()):
            boundary = self._try_describing(collectives)
        elif self._generation.is_due(run.step):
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
        copied = self._strategy.has_live_copy and self._status.steps_done > 1
        step_s = self._generation.records.median_s if copied else 0.0
        self._loop.on_snapshot()
        if self._generation.snapshot(boundary, last=last, step_s=step_s):
            self.boundaries.captured()

    def _describes_in_advance(self) -> bool:
        """Whether this boundary may have to be saved after the script has gone on from it.

        Otherwise it is described only when a snapshot is due, or once the ranks have agreed to
        stop at it.  The answer is the same on all ranks, since saving may be a collective.
        """
        run = self._run
        if self.boundaries.expects_accumulation(run.step):
            return True
        # The run's last step may have no update, and this boundary is then the one to save.
        if run.step + 1 == run.total_steps:
            return True
        may_stop_late = self._strategy.connected and not run.data.idle
        return may_stop_late or run.ddp.joining or self._loop.may_end_late()

    # ---- describing a boundary

    def described(self) -> tuple[tuple[StateTensor, ...], SmallState] | None:
        """The state at the boundary that has just been reached; None if it can't be saved."""
        if (deferred := self.boundaries.describable) and not self._rollback.requested:
            self._try_describing(deferred.collectives)
        return self._run.described

    def look_for_changes(self) -> None:
        """Look for changes that no restore undoes, at a boundary that may be saved or parked at."""
        if self._status.steps_done and not self._status.discarding:
            self._rollback.obstacles.step_ended()

    def _describe(self, collectives: int, *, substitute: bool = False) -> Boundary:
        run = self._run
        if not substitute:
            self.boundaries.end_deferral()
        self.look_for_changes()
        with labelled("describe_state"):
            described = run.describe(self._strategy.state())
        boundary = Boundary.now(run.step, *described, collectives, self._strategy.connected)
        self.boundaries.describe(run.step, boundary)
        return boundary

    def _try_describing(self, collectives: int, *, substitute: bool = False) -> Boundary | None:
        """Describe the boundary.  A tensor that is gone only warns, if the rank can do without."""
        try:
            return self._describe(collectives, substitute=substitute)
        except TensorGoneError as error:
            if not (self._in_memory and self._status.steps_done) or self._strategy.connected:
                raise
            self._announcer.warn(f"some steps get no snapshot, because {error}")
            return None

    def _can_describe_quickly(self) -> bool:
        """A rank may have to refuse a quick description later, which it can't do alone in a
        collective save.  Replica groups send full descriptions to each other."""
        alone = isinstance(self.backend, SnapshotBackend) and not self._strategy.connected
        return alone and self._run.training.layout_seems_current()

    def _describe_quickly(self, collectives: int) -> None:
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
        """The tensors change, so no boundary so far can be saved."""
        self.boundaries.drop()
        self._run.described = None

    def wait_for_capture(self) -> None:
        """Before an optimizer writes: wait until the snapshot in progress has read the tensors."""
        for call in self._announcer.observers.snapshot_wait_began:
            call()
        try:
            with labelled("wait_for_snapshot"):
                self.backend.barrier(self._run.step)
        finally:
            for call in self._announcer.observers.snapshot_wait_ended:
                call()

    def before_writing(self) -> None:
        """Something other than an optimizer is about to change the parameters between steps."""
        self.drop_boundary()
        self.backend.drain()

    # ---- when no step may follow

    @property
    def has_unsaved_update(self) -> bool:
        """Whether a completed step's update could have a snapshot or checkpoint, and has none."""
        if not (self._status.generation_open and self._status.in_lockstep and self.enabled):
            return False
        return self.boundaries.updated_after(self._generation.page[Word.KEPT_STEP])

    @property
    def lacks_snapshot(self) -> bool:
        """Whether an update of a completed step is in no snapshot and in no other replica group."""
        return self.has_unsaved_update and not self._strategy.connected and self._in_memory

    def serve_save_request(self) -> None:
        """No step may follow: if the script has called ``save()``, write the newest snapshot."""
        if self._generation.page[Word.SAVE_STEP] and not self.has_unsaved_update:
            self._generation.checkpoint_snapshot()

    def keep_last(self) -> None:
        """No step follows: snapshot the newest boundary, if that was skipped and still can be."""
        self.described()
        deferring = self._announcer.on.defers_last_snapshot
        if not any(defers(self._keep_deferred) for defers in deferring):
            self.keep_pending()

    def _keep_deferred(self) -> None:
        """Take the last snapshot, which an observer has postponed."""
        self.keep_pending()
        # The observer's caller may write to the parameters next.
        self.backend.drain()
        if self._status.stage is Stage.FINISHED:
            self.backend.finish()

    def keep_pending(self) -> None:
        """Do what :meth:`keep_last` does, and let no observer postpone it."""
        self.described()
        pending, captured, missed = self.boundaries.take()
        if self._rollback.requested:
            return
        if missed is not None:
            self._warn_of_missed(missed.step, pending)
        # After a lapse, even a snapshot that was taken may never reach a checkpoint.
        if pending is None or (captured and not self._generation.lapsed):
            return
        # A quick description has not looked for changes yet.
        if pending.layout_changes is not None:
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
        instead = "the run continues from an earlier one"
        if substitute is not None:
            instead = f"step {own_step(substitute.step)} takes its place, without any gradients"
        self._announcer.warn(
            f"step {own_step(step)} gets no snapshot, because the loop has gone on and then ended "
            f"without an update: {instead}. snapshot.every_steps=1 avoids that"
        )

    def _is_intact(self, boundary: Boundary) -> bool:
        """Whether the tensors still have the values of ``boundary``.  If not, tell the user."""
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
        # Without a snapshot manager saving is a collective, which no rank may leave out alone.
        if self._in_memory and (change := self._change_since(boundary)):
            note(
                f"step {own_step(boundary.step)} gets no snapshot, because {change}: the run "
                "continues from an earlier one. snapshot.every_steps=1 avoids that"
            )
            return False
        return True

    def _change_since(self, boundary: Boundary) -> str:
        if name := boundary.written():
            return f"{name} was written to after it, or moved"
        if not self._run.confirms(boundary):
            return "a tensor or a module was added or replaced, perhaps after it"
        return ""

    # ---- when it is not known yet whether the loop has ended

    def set_aside(self, *, after_update: bool) -> Boundaries[Boundary]:
        """What could be saved if the loop ended here.

        ``after_update``: a step is open and its update is complete, so its end can be saved.
        Nothing is changed, and no collective runs, because an error may be on its way.
        """
        run = self._run
        aside = self.boundaries.set_aside()
        if after_update and self._status.in_lockstep:
            step = run.step + 1
            boundary = self._describe_open_step(step)
            aside.reached(step, accumulated=False, updated=True, skipped=False)
            aside.describe(step, boundary)
        return aside

    def _describe_open_step(self, step: int) -> Boundary:
        """Describe the live state as boundary ``step``, the end of the step that is still open."""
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
        """Save from the boundaries that :meth:`set_aside` has returned, and from no later ones."""
        self.boundaries = aside

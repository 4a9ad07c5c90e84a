"""The stages of a rank's training loop: open a generation, begin and end steps, stop or finish.

``status.py`` has the diagram of the stages.  :class:`ftrain.Session` checks the order of the calls
and builds its loops on them.  The lifecycle leaves the other jobs of a step to these parts:

- ``SnapshotTaker`` decides what to snapshot, and when.
- ``OptimizerHooks`` guards and counts the steps of optimizers and loss scalers.
- ``StepRecorder`` times a step, writes its record and checks its loss.
- ``BadStateGuard`` rolls back or raises if the state is bad, and ``Rollback`` does so in place.
- ``Announcer`` passes events to the observers, phases to the watchdog and warnings to the user.
- ``LoopSettings`` describes the loop, and ``BookkeepingTimer`` measures ftrain's own work.

Boundary N is the point after N completed steps.  A step is *open* from ``begin_step`` until
``end_step``.  An *update* is an optimizer step that changes the weights.  A step is *left out* if
it trains on nothing: either its batch is skipped, or this replica group is *idle* in it because it
is slower than the others.  The *fleet* is the set of all replica groups, and the *strategy*
synchronises this group with them.  A *rollback* returns to an earlier saved state, because the
present one is *bad*, as after a NaN.  It is *in place* if the process is not restarted for it.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from operator import attrgetter
from typing import Any, NoReturn

from ftrain.checkpoint.capture.late_tree import SmallState
from ftrain.checkpoint.tensors import StateTensor
from ftrain.comms.environment import RankEnvironment
from ftrain.comms.errors import RestoreError, RunEndedError, SessionError
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base.failures import recorded
from ftrain.runtime.base.patching.switches import failed
from ftrain.runtime.base.stop_signals import STOPS
from ftrain.runtime.state.data.skips import Skips
from ftrain.runtime.state.imported import IMPORTED
from ftrain.runtime.state.run_state import Boundary, RunState
from ftrain.runtime.state.user.kept import KEPT
from ftrain.runtime.step.bad_state import BadStateGuard
from ftrain.runtime.step.batch import Batch, BatchPolicy
from ftrain.runtime.step.budget.bookkeeping import BookkeepingTimer
from ftrain.runtime.step.budget.stalls import Stall
from ftrain.runtime.step.generation import Generation, note
from ftrain.runtime.step.loop_settings import LoopSettings, unknown_loop
from ftrain.runtime.step.monitor.labels import labelled
from ftrain.runtime.step.observers.announcer import Announcer
from ftrain.runtime.step.observers.base import Events, standard_observers
from ftrain.runtime.step.optimizer_hooks import OptimizerHooks
from ftrain.runtime.step.protocol.boundaries import Boundaries
from ftrain.runtime.step.rollback.parking import Rollback
from ftrain.runtime.step.rollback.replacement import RankReplacement
from ftrain.runtime.step.skipped.dry_runs import DryRuns
from ftrain.runtime.step.snapshot_taker import SnapshotTaker
from ftrain.runtime.step.status import (
    BETWEEN_STEPS,
    FINISHED,
    IN_STEP,
    NEW,
    STOPPED,
    Stage,
    StepStatus,
)
from ftrain.runtime.step.step_recorder import StepRecorder
from ftrain.runtime.step.strategy import StopRequested, StrategyContext, strategy_for
from ftrain.runtime.step.unregistered import UnregisteredOptimizers

# The user is warned after this many steps without any optimizer.step().
_UNSTEPPED_WARNING = 100

_Described = tuple[tuple[StateTensor, ...], SmallState]


def no_batch() -> NoReturn:
    """Raise StopIteration, as a data loader does that has no batch left.

    Passed to ``begin_step`` as ``draw``, it makes that method return False without a step.
    """
    raise StopIteration


def _of_part(path: str) -> Any:
    """Return a property that forwards reads and writes to a nested attribute of the lifecycle.

    For example, if ``path`` is ``"_status.stage"``, the property stands for ``self._status.stage``.
    Reading the property costs no Python call.
    """
    part, name = path.split(".")

    def assign(lifecycle: object, value: Any) -> None:
        setattr(getattr(lifecycle, part), name, value)

    return property(attrgetter(path), assign)


class StepLifecycle:
    """Takes a rank through its steps, in one :class:`Generation` after another.

    The run's state and the parts that this module's docstring lists outlive a generation.  The
    replica strategy and the observers are created anew for each generation.
    """

    # The stage, and the members of the parts that ``observers/views.py`` offers to observers.
    stage: Stage = _of_part("_status.stage")
    skipping: bool = _of_part("_status.skipping")
    discarding: bool = _of_part("_status.discarding")
    in_lockstep: bool = _of_part("_status.in_lockstep")
    stepped: bool = _of_part("_hooks.stepped")
    updated: bool = _of_part("_hooks.updated")
    in_step_body: bool = _of_part("_hooks.in_step_body")
    optimizer_steps: int = _of_part("_hooks.optimizer_steps")
    graphed: bool = _of_part("_hooks.graphed")
    logged: dict[str, Any] = _of_part("_recorder.logged")
    ledger: dict[str, Any] = _of_part("_recorder.ledger")
    flush_each_record: Callable[[], None] = _of_part("_recorder.flush_each_record")
    captures: bool = _of_part("snapshots.enabled")
    disable_captures: Callable[[], None] = _of_part("snapshots.disable")
    described: Callable[[], _Described | None] = _of_part("snapshots.described")
    keep_last: Callable[[], None] = _of_part("snapshots.keep_last")
    hooks_ns: int = _of_part("_timer.hooks_ns")
    time_bookkeeping: Callable[[list[Stall] | None], None] = _of_part("_timer.time_into")
    observers: Events = _of_part("_announcer.observers")
    set_phase: Callable[[Phase], None] = _of_part("_announcer.set_phase")
    in_phase: Callable[[Phase], AbstractContextManager[None]] = _of_part("_announcer.in_phase")
    warn: Callable[[str], None] = _of_part("_announcer.warn")

    def __init__(
        self,
        environment: RankEnvironment,
        run: RunState,
        batch: Batch,
        replicas: str | None,
        scaler: Any,
        in_place: RankReplacement | None = None,
    ) -> None:
        # What the Session was given.
        self.run = run
        self._batch_settings = batch
        self._replicas = replicas

        # Whether close() was called, and the script's callbacks for a change of replica groups.
        self.closed = False
        self.on_membership_change: list[Callable[[], None]] = []

        # The parts, whose jobs the module's docstring lists.  They share the status.
        status = StepStatus()
        announcer = Announcer(status, run.training.rank)
        self._status = status
        self._announcer = announcer
        self.skips = Skips(run.data)
        self.loop = LoopSettings()
        self._timer = BookkeepingTimer()
        self._recorder = StepRecorder(run, status, announcer)
        self.rollback: Rollback = Rollback(self, in_place)
        self.snapshots = SnapshotTaker(run, status, self.loop, announcer, self.rollback)
        world_size = run.training.world_size
        self.guard = BadStateGuard(status, announcer, self.rollback, self.snapshots, world_size)
        self._hooks = OptimizerHooks(
            run,
            status,
            loop=self.loop,
            announcer=announcer,
            snapshots=self.snapshots,
            skips=self.skips,
            obstacles=self.rollback.obstacles,
            timer=self._timer,
            stop=self._stop,
        )

        # Opening the first generation restores the state, and creates the remaining fields.
        self._open(self.rollback.replacement.first_environment(environment), first=True)
        self._hooks.install(scaler)
        self._others = UnregisteredOptimizers(self, self._hooks.before_step, self._hooks.after_step)
        self._get_ready()
        if self.rollback.obstacles.warming_up:
            self.discard_steps()

    # ---- generations

    def _open(self, environment: RankEnvironment, *, first: bool) -> None:
        """Create a generation with its observers and strategy, and restore the run's state.

        ``environment`` holds the restore plan, which says what to restore.  ``first`` is True for
        the Session's first generation, the only one that may have nothing to restore.
        """
        self._status.reset()
        self._hooks.reset()
        self._recorder.reset()
        self.restoring = True
        self.batch: Any = None
        # The script exits with this code after a stop.
        self.exit_code = 0
        self.generation: Generation = Generation(environment, self.run.total_steps or 0)
        self._announcer.begin_generation(self.generation, Events(standard_observers(self)))
        self.set_phase(Phase.RESTORING)
        context = StrategyContext(
            self.run,
            self._batch_settings,
            lambda: self.in_phase(Phase.FLEET),
            lambda: self.stopping,
            note,
            self.snapshots.before_writing,
        )
        self.strategy = strategy_for(context, environment, self._replicas)
        self._hooks.use_strategy(self.strategy)
        self.generation.open(lambda: self.in_phase(Phase.SAVING))
        self._status.generation_open = True
        self.snapshots.begin_generation(self.generation, self.strategy)
        self._recorder.write_to(self.generation.records)
        self._restore(first)
        self._groups = self.strategy.groups
        self._plan_skips()
        self._status.stage = NEW
        self.restoring = False

    def _plan_skips(self) -> None:
        """Prepare to skip the bad batches that the restore plan lists, when the loop reaches them.

        Replica groups can't skip batches.  With them, this raises SessionError if the plan lists
        any batch, or if the configuration allows skipping.
        """
        plan = self.generation.plan
        batch = self._batch_settings
        accumulate = 1 if batch.policy is BatchPolicy.CONSTANT else batch.accumulate
        self.skips.begin(plan.skips if plan is not None else (), self.run.step, accumulate)
        self._dry_runs = DryRuns(self)
        self._hooks.use_dry_runs(self._dry_runs)
        numerics = self.generation.environment.config.numerics
        if self.strategy.connected and (self.skips.planned or numerics.skips_max):
            raise SessionError(
                "replica groups can't skip batches, because each would decide alone: launch "
                "without numerics=skip and --skip, and leave the batch out in the script"
            )

    def _restore(self, first: bool) -> None:
        """Restore the run's state, join the fleet if there is one, and report the starting step.

        Only the ``first`` generation may begin a new run; a later one raises RestoreError if there
        is nothing to restore.  The process exits with code 0 if the other replica groups have
        already finished the run.
        """
        for call in self._announcer.on.before_restore:
            call()
        with self.rollback.replacement.restoring(), labelled("restore"):
            small = self.generation.restore(
                self.run,
                lambda: self.in_phase(Phase.UNTRACKED),
                self._announcer.on.tensors_restored,
                alone=self.rollback.replacement.alone,
            )
        if not first and (small is None or IMPORTED in small):
            raise RestoreError(
                "there is no snapshot or checkpoint of this run to restore, and a process that has "
                "trained can't return to the initial state: restart it"
            )
        for call in self._announcer.on.restored:
            call()
        restored_step = self.run.step
        try:
            self.strategy.join((small or {}).get("fleet", {}))
        except RunEndedError as error:
            self._leave_ended_run(error)
            # The script must not go on with its outdated model.
            raise SystemExit(0) from None
        # Joining may have loaded the state of another replica group.
        self.run.training.finish_load()
        self.run.training.owner.joined(moved=self.run.step != restored_step)
        self.generation.report_start(self.run.step, saved=False)

    def _get_ready(self) -> None:
        """Tell the observers and the watchdog that the restore is over, and start the heartbeat."""
        for call in self._announcer.on.ready:
            call()
        self.set_phase(Phase.UNTRACKED)
        self.generation.start_heartbeat()

    def close_generation(self) -> None:
        """Leave the current generation, with no further snapshot, and release all that it holds.

        An open step is abandoned.  No step runs until :meth:`open_generation`.
        """
        if not self._status.generation_open:
            return
        self._status.generation_open = False
        self.abandon_step()
        self.snapshots.drop_boundary()
        self._status.stage = STOPPED
        self.batch = None
        self.strategy.close()
        self.generation.flush()
        self._announcer.end_generation()
        STOPS.forget_loop()
        self.generation.close()

    def discard_steps(self) -> None:
        """Keep all further steps of this generation out of snapshots and step records.

        The steps still run, but the observers no longer hear of them.  Call it, from any thread,
        when the rank's collectives will return wrong values from now on.
        """
        self._status.discarding = True
        self._announcer.mute()
        self.generation.discard()
        for call in self.observers.discarding:
            call()

    def open_generation(self, environment: RankEnvironment) -> None:
        """Open the next generation in this process, and restore saved state into the live objects.

        ``environment`` holds the restore plan, which says what to restore.  Every rank has to call
        this, after :meth:`close_generation`.  The rank, the world size and the process group
        objects stay the same.  A loop over ``steps()`` continues at the restored step, but a loop
        over ``epochs()`` has to be entered again.

        Raises RestoreError, and leaves the live state unusable, if nothing can be restored.
        """
        if self._status.generation_open or self.closed:
            raise SessionError("a generation can be opened only after close_generation()")
        training = self.run.training
        if (environment.rank, environment.world_size) != (training.rank, training.world_size):
            raise SessionError("a process can't change its rank or world size: restart it")
        if self.graphed:
            raise SessionError(
                "a restore replaces the optimizer state that the script's CUDA graph writes to: "
                "restart the process"
            )
        self.run.discard_step()
        self._open(environment, first=False)
        self._get_ready()

    # ---- steps

    def start(self) -> None:
        """Prepare for the generation's first step, and tell the observers that the loop starts.

        A new run offers its initial state for a snapshot, and a restored run gets its saved RNG
        state back.  The stage goes from NEW to BETWEEN_STEPS.  In any other stage nothing happens.
        """
        run = self.run
        if self._status.stage is not NEW:
            return
        self._status.stage = BETWEEN_STEPS
        run.seeding.observe(self.skips.source())
        resumed = run.random is not None and run.step > 0
        self._warn_if_any(KEPT.start(resumed=resumed, found=run.found.restored_names))
        run.training.hyperparameters.keep_edits(last=True)
        run.seeding.observe_kept()
        self._warn_if_any(run.training.end_set_up())
        for call in self._announcer.on.loop_started:
            call()
        run.hooks.start(self.warn)
        self._warn_if_any(run.training.replication_notice())
        if self._status.discarding:
            return
        if run.random is None:
            self.snapshots.start_new_run()
        else:
            run.continue_random(self.skips.source())
            self.snapshots.start_restored_run()

    def _warn_if_any(self, notice: str | None) -> None:
        if notice:
            self.warn(notice)

    def start_counting_at(self, step: int) -> None:
        """Make a new run count its steps and updates from ``step``, and treat that step as saved.

        A framework's integration calls it, because the framework may have loaded a checkpoint of
        its own.
        """
        self.run.step = self.run.step_offset + step
        self.run.updates = step
        self.generation.report_start(self.run.step, saved=True)

    def begin_step(self, draw: Callable[[], Any]) -> bool:
        """Fetch a batch with ``draw`` into :attr:`batch`, open a step for it, and return True.

        Returns False, with no step open, if all steps are done, ``draw`` raised StopIteration, or
        the run has stopped.

        A step that is left out is normally ended here, and the next one begins.  It stays open if
        the caller's loop skips batches itself, or if the script fetches them in the loop's body.
        """
        status = self._status
        # A step that is left out ends here without its body, unless the loop enters such steps or
        # the body is needed as a dry run.
        while self._begin_step(draw):
            if status.left_out and not status.idle:
                self.warn(self.skips.notice(self.run.step))
            if self.loop.enters_skips:
                return True
            if not status.left_out:
                if self.skips.planned:
                    self._dry_runs.begin()
                return True
            if not (status.idle or status.discarding) and self._dry_runs.is_needed():
                self._dry_runs.begin()
                return True
            self.end_step()
            if status.stage is not BETWEEN_STEPS:
                break
        return False

    @property
    def idle_update(self) -> bool:
        """Whether this replica group was idle in the last step, while the others made an update."""
        return self._status.idle and self.run.step % self._batch_settings.accumulate == 0

    def _begin_step(self, draw: Callable[[], Any]) -> bool:
        """Fetch a batch with ``draw``, open a step, tell the observers, and return True.

        The step may be one that is left out.  Returns False, with no step opened, if the run has
        finished or stopped, or if ``draw`` raised StopIteration.
        """
        if self._status.stage is NEW:
            self.start()
        # An optional feature has turned itself off after an error, so its observer has to go.
        if failed:
            self.observers.close(only_failed=True)
        self.rollback.replacement.before_step()
        if not self.may_continue():
            return False
        try:
            # A replica group may wait for the others here, and a stop request may come meanwhile.
            waits = self.strategy.connected
            if waits:
                self.generation.report_waiting(self.run.step)
            self.strategy.begin_step()
            if waits:
                self.generation.report_waiting(None)
                if not self.may_continue():
                    return False
            self.batch = self._load(draw)
            self.strategy.before_forward()
        except StopIteration:
            # The failed draw has changed the data position, unless that is at an epoch's start.
            if self.run.data.index > 0:
                self.snapshots.boundaries.script_ran()
            return False
        except StopRequested:
            self._stop()
            return False
        except RunEndedError as error:
            self._leave_ended_run(error)
            return False
        timer = self._timer
        began_ns = timer.cpu_ns()
        self._status.stage = IN_STEP
        self._hooks.step_began()
        self.snapshots.boundaries.script_ran()
        self.run.training.release()
        now_ns = time.monotonic_ns()
        self._recorder.clock.begin(now_ns)
        for call in self._announcer.on.step_began:
            call(now_ns)
        timer.hooks_ns += timer.cpu_ns() - began_ns
        return True

    def _load(self, draw: Callable[[], Any]) -> Any:
        """Fetch the next step's batch with ``draw``, and return it.

        It first records in the status whether that step is left out.  The observers are told
        before and after the fetch.
        """
        status = self._status
        began_ns = time.monotonic_ns()
        try:
            for call in self._announcer.on.before_batch:
                call()
            status.idle = self.run.data.idle
            skipped = self.skips.due(self.run.step) if self.skips.planned else False
            status.left_out = status.idle or skipped
            batch = self.skips.draw(draw, discard=status.left_out)
        finally:
            for call in self._announcer.on.after_batch:
                call()
        self._recorder.clock.charge(began_ns)
        return batch

    @recorded
    def end_step(self, before_snapshot: Callable[[], None] | None = None) -> None:
        """End the open step: count it, write its record, and start a snapshot if one is due.

        ``before_snapshot`` is called between the record and the snapshot.  Only a step with an
        update gets a snapshot.  If an observer finds the state bad, the rank rolls back or raises.

        If the strategy or an observer wants the step repeated, it is closed without being counted.
        After :meth:`discard_steps`, the step is closed and only the step number advances.
        """
        run = self.run
        status = self._status
        hooks = self._hooks
        timer = self._timer
        # A stop inside the step, or a new generation, has ended the step already.
        if status.stage in (STOPPED, NEW):
            return
        began_ns = timer.cpu_ns()
        self.skips.close_step()
        if self.skips.planned:
            self._dry_runs.end()
            # The body of a skipped step has logged the values of the bad batch.
            if status.left_out:
                self._recorder.forget_logged()
        if status.discarding:
            status.stage = BETWEEN_STEPS
            self.batch = None
            # The number advances, because the script may step its optimizer in some steps only.
            run.step += 1
            return
        # A CUDA graph calls no hook that would have counted its update.
        if hooks.stepped and not hooks.update_counted:
            hooks.count_update()
        if run.training.gradients.is_unsettled:
            run.training.gradients.settle()
        # The GPU has this step's work queued, so a wait for the previous step leaves it busy.
        if self.generation.records.values_in_flight:
            self._recorder.await_previous()
        on = self._announcer.on
        now_ns = time.monotonic_ns()
        status.stage = BETWEEN_STEPS
        self.batch = None
        run.described = None
        for call in on.body_ended:
            call()
        timer.hooks_ns += timer.cpu_ns() - began_ns
        if not self.strategy.end_step():
            return
        if on.repeats_update and any(call() for call in on.repeats_update):
            self._recorder.forget_logged()
            return
        run.step += 1
        status.steps_done += not status.left_out
        if status.idle and self.idle_update and run.updates is not None:
            run.updates += 1
        self.skips.counted(run.step, stepped=hooks.stepped, skipped=status.left_out)
        record = timer.measured("record_step", self._recorder.record)
        record(now_ns, stepped=hooks.stepped)
        if before_snapshot is not None:
            before_snapshot()
        self.strategy.at_boundary()
        if self._groups != self.strategy.groups:
            self._groups = self.strategy.groups
            for callback in self.on_membership_change:
                callback()
        if timer.measured("step_boundary", self._at_boundary)(now_ns):
            self._recorder.clock.charge(now_ns)
        # If nothing is known about the loop, any code may run next and change the state.
        if self.loop.may_end_late is unknown_loop:
            self.snapshots.boundaries.script_ran()

    def _at_boundary(self, now_ns: int) -> bool:
        """After a step, start a snapshot if one is due, and tell the observers that the step ended.

        Returns True, unless an observer finds the state bad.  The step's end is then not announced:
        this method requests a rollback in place and returns False, or raises if that is impossible.
        """
        status = self._status
        for call in self._announcer.on.before_snapshot:
            call()
        # The snapshot starts before ``step_ended`` shows the agent that the boundary was reached.
        collectives = self.snapshots.at_boundary(
            accumulated=not (self._hooks.stepped or status.left_out),
            updated=self._hooks.stepped or (status.idle and self.idle_update),
            skipped=status.left_out and self.skips.between_updates(self.run.step),
        )
        if self.guard.rolls_back(last=self.run.finished):
            return False
        if status.steps_done == _UNSTEPPED_WARNING:
            self._hooks.warn_if_never_stepped()
        for call in self._announcer.on.step_ended:
            call(now_ns, collectives)
        return True

    def abandon_step(self) -> None:
        """Close the open step, if there is one, without counting, recording or saving it."""
        if self._status.stage is IN_STEP:
            self._dry_runs.abandon()
            self._status.stage = BETWEEN_STEPS
            self.batch = None

    # ---- saving outside the schedule

    def request_checkpoint(self) -> None:
        """Ask for a checkpoint of the current boundary or a later one.

        During a step, this only records the request.  Between steps or after the loop, it also
        snapshots the newest update if that is unsaved, waits for the snapshot, and asks for it to
        be written as a checkpoint, because no further step may come.
        """
        self.generation.request_checkpoint(self.run.step + (self.stage is not BETWEEN_STEPS))
        # Outside a step it is not certain that another boundary follows.
        if self.stage in (BETWEEN_STEPS, FINISHED):
            self.keep_update()
            self.generation.backend.drain()
            self.snapshots.serve_save_request()

    def keep_update(self) -> None:
        """Snapshot the boundary after the newest update, if that update is not saved yet.

        It does nothing with replica groups, or if the ranks write checkpoints themselves.

        All ranks call it before code that may change the state and then end the run, such as an
        evaluation.  The caller must make sure that an open step has not changed the state yet.
        """
        if self.snapshots.lacks_snapshot and self.snapshots.boundaries.holds_update:
            self.snapshots.boundaries.drop_substitute()
            # An open step has changed nothing yet, so the snapshot is taken as if between steps.
            stage = self._status.stage
            self._status.stage = BETWEEN_STEPS
            try:
                self.snapshots.keep_last()
            finally:
                self._status.stage = stage

    def stop_snapshots(self) -> None:
        """Save no further boundary in this generation.

        It is called when the ranks take different numbers of steps, as under DDP's ``join()``.
        """
        self._status.in_lockstep = False
        self.snapshots.drop_boundary()

    # ---- loops that the script leaves

    def loop_left(self) -> None:
        """Record that the training loop is over, and remove the loop's callbacks from :attr:`loop`.

        From now on, the newest boundary can be saved only if its RNG state and data position were
        copied earlier, because the code after the loop may change them.
        """
        self.loop.forget_callbacks()
        self.snapshots.boundaries.script_ran()

    def break_off(self) -> None:
        """Abandon any open step, save the newest update, and wait until its snapshot is complete.

        This is for a script that has left its loop, and may never call ``close``.  A state that an
        observer finds bad is not saved.  If the ranks write checkpoints themselves, saving is a
        collective, so all of them have to call this.
        """
        self.abandon_step()
        boundaries = self.snapshots.boundaries
        if boundaries.holds_update and not self.guard.rolls_back(last=True, stopping=True):
            boundaries.drop_substitute()
            self.snapshots.keep_last()
            self.generation.backend.drain()

    def take_up(self, aside: Boundaries[Boundary]) -> None:
        """Make the next save use the state from the moment when the script left its loop.

        ``aside`` holds that state, and comes from ``SnapshotTaker.set_aside``.  If the script left
        a step after its update, that step is now ended and counted.  Any other open step is
        abandoned.  This saves nothing itself.  Call it once it is certain that the loop is over.
        """
        if aside.updated_after(self.run.step):
            # The live state has moved on since, so it must not be saved as that step's.
            with self.snapshots.disabled():
                self._status.stage = IN_STEP
                self.end_step()
        self.abandon_step()
        self.snapshots.take_up(aside)

    def pass_loop(self) -> None:
        """Go through the start and the end of a training loop without running a step.

        This is for a restored run whose script had already left its loop.  The observers still run
        the checks that they make when a loop starts and before it finishes.
        """
        self.begin_step(no_batch)
        for call in self._announcer.on.before_finish:
            call()

    # ---- ending

    @property
    def stopping(self) -> bool:
        """Whether a graceful stop was requested."""
        paused = self.generation.pause_requested and not self.rollback.pending
        return paused or self.generation.backend.stop_asked

    def may_continue(self) -> bool:
        """Return whether another step may begin, after carrying out any pending rollback or stop.

        If the agent has requested a pause, this waits until the ranks have agreed where to stop.
        If they stop at the current boundary, the rank saves it, and the result is False.  The
        result is also False if all steps are done, or if the stage is not BETWEEN_STEPS.

        If a gradient accumulation has written to the pending gradients of the newest update, that
        update can't be saved any more, and the stop waits for the next one.
        """
        if self._status.stage is BETWEEN_STEPS and self.rollback.pending:
            self.snapshots.look_for_changes()
            self.rollback.at_boundary(last=self.run.finished)
        # A rollback has replaced the generation and the step, so they are read after it.
        generation = self.generation
        step = self.run.step
        if self._status.stage is not BETWEEN_STEPS or self.run.finished:
            return False
        if generation.backend.stop_here(step):
            self.exit_code = generation.backend.stop(step)
            self.snapshots.drop_boundary()
            self._stop()
            return False
        if generation.pause_requested and not self.rollback.pending:
            # The script's signal handlers may run during the wait, and change the state.
            self.snapshots.described()
            self.set_phase(Phase.HOLDING)
            if self._status.stops_after_update or generation.wait_for_stop(step):
                self._status.stops_after_update = self.snapshots.has_outdated_gradients
                if not self._status.stops_after_update:
                    if not self.guard.rolls_back(last=True, stopping=True):
                        self._stop()
                    return False
        self._announcer.set_phase(Phase.BOUNDARY)
        return True

    def finish(self, *, complete: bool = True, paused: bool = False) -> None:
        """End the loop after its last step: save the state, and leave the fleet.

        The stage goes from BETWEEN_STEPS to FINISHED, and in any other stage nothing happens.  If
        an observer finds the state bad, the rank rolls back or raises instead.

        Args:
            complete: the run has reached its end, so all replica groups finish together.  It is
                False if the script closes the Session earlier.
            paused: don't record the run as ended, because the next launch is to continue it.
        """
        if self.stage is not BETWEEN_STEPS:
            return
        self.run.ended = complete and not paused
        # A run that is this short has not reached the step at which that warning is given.
        if self._status.steps_done == self.run.own_step < _UNSTEPPED_WARNING:
            self._hooks.warn_if_never_stepped()
        if self.guard.rolls_back(last=True):
            return
        for call in self._announcer.on.before_finish:
            call()
        self.snapshots.keep_last()
        self.snapshots.serve_save_request()
        if complete:
            self.generation.backend.drain()
            self.strategy.finish()
        # A rank that has to roll back in place does not finish, because its loop will go on.
        if not (self.rollback.interrupted and self.rollback.obstacles.in_loop):
            self._status.stage = FINISHED
            self.leave()
            KEPT.clear()
            if complete and not paused:
                STOPS.forget_loop()
            STOPS.forward()

    def leave(self) -> None:
        """Clean up after the loop: leave the fleet, and complete the snapshot in progress.

        An open step is abandoned, and the step records are flushed.  The phase that the watchdog
        sees becomes FINISHED, unless it is STOPPED already.
        """
        if not self._status.generation_open:
            return
        self.rollback.leave()
        # A step that has not ended may have changed anything.
        if self.stage is IN_STEP:
            self.snapshots.drop_boundary()
            self.abandon_step()
        self.strategy.close()
        self.generation.flush()
        if self.generation.phase is not Phase.STOPPED:
            self.set_phase(Phase.FINISHED)

    def close(self) -> None:
        """Shut down for good: call :meth:`leave`, close the observers, and remove the hooks.

        It also closes the backend and the step records.
        """
        self.closed = True
        self.leave()
        self.observers.close()
        self._hooks.remove()
        # finish() has cleared the kept variables, so any that exist now may be the next Session's.
        if self.stage is not FINISHED:
            KEPT.clear()
        if self._status.generation_open:
            self.generation.end_training()

    def _stop(self) -> None:
        """Carry out a stop request: save the newest boundary if possible, and end the loop."""
        self.snapshots.boundaries.drop_substitute()
        self.snapshots.keep_pending()
        self._end_early(Phase.STOPPED)

    def _leave_ended_run(self, error: RunEndedError) -> None:
        """Stop without saving, because the other replica groups have finished the run."""
        self.warn(f"{error}: this one came back too late, with nothing left to do")
        self.generation.report_nothing_left(self.run.step)
        self._end_early(Phase.FINISHED)

    def _end_early(self, phase: Phase) -> None:
        """End the loop before its last step: leave the fleet, complete the snapshot in progress.

        The stage becomes STOPPED, and ``phase`` is reported to the watchdog.  Finally this calls
        the loop's ``on_stop`` callback, which may raise.
        """
        self._status.stage = STOPPED
        self.strategy.close()
        self.generation.flush()
        self.set_phase(phase)
        STOPS.forget_loop()
        if self.loop.on_stop is not None:
            self.loop.on_stop()

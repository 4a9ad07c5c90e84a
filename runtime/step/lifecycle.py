"""The life of a training step: begin, optimizer hooks, end, snapshot, and graceful stops.

::

    NEW ─ start ─► BETWEEN_STEPS ─ begin_step ─► IN_STEP ─ end_step ─► BETWEEN_STEPS
                   BETWEEN_STEPS ─ finish ─► FINISHED        any ─ stop request ─► STOPPED
    any ─ close_generation ─► STOPPED ─ open_generation ─► NEW

:class:`ftrain.Session` checks the order of the calls and builds its loops on them.
"""

from __future__ import annotations

import contextlib
import copy
import time
from collections.abc import Callable, Iterator
from enum import Enum, auto
from typing import Any, NoReturn, TypeVar

import torch
import torch.distributed as dist

from ftrain._compat import moved_names
from ftrain.checkpoint.capture.late_tree import SmallState
from ftrain.checkpoint.device import in_cuda_graph
from ftrain.checkpoint.tensors import StateTensor
from ftrain.checkpoint.weak_tensor import TensorGoneError
from ftrain.comms.environment import RankEnvironment
from ftrain.comms.errors import NumericsError, RestoreError, RunEndedError, SessionError
from ftrain.comms.monitoring.telemetry import Word
from ftrain.comms.protocol.messages import FailureKind
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base.failures import recorded
from ftrain.runtime.base.patching.catalog import SESSION
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.base.patching.switches import failed
from ftrain.runtime.base.rank_process import launcher
from ftrain.runtime.base.stop_signals import STOPS
from ftrain.runtime.state.data.skips import Skips
from ftrain.runtime.state.imported import IMPORTED
from ftrain.runtime.state.kept import KEPT
from ftrain.runtime.state.loss_watch import has_bad_values
from ftrain.runtime.state.random_state import set_random_state
from ftrain.runtime.state.run_state import Boundary, RunState
from ftrain.runtime.step.backends.snapshots import Backend, SnapshotBackend
from ftrain.runtime.step.batch import Batch, BatchPolicy
from ftrain.runtime.step.budget.stalls import Stall, timed
from ftrain.runtime.step.generation import Generation, note
from ftrain.runtime.step.monitor.heartbeat import collectives_enqueued
from ftrain.runtime.step.monitor.labels import is_profiling, labelled
from ftrain.runtime.step.monitor.records import StepRecords, number_if_at_hand
from ftrain.runtime.step.monitor.step_clock import StepClock
from ftrain.runtime.step.observers.base import Events, standard_observers
from ftrain.runtime.step.protocol.boundaries import Boundaries
from ftrain.runtime.step.rollback.parking import Rollback
from ftrain.runtime.step.rollback.replacement import RankReplacement
from ftrain.runtime.step.skipped.dry_runs import DryRuns
from ftrain.runtime.step.strategy import StopRequested, StrategyContext, strategy_for
from ftrain.runtime.step.unregistered import UnregisteredOptimizers

_Result = TypeVar("_Result")

_UNSTEPPED_WARNING = 100  # steps without any optimizer.step() before a warning
_ORIGIN_TIMEOUT_S = 3.0
_FIRST_STEPS = 3  # are described in any case, so that state that can't be saved shows at once


class Stage(Enum):
    """Where the training loop is."""

    NEW = auto()
    BETWEEN_STEPS = auto()
    IN_STEP = auto()
    FINISHED = auto()
    STOPPED = auto()


def _unknown_loop() -> bool:
    """The default of ``may_end_late``: any code may run between two steps, or end the loop."""
    return True


def no_batch() -> NoReturn:
    """A ``draw`` for a loop that is to end without another step."""
    raise StopIteration


class StepLifecycle:
    """Takes a rank through its steps, in one :class:`Generation` after another.

    The run's state and the optimizer hooks outlive a generation.  The replica strategy and the
    observers, which hold all other features, are created anew for each.
    """

    def __init__(
        self,
        environment: RankEnvironment,
        run: RunState,
        batch: Batch,
        replicas: str | None,
        scaler: Any,
        in_place: RankReplacement | None = None,
    ) -> None:
        self.run = run
        self.closed = False
        self.on_stop: Callable[[], None] | None = None
        self.on_membership_change: list[Callable[[], None]] = []
        self.enters_skips = False
        self.skips = Skips(run.data)
        self.overlap_closures = False
        self.captures = True
        self.may_end_late: Callable[[], bool] = _unknown_loop
        self.on_update: Callable[[], None] = lambda: None
        self.flush_records = False
        self.graphed = False  # the optimizer's step is part of a CUDA graph, and calls no hook
        self.bookkeeping: list[Stall] | None = None
        self.hooks_ns = 0  # CPU time of ftrain's work outside the boundaries, while that is timed
        self._cpu_ns: Callable[[], int] = int  # returns 0, and saves a system call
        self._warned: set[str] = set()
        self._batch_settings, self._replicas = batch, replicas
        self.rollback: Rollback = Rollback(self, in_place)
        self._open(self.rollback.replacement.first_environment(environment), first=True)
        self._hooks = self._install_hooks(scaler)
        self._others = UnregisteredOptimizers(self, self._on_optimizer_step, self._after_optimizer)
        self._get_ready()
        if self.rollback.obstacles.warming_up:
            self.discard_steps()

    # ---- settings: no other class assigns the lifecycle's fields

    def configure_loop(
        self,
        *,
        on_stop: Callable[[], None] | None = None,
        on_update: Callable[[], None] | None = None,
        may_end_late: Callable[[], bool] | None = None,
        enters_skips: bool = False,
        overlap_closures: bool = False,
    ) -> None:
        """Describe the loop that drives the steps.  What is left out stays as it is.

        Args:
            on_stop: called after a graceful stop.  It may raise, also inside ``optimizer.step()``.
            on_update: called before an optimizer of a step writes.
            may_end_late: whether the loop may run on from a boundary, and end before an update.
            enters_skips: the loop passes over a skipped step's batches itself.
            overlap_closures: the loop runs forward and backward in ``step(closure=…)``.
        """
        self.on_stop, self.on_update = on_stop or self.on_stop, on_update or self.on_update
        self.may_end_late = may_end_late or self.may_end_late
        self.enters_skips |= enters_skips
        self.overlap_closures |= overlap_closures

    def disable_captures(self) -> None:
        """Neither describe nor save any further boundary."""
        self.captures = False

    def flush_each_record(self) -> None:
        """Make each step wait until its record is written."""
        self.flush_records = True

    def time_bookkeeping(self, durations: list[Stall] | None) -> None:
        """Append the durations of ftrain's work at step boundaries to a list; None stops that."""
        self.bookkeeping = durations
        self._cpu_ns = int if durations is None else time.thread_time_ns

    # ---- generations

    def _open(self, environment: RankEnvironment, *, first: bool) -> None:
        self.stage, self.restoring = Stage.STOPPED, True  # until the state is restored
        self.batch: Any = None
        self.exit_code = 0  # for the script, after a stop
        self.logged: dict[str, Any] = {}
        self.ledger: dict[str, Any] = {}  # which batch the newest counted step had
        self.stepped = False  # an optimizer has stepped in the current step
        self.in_lockstep = True  # all ranks take the same steps, so snapshots are consistent
        self.optimizer_steps: int = 0  # in this generation
        self._steps_done = 0  # in this generation
        self._update_counted = False  # of the current step
        self._in_optimizer = False
        self._clock = StepClock()
        self._boundaries: Boundaries[Boundary] = Boundaries()
        self._checked_loss: tuple[int, float] | None = None
        self.generation: Generation = Generation(environment, self.run.total_steps or 0)
        self.discarding = False  # steps are neither counted nor saved, until the next generation
        self._on = self.observers = Events(standard_observers(self))
        self.set_phase(Phase.RESTORING)
        context = StrategyContext(
            self.run,
            self._batch_settings,
            lambda: self.in_phase(Phase.FLEET),
            lambda: self.stopping,
            note,
            self._before_writing,
        )
        self.strategy = strategy_for(context, environment, self._replicas)
        self.generation.open(lambda: self.in_phase(Phase.SAVING))
        self._generation_open = True
        self._restore(first)
        self._groups = self.strategy.groups
        self._plan_skips()
        self.stage, self.restoring = Stage.NEW, False

    def _plan_skips(self) -> None:
        plan, batch = self.generation.plan, self._batch_settings
        accumulate = 1 if batch.policy is BatchPolicy.CONSTANT else batch.accumulate
        self.skips.begin(plan.skips if plan is not None else (), self.run.step, accumulate)
        self._dry_runs = DryRuns(self)
        self._skipping = False  # the current step is left out
        self.idle = False  # by this replica group only, because it is slower than others
        numerics = self.generation.environment.config.numerics
        if self.strategy.connected and (self.skips.planned or numerics.skips_max):
            raise SessionError(
                "replica groups can't skip batches, because each would decide alone: launch "
                "without numerics=skip and --skip, and leave the batch out in the script"
            )

    def _restore(self, first: bool) -> None:
        run = self.run
        for call in self._on.before_restore:
            call()
        with self.rollback.replacement.restoring(), labelled("restore"):
            small = self.generation.restore(
                run,
                lambda: self.in_phase(Phase.UNTRACKED),
                self._on.tensors_restored,
                alone=self.rollback.replacement.alone,
            )
        if not first and (small is None or IMPORTED in small):
            raise RestoreError(
                "there is no snapshot or checkpoint of this run to restore, and a process that has "
                "trained can't return to the initial state: restart it"
            )
        for call in self._on.restored:
            call()
        try:
            self.strategy.join((small or {}).get("fleet", {}))
        except RunEndedError as error:
            self._leave_ended_run(error)
            raise SystemExit(0) from None  # the script must not use its outdated model
        run.training.finish_load()  # if another replica group's state was taken
        self.generation.report_start(run.step, saved=False)

    def _get_ready(self) -> None:
        for call in self._on.ready:
            call()
        self.set_phase(Phase.UNTRACKED)
        self.generation.start_heartbeat()

    def close_generation(self) -> None:
        """Leave the current generation, with no further snapshot, and release all that it holds.

        An open step is abandoned.  No step runs until :meth:`open_generation`.
        """
        if not self._generation_open:
            return
        self._generation_open = False
        self.abandon_step()
        self.drop_boundary()
        self.stage, self.batch = Stage.STOPPED, None
        self.strategy.close()
        self.generation.flush()
        self.observers.close()
        self._on = self.observers = Events(())
        STOPS.forget_loop()
        self.generation.close()

    def discard_steps(self) -> None:
        """Collectives give wrong values from now on: let no step reach a snapshot, a record or an
        observer in this generation.  Any thread may call it."""
        self.discarding, self._on = True, Events(())
        self.generation.discard()
        for call in self.observers.discarding:
            call()

    def open_generation(self, environment: RankEnvironment) -> None:
        """Restore what ``environment`` plans, over the live state; every rank has to call it.

        The rank, the world size and the group objects stay the same.  A loop over ``steps()``
        continues at the restored step; one over ``epochs()`` has to be entered again.
        Raises RestoreError, and leaves the live state unusable, if nothing can be restored.
        """
        if self._generation_open or self.closed:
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

    def roll_back(self, error: NumericsError) -> None:
        """Between steps: the state is bad, and the coordinator decides where training continues.

        Raises ``error`` unless the rank can roll back in place.  It then takes no more snapshots,
        and its loop continues at the restored step once all ranks have reached one boundary.
        """
        if not self.rollback.request(error):
            self.drop_boundary()  # or the loop that the error ends would try to save it
            self._wait_for_origin(error)
            raise error

    def _wait_for_origin(self, error: NumericsError) -> None:
        """The first rank to exit has the others killed, so let the one with the cause be first."""
        has_peers = self.run.training.world_size > 1 and launcher() is not None
        if has_peers and error.kind == FailureKind.NON_FINITE and not error.origin:
            with self.in_phase(Phase.UNTRACKED):
                time.sleep(_ORIGIN_TIMEOUT_S)  # the kill that ends it has no event to wait for

    @recorded
    def check_state(self) -> None:
        """On all ranks, before the live state is saved or evaluated: NumericsError if it is bad."""
        if self.stage in (Stage.IN_STEP, Stage.BETWEEN_STEPS):
            try:
                for call in self._on.check_state:
                    call()
            except NumericsError as error:
                self.rollback.leave()  # an aborted collective may be the cause
                self._wait_for_origin(error)
                raise

    def _rolled_back(self, *, last: bool, stopping: bool = False) -> bool:
        """Roll back if an observer finds the state bad; ``last``: no step follows."""
        for call in self._on.numerics_error:
            if (error := call(last=last, stopping=stopping)) is not None and not self.discarding:
                self.roll_back(error)
                return True
        return False

    @property
    def keeper(self) -> Backend:
        """``generation.backend``, under its released name."""
        return self.generation.backend

    @property
    def records(self) -> StepRecords:
        """``generation.records``, under its released name."""
        return self.generation.records

    @property
    def unsaved_names(self) -> list[str]:
        """``run.unsaved_names``, under its released name."""
        return self.run.unsaved_names

    # ---- steps

    def start(self) -> None:
        """Set the restored RNG state, or snapshot the initial state of a new run."""
        if self.stage is not Stage.NEW:
            return
        self.stage = Stage.BETWEEN_STEPS
        if notice := KEPT.start(resumed=self.run.random is not None and self.run.step > 0):
            self.warn(notice)
        if notice := self.run.training.end_set_up():
            self.warn(notice)
        for call in self._on.loop_started:
            call()
        self.run.hooks.start(self.warn)
        if notice := self.run.training.replication_notice():
            self.warn(notice)
        if self.discarding or (self.run.random is None and not self.captures):
            return
        if self.run.random is None:
            self._capture()
            self.generation.backend.expect(self.run.training.expected())
            return
        set_random_state(self.run.random)
        self.run.random = None
        if self.generation.rebuilds:  # without a snapshot, a rebuilt stage still counts as lost
            self._capture(force=True)
            self.generation.backend.expect(self.run.training.expected())
        elif self.run.finished:  # the state may have come from another replica group
            self._capture()

    def start_counting_at(self, step: int) -> None:
        """A new run continues from a framework's own checkpoint, which has ``step`` steps."""
        self.run.step, self.run.updates = self.run.step_offset + step, step
        self.generation.report_start(self.run.step, saved=True)

    def begin_step(self, draw: Callable[[], Any]) -> bool:
        """Begin the next step whose body runs, with the batch that ``draw`` returns.

        Returns False if all steps are done, ``draw`` raised StopIteration, or the run has stopped.
        """
        while self._begin_step(draw):
            if self._skipping and not self.idle:
                self.warn(self.skips.notice(self.run.step))
            if self.enters_skips:
                return True
            if not self._skipping:
                if self.skips.planned:
                    self._dry_runs.begin()
                return True
            if not (self.idle or self.discarding) and self._dry_runs.is_needed():
                self._dry_runs.begin()
                return True
            self.end_step()
            if self.stage is not Stage.BETWEEN_STEPS:
                break
        return False

    @property
    def skipping(self) -> bool:
        """Whether the current step is left out."""
        return self._skipping and self.stage is Stage.IN_STEP

    @property
    def idle_update(self) -> bool:
        """At a boundary: whether other replica groups have just made an update without this one."""
        return self.idle and self.run.step % self._batch_settings.accumulate == 0

    @property
    def updated(self) -> bool:
        """Whether an optimizer has stepped in a step that is still open."""
        return self.stepped and self.stage is Stage.IN_STEP

    @property
    def in_step_body(self) -> bool:
        """Whether a step is open, and none of its optimizers is writing."""
        return self.stage is Stage.IN_STEP and not self._in_optimizer

    def _begin_step(self, draw: Callable[[], Any]) -> bool:
        if self.stage is Stage.NEW:
            self.start()
        if failed:
            self.observers.close(only_failed=True)
        self.rollback.replacement.before_step()
        if not self.may_continue():
            return False
        try:
            if waits := self.strategy.connected:  # for other groups, and a stop may come meanwhile
                self.generation.report_waiting(self.run.step)
            self.strategy.begin_step()
            if waits:
                self.generation.report_waiting(None)
                if not self.may_continue():
                    return False
            self.batch = self._load(draw)
            self.strategy.before_forward()
        except StopIteration:
            # A position at the start of an epoch is the same after a draw that has found no batch.
            if self.run.data.index > 0:
                self._boundaries.script_ran()
            return False
        except StopRequested:
            self._stop()
            return False
        except RunEndedError as error:
            self._leave_ended_run(error)
            return False
        began_ns = self._cpu_ns()
        self.stage, self.stepped = Stage.IN_STEP, self.graphed and not self._skipping
        self._update_counted = self._in_optimizer = False
        self._boundaries.script_ran()
        self.run.training.release()
        self._clock.begin(now_ns := time.monotonic_ns())
        for call in self._on.step_began:
            call(now_ns)
        self.hooks_ns += self._cpu_ns() - began_ns
        return True

    def _load(self, draw: Callable[[], Any]) -> Any:
        began_ns = time.monotonic_ns()
        try:
            for call in self._on.before_batch:
                call()
            self.idle = self.run.data.idle
            self._skipping = self.idle or self.skips.due(self.run.step)
            batch = self.skips.draw(draw, discard=self._skipping)
        finally:
            for call in self._on.after_batch:
                call()
        self._clock.charge(began_ns)
        return batch

    @recorded
    def end_step(self, before_snapshot: Callable[[], None] | None = None) -> None:
        """Count and record the step, and start its snapshot if an optimizer has stepped."""
        if self.stage in (Stage.STOPPED, Stage.NEW):  # in the step, or by a new generation
            return
        began_ns = self._cpu_ns()
        self.skips.close_step()
        if self.skips.planned:
            self._dry_runs.end()
            if self._skipping:  # the body has logged the bad batch's values
                self.logged = {}
        if self.discarding:
            self.stage, self.batch = Stage.BETWEEN_STEPS, None
            self.run.step += 1  # the script may step its optimizer in some steps only
            return
        if not self._update_counted:
            self._count_update()  # of a CUDA graph, which calls no hook
        if self.generation.records.values_in_flight:
            self.generation.records.await_values()  # of the previous step: the GPU has work queued
            self._check_loss()
        run, on, now = self.run, self._on, time.monotonic_ns()
        self.stage, self.batch, run.described = Stage.BETWEEN_STEPS, None, None
        for call in on.body_ended:
            call()
        self.hooks_ns += self._cpu_ns() - began_ns
        if not self.strategy.end_step():
            return
        if on.repeats_update and any(call() for call in on.repeats_update):
            self.logged = {}
            return
        run.step += 1
        self._steps_done += not self._skipping
        if self.idle and self.idle_update and run.updates is not None:
            run.updates += 1
        self.skips.counted(run.step, stepped=self.stepped, skipped=self._skipping)
        self._measured("record_step", self._record, now)
        if before_snapshot is not None:
            before_snapshot()
        self.strategy.at_boundary()
        if self._groups != self.strategy.groups:
            self._groups = self.strategy.groups
            for callback in self.on_membership_change:
                callback()
        if self._measured("step_boundary", self._at_boundary, now):
            self._clock.charge(now)
        if self.may_end_late is _unknown_loop:
            self._boundaries.script_ran()

    def _measured(self, label: str, work: Callable[[int], _Result], now_ns: int) -> _Result:
        """Do a part of the bookkeeping.  The budget and a profiler look at few steps only."""
        if self.bookkeeping is None and not is_profiling():
            return work(now_ns)
        with timed(self.bookkeeping), labelled(label):
            return work(now_ns)

    def _at_boundary(self, now_ns: int) -> bool:
        """Start the snapshot, if one is due; False if the state is rolled back."""
        run, boundaries = self.run, self._boundaries
        for call in self._on.before_snapshot:
            call()
        collectives = collectives_enqueued() if self.in_lockstep else -1
        accumulated = not (self.stepped or self._skipping)
        updated = (self.stepped or self.idle_update) and self.in_lockstep
        skipped = self._skipping and self.in_lockstep and self.skips.between_updates(run.step)
        boundaries.reached(run.step, accumulated=accumulated, updated=updated, skipped=skipped)
        if updated:
            self._capture(collectives)  # before the agent can see that the boundary was reached
        elif skipped:  # no snapshot yet: the skip is taken back if the next batches fail too
            self._describe(collectives)
        elif boundaries.needs_substitute and not self._skipping:  # in case no update follows
            self._try_describing(collectives, substitute=True)
        if self._rolled_back(last=run.finished):
            return False
        if self._steps_done == _UNSTEPPED_WARNING:
            self._warn_if_never_stepped()
        for call in self._on.step_ended:
            call(now_ns, collectives)
        return True

    def abandon_step(self) -> None:
        """Leave the current step uncounted."""
        if self.stage is Stage.IN_STEP:
            self._dry_runs.abandon()
            self.stage, self.batch = Stage.BETWEEN_STEPS, None

    def _record(self, now_ns: int) -> None:
        run = self.run
        if "loss" in self.logged:  # once for all observers
            self.logged["loss"] = number_if_at_hand(self.logged["loss"])
        for call in self._on.step_counted:
            call()
        if self.stepped and self.in_lockstep:
            run.ddp.settle()
        logged, self.logged = self.logged, {}
        host_s, on_gpu = self._clock.end(now_ns)
        self.ledger = run.data.ledger() | ({"skipped": True} if self._skipping else {})
        self.generation.records.step(run.step - 1, now_ns, host_s, self.ledger, logged, on_gpu)
        if run.finished or self.flush_records:
            self.generation.records.flush()
        elif run.loss.suspects(run.step):
            self.generation.records.await_values()  # no snapshot may follow a suspect loss
        self._check_loss()

    def _check_loss(self) -> None:
        if (loss := self.generation.records.loss) is not None and loss is not self._checked_loss:
            self._checked_loss = loss
            self.run.loss.see(*loss, self._has_bad_values)

    def _has_bad_values(self) -> bool:
        training = self.run.training
        with self.in_phase(Phase.UNTRACKED), contextlib.suppress(TensorGoneError):
            return has_bad_values(training.layout().tensors, training.named_parameters().values())
        return False

    # ---- snapshots

    def request_checkpoint(self) -> None:
        """Have one of the next boundaries written to disk."""
        self.generation.request_checkpoint(self.run.step + (self.stage is not Stage.BETWEEN_STEPS))
        if self.stage in (Stage.BETWEEN_STEPS, Stage.FINISHED):  # maybe no step follows
            self.keep_update()
            self.generation.backend.drain()
            self.serve_save_request()

    def serve_save_request(self) -> None:
        """No step may follow: if the script has called ``save()``, write the newest snapshot."""
        if self.generation.page[Word.SAVE_STEP] and not self.has_unsaved_update:
            self.generation.checkpoint_snapshot()

    def keep_last(self) -> None:
        """No step follows: snapshot the newest boundary, if that was skipped and still can be."""
        self.described()
        if not any(defers(self._keep_deferred) for defers in self._on.defers_last_snapshot):
            self._keep_pending()

    def keep_update(self) -> None:
        """On all ranks, before code that may write to the state, such as an evaluation, and after
        which the run may end: snapshot the newest update, if that was not due.

        An open step must have only just begun, or have been left before its update.
        """
        if self._lacks_snapshot and self._boundaries.holds_update:
            self._boundaries.drop_substitute()
            stage, self.stage = self.stage, Stage.BETWEEN_STEPS
            try:
                self.keep_last()
            finally:
                self.stage = stage

    def described(self) -> tuple[tuple[StateTensor, ...], SmallState] | None:
        """The state at the boundary that has just been reached; None if it can't be saved."""
        if (deferred := self._boundaries.describable) and not self.rollback.requested:
            self._try_describing(deferred.collectives)
        return self.run.described

    def loop_left(self) -> None:
        """Reset the loop's callbacks: the script's own code follows, and maybe another loop."""
        self.on_stop, self.may_end_late, self.on_update = None, _unknown_loop, lambda: None
        self._boundaries.script_ran()

    def break_off(self) -> None:
        """The script has left its loop, and may never close the Session: save the newest update.

        Without snapshots in memory that is a collective.
        """
        self.abandon_step()
        if self._boundaries.holds_update and not self._rolled_back(last=True, stopping=True):
            self._boundaries.drop_substitute()
            self.keep_last()
            self.generation.backend.drain()

    def set_aside(self) -> Boundaries[Boundary]:
        """What could be saved if the loop ended here, with an open step that has had its update.

        It changes nothing, and runs no collective: an error may be on its way.
        """
        run, aside = self.run, copy.copy(self._boundaries)
        aside.script_ran()
        if self.updated and self.in_step_body and self.in_lockstep:
            run.step += 1
            try:
                boundary = self._description_for_later()
            finally:
                run.step -= 1
                run.described = None
            aside.reached(boundary.step, accumulated=False, updated=True, skipped=False)
            aside.describe(boundary.step, boundary)
        return aside

    def _description_for_later(self) -> Boundary:
        if self._can_describe_quickly():
            return Boundary.quick(self.run, self.strategy.state(), -1)
        described = self.run.describe(self.strategy.state())
        return Boundary.now(self.run.step, *described, -1, self.strategy.connected)

    def take_up(self, aside: Boundaries[Boundary]) -> None:
        """The loop did end where :meth:`set_aside` was called: count its step, if that has one."""
        if aside.updated_after(self.run.step):
            captures, self.captures = self.captures, False  # the live state has moved on
            self.stage = Stage.IN_STEP
            try:
                self.end_step()
            finally:
                self.captures = captures
        self.abandon_step()
        self._boundaries = aside

    def pass_loop(self) -> None:
        """The restored run has left this loop already: run the checks of a loop without a step."""
        self.begin_step(no_batch)
        for call in self._on.before_finish:
            call()

    @property
    def has_process_group(self) -> bool:
        """Whether this rank is alone, or has not destroyed the default process group."""
        return self.run.training.world_size == 1 or dist.is_initialized()

    @property
    def has_unsaved_update(self) -> bool:
        """Whether a completed step's update could have a snapshot or checkpoint, and has none."""
        if not (self._generation_open and self.in_lockstep and self.captures):
            return False
        return self._boundaries.updated_after(self.generation.page[Word.KEPT_STEP])

    @property
    def _lacks_snapshot(self) -> bool:
        """Whether an update of a completed step is in no snapshot and in no other replica group."""
        if not self.has_unsaved_update or self.strategy.connected:
            return False
        return isinstance(self.generation.backend, SnapshotBackend)

    def _keep_deferred(self) -> None:
        self._keep_pending()
        self.generation.backend.drain()  # the caller may write to the parameters next
        if self.stage is Stage.FINISHED:
            self.generation.backend.finish()

    def stop_snapshots(self) -> None:
        """The ranks no longer take the same steps, so no later boundary can be saved."""
        self.in_lockstep = False
        self.drop_boundary()

    def drop_boundary(self) -> None:
        """The tensors change, so no boundary so far can be saved."""
        self._boundaries.drop()
        self.run.described = None

    def _before_writing(self) -> None:
        self.drop_boundary()
        self.generation.backend.drain()

    def _keep_pending(self) -> None:
        self.described()
        pending, captured, missed = self._boundaries.take()
        if self.rollback.requested:
            return
        if missed is not None:
            instead = "the run continues from an earlier one"
            if pending is not None:
                instead = f"step {pending.step} takes its place, without any gradients"
            self.warn(
                f"step {missed.step} gets no snapshot, because the loop has gone on and then ended "
                f"without an update: {instead}. snapshot.every_steps=1 avoids that"
            )
        if pending is None or (captured and not self.generation.lapsed):
            return
        if pending.layout_changes is not None:
            self._look_for_changes()
        in_memory = isinstance(self.generation.backend, SnapshotBackend)
        frozen = in_memory and pending.writes is None
        if not pending.stands(self.run.step, self.stage is Stage.IN_STEP, frozen=frozen):
            if self._lacks_snapshot:
                self.warn(
                    f"step {pending.step} gets no snapshot, because later steps may have changed "
                    "tensors that no optimizer owns: the run continues from an earlier one"
                )
            return
        # Without a snapshot manager saving is a collective, which no rank may leave out alone.
        if in_memory and (change := self._change_since(pending)):
            note(
                f"step {pending.step} gets no snapshot, because {change}: the run continues from "
                "an earlier one. snapshot.every_steps=1 avoids that"
            )
            return
        pending = self.run.followed(pending)
        if captured:
            self.generation.write_if_asked(pending, last=True)
        else:
            self.generation.snapshot(pending, last=True)

    def _change_since(self, boundary: Boundary) -> str:
        if name := boundary.written():
            return f"{name} was written to after it, or moved"
        if not self.run.confirms(boundary):
            return "a tensor or a module was added or replaced, perhaps after it"
        return ""

    def _describe(self, collectives: int, *, substitute: bool = False) -> Boundary:
        run, strategy = self.run, self.strategy
        if not substitute:
            self._boundaries.end_deferral()
        self._look_for_changes()
        with labelled("describe_state"):
            described = run.describe(strategy.state())
        boundary = Boundary.now(run.step, *described, collectives, strategy.connected)
        self._boundaries.describe(run.step, boundary)
        return boundary

    def _look_for_changes(self) -> None:
        """Look for changes that no restore undoes, at a boundary that may be saved or parked at."""
        if self._steps_done and not self.discarding:
            self.rollback.obstacles.step_ended()

    def _try_describing(self, collectives: int, *, substitute: bool = False) -> Boundary | None:
        try:
            return self._describe(collectives, substitute=substitute)
        except TensorGoneError as error:
            in_memory = isinstance(self.generation.backend, SnapshotBackend)
            if not (in_memory and self._steps_done) or self.strategy.connected:
                raise
            self.warn(f"some steps get no snapshot, because {error}")
            return None

    def _describe_quickly(self, collectives: int) -> None:
        try:
            with labelled("describe_state"):
                boundary = Boundary.quick(self.run, self.strategy.state(), collectives)
        except TensorGoneError:
            self._try_describing(collectives)  # which reports it
            return
        self._boundaries.describe_quickly(boundary.step, collectives, boundary)

    def _can_describe_quickly(self) -> bool:
        """A rank may have to refuse such a description later, which it can't do alone in a
        collective save.  Replica groups send full ones to each other."""
        in_memory = isinstance(self.generation.backend, SnapshotBackend)
        alone = in_memory and not self.strategy.connected
        return alone and self.run.training.layout_seems_current()

    def _describes_in_advance(self) -> bool:
        """Whether this boundary may have to be saved after the script has gone on from it.

        Otherwise it is described only when a snapshot is due, or once the ranks have agreed to
        stop at it.  The answer is the same on all ranks, since saving may be a collective.
        """
        run = self.run
        if self._boundaries.expects_accumulation(run.step):
            return True
        if run.step + 1 == run.total_steps:  # the last step may have no update
            return True
        may_stop_late = self.strategy.connected and not run.data.idle
        return may_stop_late or run.ddp.joining or self.may_end_late()

    def _capture(self, collectives: int = -1, *, force: bool = False) -> None:
        if self.rollback.requested or not self.captures or self.run.step == self.run.inherited_step:
            return
        run, strategy, last = self.run, self.strategy, self.run.finished or force
        in_full = last or self._steps_done <= _FIRST_STEPS
        in_advance = in_full or self._describes_in_advance()
        if in_full or (in_advance and not self._can_describe_quickly()):
            boundary = self._try_describing(collectives)
        elif self.generation.is_due(run.step):
            with timed(self.generation.backend.stalls):
                boundary = self._try_describing(collectives)
        elif in_advance:
            self._describe_quickly(collectives)
            return
        else:
            self._boundaries.defer(run.step, collectives)
            return
        if boundary is None:
            return
        copied = strategy.has_live_copy and self._steps_done > 1
        step_s = self.generation.records.median_s if copied else 0.0
        if self.generation.snapshot(boundary, last=last, step_s=step_s):
            self._boundaries.captured()

    # ---- ending

    @property
    def stopping(self) -> bool:
        """Whether a graceful stop was requested."""
        paused = self.generation.pause_requested and not self.rollback.pending
        return paused or self.generation.backend.stop_asked

    def may_continue(self) -> bool:
        """Whether another step may follow.  Waits while the ranks agree on the step to stop at."""
        if self.stage is Stage.BETWEEN_STEPS and self.rollback.pending:
            self._look_for_changes()
            self.rollback.at_boundary(last=self.run.finished)
        generation, step = self.generation, self.run.step
        if self.stage is not Stage.BETWEEN_STEPS or self.run.finished:
            return False
        if generation.backend.stop_here(step):
            self.exit_code = generation.backend.stop(step)
            self.drop_boundary()
            self._stop()
            return False
        if generation.pause_requested and not self.rollback.pending:
            self.described()  # the script's signal handlers may run during the wait
            self.set_phase(Phase.HOLDING)
            if generation.wait_for_stop(step):
                if self._rolled_back(last=True, stopping=True):
                    return False
                self._stop()
                return False
        self.set_phase(Phase.BOUNDARY)
        return True

    def finish(self, *, complete: bool = True, paused: bool = False) -> None:
        """End the run after its last step.

        ``complete``: all replica groups end here.  ``paused``: the next launch continues anyway.
        """
        if self.stage is not Stage.BETWEEN_STEPS:
            return
        if self._steps_done == self.run.step < _UNSTEPPED_WARNING:
            self._warn_if_never_stepped()
        if self._rolled_back(last=True):
            return
        for call in self._on.before_finish:
            call()
        self.keep_last()
        self.serve_save_request()
        if complete:
            self.generation.backend.drain()
            self.strategy.finish()
        if not (self.rollback.interrupted and self.rollback.obstacles.in_loop):
            self.stage = Stage.FINISHED
            self.leave()
            KEPT.clear()
            if complete and not paused:
                STOPS.forget_loop()
            STOPS.forward()

    def leave(self) -> None:
        """The loop was left: complete the snapshot in progress, and leave the fleet."""
        if not self._generation_open:
            return
        self.rollback.leave()
        if self.stage is Stage.IN_STEP:  # the step may have changed anything
            self.drop_boundary()
            self.abandon_step()
        self.strategy.close()
        self.generation.flush()
        if self.generation.phase is not Phase.STOPPED:
            self.set_phase(Phase.FINISHED)

    def close(self) -> None:
        """Leave the loop for good, and remove the hooks."""
        self.closed = True
        self.leave()
        self.observers.close()
        self._hooks.close()
        if self.stage is not Stage.FINISHED:  # else they may be the next Session's
            KEPT.clear()
        if self._generation_open:
            self.generation.end_training()

    def _stop(self) -> None:
        """Stop with the state of the newest boundary."""
        self._boundaries.drop_substitute()
        self._keep_pending()
        self._end_early(Phase.STOPPED)

    def _leave_ended_run(self, error: RunEndedError) -> None:
        self.warn(f"{error}: this one came back too late, with nothing left to do")
        self.generation.report_nothing_left(self.run.step)
        self._end_early(Phase.FINISHED)

    def _end_early(self, phase: Phase) -> None:
        self.stage = Stage.STOPPED
        self.strategy.close()
        self.generation.flush()
        self.set_phase(phase)
        STOPS.forget_loop()
        if self.on_stop is not None:
            self.on_stop()

    # ---- optimizer hooks

    def _install_hooks(self, scaler: Any) -> contextlib.ExitStack:
        hooks = contextlib.ExitStack()
        for optimizer in self.run.training.hookable():
            hooks.enter_context(optimizer.register_step_pre_hook(self._on_optimizer_step))
            hooks.enter_context(optimizer.register_step_post_hook(self._after_optimizer))
        for one in filter(None, [scaler, *getattr(self.run.training, "inner_scalers", ())]):
            hooked = hook_scaler(one, self._before_scaler, self._dropped, self._after_scaler)
            hooks.enter_context(hooked)
        return hooks

    def _dropped(self) -> bool:
        return self.strategy.dropped or self._keeps_weights

    @property
    def _keeps_weights(self) -> bool:
        if self.stage is Stage.STOPPED or self._dry_runs.frozen is not None:
            return True
        return self.discarding and not self.rollback.obstacles.warming_up

    def _tell_strategy(self, optimizer: torch.optim.Optimizer | None) -> None:
        try:
            self.strategy.before_optimizer(optimizer)
        except StopRequested:
            self._stop()

    def _before_scaler(self) -> None:
        if self._dry_runs.frozen is not None:
            self._dry_runs.on_update()
            return
        self._tell_strategy(None)
        self.stepped = True  # also when the scaler finds an inf and skips the optimizer
        self.optimizer_steps += 1
        self._count_update()

    def _after_scaler(self, scaler: Any) -> None:
        for call in self._on.after_scaler:
            call(scaler)

    def _count_update(self) -> None:
        """Count the step's update once, however many optimizers step in it."""
        if self.updated and not self._update_counted and self.run.updates is not None:
            self._update_counted = True
            self.run.updates += 1

    def _on_optimizer_step(
        self, optimizer: torch.optim.Optimizer, args: Any = (), kwargs: Any = None
    ) -> tuple[Any, Any] | None:
        """The step pre-hook.  A snapshot may overlap a closure, which torch runs first."""
        closure: Any = kwargs.get("closure") if self.overlap_closures and kwargs else None
        torchs = type(optimizer).__module__.startswith("torch.optim.")
        overlaps = closure is not None and torchs and not isinstance(optimizer, torch.optim.LBFGS)
        if not overlaps:
            self._before_optimizer(optimizer)
        for call in self._on.optimizer_called:
            call(optimizer)
        if not overlaps:
            return None

        def closure_then_wait() -> Any:
            loss = closure()
            self._before_optimizer(optimizer)
            return loss

        return args, {**kwargs, "closure": closure_then_wait}

    def _before_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        self._in_optimizer = True
        self._tell_strategy(optimizer)
        if self._keeps_weights:  # they stay those that were saved
            optimizer.zero_grad(set_to_none=True)
            return
        began_ns = self._cpu_ns()
        self.drop_boundary()
        self.graphed = self.graphed or in_cuda_graph()
        if self.graphed or not self.generation.backend.is_quiet():
            self._wait_for_snapshot()
            began_ns = self._cpu_ns()
        if self.stage is Stage.IN_STEP:
            self.on_update()
            for call in self._on.before_optimizer:
                call()
        elif not self.graphed:
            self.warn(
                "optimizer.step() was called outside a step of the Session, so ftrain neither "
                "counts nor saves it: train inside `for step, batch in session.steps()`, or "
                "between session.begin_step() and session.end_step()"
            )
        self.hooks_ns += self._cpu_ns() - began_ns

    def _wait_for_snapshot(self) -> None:
        for call in self.observers.snapshot_wait_began:
            call()
        try:
            with labelled("wait_for_snapshot"):
                self.generation.backend.barrier(self.run.step)
        finally:
            for call in self.observers.snapshot_wait_ended:
                call()

    def _after_optimizer(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if self._dry_runs.frozen is not None:  # the script has kept a reference to step()
            self._in_optimizer = False
            self._dry_runs.on_update()
            return
        self.stepped, self._in_optimizer = True, False
        self.optimizer_steps += 1
        self._count_update()
        self.skips.close_step()
        for call in self._on.after_optimizer:
            call(optimizer, self.stage is Stage.IN_STEP)

    # ---- phases and warnings

    @contextlib.contextmanager
    def in_phase(self, phase: Phase) -> Iterator[None]:
        """Show the watchdog ``phase`` for the duration of the block."""
        before = self.generation.phase
        if before is not Phase.STOPPED:
            self.set_phase(phase)
        try:
            yield
        finally:
            if self.generation.phase is phase:  # else steps were taken inside the block
                self.set_phase(before)

    def warn(self, text: str) -> None:
        """Show a warning once, on rank 0."""
        if self.run.training.rank == 0 and text not in self._warned:
            self._warned.add(text)
            note(text)

    def _warn_if_never_stepped(self) -> None:
        if self._steps_done and not self.optimizer_steps:
            self.warn(
                f"{self._steps_done} steps went by and no registered optimizer was stepped, so no "
                "snapshot was taken: give Session the optimizer whose step() the script calls"
            )

    def set_phase(self, phase: Phase) -> None:
        """Show the watchdog what this rank does from now on."""
        if not self.in_lockstep and phase in (Phase.STEP, Phase.OPTIMIZER, Phase.BOUNDARY):
            phase = Phase.UNTRACKED  # the watchdog would compare the ranks' step numbers
        self.generation.page.set_phase(phase, time.monotonic_ns())
        for call in self._on.phase_changed:
            call(phase)
        if phase is Phase.FINISHED:
            for call in self._on.loop_left:
                call()


def hook_scaler(
    scaler: Any,
    stepping: Callable[[], None],
    dropped: Callable[[], bool],
    stepped: Callable[[Any], None] = lambda scaler: None,
) -> Patches:
    """Call ``stepping`` and ``stepped`` around each step of a GradScaler, until this is closed.

    While ``dropped()``, gradients are missing on purpose.  The scaler would raise an error, so it
    is bypassed and keeps its scale.
    """

    def hooked_step(step: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        stepping()
        if dropped():
            return None
        result = step(*args, **kwargs)
        stepped(scaler)
        return result

    def hooked_update(update: Callable[..., None], new_scale: Any = None) -> None:
        update(scaler.get_scale() if new_scale is None and dropped() else new_scale)

    patches = Patches(SESSION)
    patches.wrap(scaler, "step", hooked_step)
    patches.wrap(scaler, "update", hooked_update)
    return patches


__getattr__ = moved_names(__name__)

"""The life of a training step: begin, optimizer hooks, end, snapshot, and graceful stops.

::

    NEW ─ start ─► BETWEEN_STEPS ─ begin_step ─► IN_STEP ─ end_step ─► BETWEEN_STEPS
                   BETWEEN_STEPS ─ finish ─► FINISHED        any ─ stop request ─► STOPPED

:class:`ftrain.Session` checks the order of the calls and builds its loops on them.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import time
from collections.abc import Callable, Iterator
from enum import Enum, auto
from typing import Any

import torch

from ftrain.checkpoint.device import in_cuda_graph
from ftrain.comms.environment import RankEnvironment, verify_plan
from ftrain.comms.errors import RunEndedError
from ftrain.comms.protocol.phases import Phase
from ftrain.comms.telemetry import WEIGHT_ONE, TelemetryPage, Word
from ftrain.recovery.injection.bit_flip import poll_bit_flip
from ftrain.recovery.injection.faults import poll_fault, poll_loader_fault
from ftrain.runtime.backends.snapshots import Keeper, open_keeper
from ftrain.runtime.diagnosis.telemetry import RankTelemetry
from ftrain.runtime.failures import recorded
from ftrain.runtime.monitor.heartbeat import Heartbeat, collectives_enqueued, telemetry_page
from ftrain.runtime.monitor.late_records import FLUSH_TIMEOUT_S
from ftrain.runtime.monitor.records import StepRecords
from ftrain.runtime.monitor.step_clock import StepClock
from ftrain.runtime.monitor.step_counter import stop_counting
from ftrain.runtime.monitor.step_trace import StepTrace
from ftrain.runtime.monitor.uneven import JoinWatch
from ftrain.runtime.pipeline.stage import StageState
from ftrain.runtime.replicas.batch import Batch
from ftrain.runtime.replicas.diloco.strategy import DilocoStrategy
from ftrain.runtime.replicas.place import fleet_place
from ftrain.runtime.replicas.strategy import ReplicaStrategy, StopRequested, StrategyContext
from ftrain.runtime.replicas.sync import SyncStrategy
from ftrain.runtime.restore.restorer import collector_paused
from ftrain.runtime.state.random_state import set_random_state
from ftrain.runtime.state.run_state import Boundary, RunState

_UNSTEPPED_WARNING = 100  # steps without any optimizer.step() before a warning
_unsaved = ""  # outlives the lifecycle


class Stage(Enum):
    """Where the training loop is."""

    NEW = auto()
    BETWEEN_STEPS = auto()
    IN_STEP = auto()
    FINISHED = auto()
    STOPPED = auto()


class StepLifecycle:
    """Restores a rank's state, then takes it through its steps."""

    def __init__(
        self,
        environment: RankEnvironment,
        run: RunState,
        batch: Batch,
        replicas: str | None,
        scaler: Any,
    ) -> None:
        self.run = run
        self.stage = Stage.NEW
        self.closed = False
        self.batch: Any = None
        self.exit_code = 0  # for the script, after a stop
        self.on_stop: Callable[[], None] | None = None  # may raise, also inside optimizer.step()
        self.on_membership_change: list[Callable[[], None]] = []
        self.logged: dict[str, Any] = {}
        self.stepped = False  # an optimizer has stepped in the current step
        self.overlap_closures = False  # the loop runs forward and backward in step(closure=…)
        self._graphed = False  # the optimizer's step is part of a CUDA graph, and calls no hook
        self._optimizer_steps = 0
        self._steps_done = 0  # by this process
        self._clock = StepClock()
        self._pending: Boundary | None = None
        self._warned: set[str] = set()
        self._page = telemetry_page(environment, run.total_steps or 0)
        self._telemetry: RankTelemetry | None = None
        self._join = JoinWatch(
            run.ddp.modules,
            lambda: (run.step, self._optimizer_steps),
            lambda: self.in_phase(Phase.UNTRACKED),
            self._stop_snapshots,
        )
        self._set_phase(Phase.RESTORING)
        context = StrategyContext(
            run,
            batch,
            lambda: self.in_phase(Phase.FLEET),
            lambda: self.stopping,
            note,
            self._before_writing,
        )
        self.strategy = _open_strategy(context, environment, replicas)
        self.keeper: Keeper = open_keeper(environment, note, lambda: self.in_phase(Phase.SAVING))
        self.records = StepRecords(
            self.keeper.run_dir,
            environment.rank,
            self.keeper.epoch,
            self.keeper.events_bytes_max,
            background=environment.context is not None,
        )
        self._pipeline_stage = StageState.of(run.training)
        self._rebuilds = environment.context.formation.restore.stages if environment.context else ()
        if self._pipeline_stage is not None:
            self._pipeline_stage.prepare(run.training, environment.local_world_size, self.warn)
        self.records.on_loss = functools.partial(setattr, self._page, "loss")
        self.records.on_timed = functools.partial(_publish_step, self._page)
        self._checked_loss: tuple[int, float] | None = None
        self._restore()
        self._groups = self.strategy.groups
        self._trace = StepTrace(plan, run) if (plan := verify_plan()) else None
        self._hooks = self._install_hooks(scaler)
        self._start_telemetry(environment)

    def _start_telemetry(self, environment: RankEnvironment) -> None:
        models, poll = self.run.training.models, None
        self._telemetry = RankTelemetry.open(self._page, environment, models, self.warn)
        if self._telemetry is not None:
            self._hooks.callback(self._telemetry.close)
            poll = self._telemetry.poll
        self._set_phase(Phase.UNTRACKED)
        # It runs until the process ends: the watchdog takes a missing heartbeat for a hang.
        self._heartbeat = Heartbeat(self._page, poll) if environment.context is not None else None

    # ---- steps

    def start(self) -> None:
        """Set the restored RNG state, or snapshot the initial state of a new run."""
        if self.stage is not Stage.NEW:
            return
        self.stage = Stage.BETWEEN_STEPS
        stop_counting()  # first: global hooks prevent the trial step that sizes optimizer state
        self.run.hooks.start(self.warn)
        if self.run.random is None:
            self._capture()
            self.keeper.expect(self.run.training.expected())
            return
        set_random_state(self.run.random)
        self.run.random = None
        if self._rebuilds:  # without a snapshot, a rebuilt stage still counts as lost
            self._capture(force=True)
            self.keeper.expect(self.run.training.expected())
        elif self.run.finished:  # the state may have come from another replica group
            self._capture()

    def start_counting_at(self, step: int) -> None:
        """A new run continues from a framework's own checkpoint, which has ``step`` steps."""
        page = self._page
        self.run.step = page[Word.STEP] = page[Word.BEGAN_STEP] = page[Word.KEPT_STEP] = step

    def begin_step(self, draw: Callable[[], Any]) -> bool:
        """Begin a step with the batch that ``draw`` returns.

        Returns False if all steps are done, ``draw`` raised StopIteration, or the run has stopped.
        """
        self.start()
        if not self.may_continue():
            return False
        try:
            if self.strategy.connected:  # a stop may be requested while it waits for other groups
                self._page[Word.HELD_AT] = self.run.step + 1
            self.strategy.begin_step()
            self._page[Word.HELD_AT] = 0
            if not self.may_continue():
                return False
            self.batch = self._load(draw)
            self.strategy.before_forward()
        except StopIteration:
            return False
        except StopRequested:
            self._stop()
            return False
        except RunEndedError as error:
            self._leave_ended_run(error)
            return False
        self.stage, self.stepped = Stage.IN_STEP, self._graphed
        self._page[Word.STEP_BEGAN_NS] = now_ns = time.monotonic_ns()
        self._clock.begin(now_ns)
        self._set_phase(Phase.STEP)
        if self._trace is not None:
            self.keeper.drain()
            self._trace.step_began(self.batch)
        if self._inject_fault(Phase.STEP):
            self.run.ddp.skip_average()
        return True

    def _load(self, draw: Callable[[], Any]) -> Any:
        self._page[Word.LOADING_SINCE_NS] = began_ns = time.monotonic_ns()
        try:
            poll_loader_fault(self._page, self.run.step)
            batch = draw()
        finally:
            self._page[Word.LOADING_SINCE_NS] = 0
        self._clock.charge(began_ns)
        if self._telemetry is not None:
            self._telemetry.begin_step(batch)
        return batch

    @recorded
    def end_step(self, before_snapshot: Callable[[], None] = lambda: None) -> None:
        """Count and record the step, and start its snapshot if an optimizer has stepped."""
        if self.stage is Stage.STOPPED:  # inside optimizer.step()
            return
        self.records.await_values()  # of the previous step: the GPU has this one's work queued
        self._check_loss()
        run, page, now = self.run, self._page, time.monotonic_ns()
        self.stage, self.batch, run.described = Stage.BETWEEN_STEPS, None, None
        self._set_phase(Phase.BOUNDARY)
        self._inject_fault(Phase.BOUNDARY)
        run.ddp.average_again()
        if not self.strategy.end_step():
            return
        run.step += 1
        self._steps_done += 1
        self._join.end_step()
        together = not self._join.uneven
        if self.stepped and together:
            run.ddp.settle()
        self._record(now)
        before_snapshot()
        self.strategy.at_boundary()
        if self._groups != self.strategy.groups:
            self._groups = self.strategy.groups
            for callback in self.on_membership_change:
                callback()
        if self._trace is not None:
            self._trace.step_ended()
        collectives = collectives_enqueued() if together else -1
        if self.stepped and together:
            self._capture(collectives)  # before the agent can see that the boundary was reached
        if self._telemetry is not None:
            self._telemetry.end_step(run.step, replicas_equal=self.stepped and together)
        page[Word.STEP] = run.step
        page.record_boundary(run.step, collectives, now)
        page[Word.FIRST_STEP_NS] = page[Word.FIRST_STEP_NS] or now
        self._clock.charge(now)
        if self._steps_done == _UNSTEPPED_WARNING:
            self._warn_if_never_stepped()
        if self._trace is not None and self._trace.complete:
            self.finish()
            raise SystemExit(0)  # the code after the loop must not save a half-trained model

    def abandon_step(self) -> None:
        """Leave the current step uncounted."""
        if self.stage is Stage.IN_STEP:
            self.stage, self.batch = Stage.BETWEEN_STEPS, None

    def _record(self, now_ns: int) -> None:
        run, logged, self.logged = self.run, self.logged, {}
        host_s, on_gpu = self._clock.end(now_ns)
        self.records.step(run.step - 1, now_ns, host_s, run.data.ledger(), logged, on_gpu)
        if run.finished or self._trace is not None:
            self.records.flush()
        elif run.loss.suspects(run.step):
            self.records.await_values()  # no snapshot may follow a suspect loss
        self._check_loss()

    def _check_loss(self) -> None:
        if (loss := self.records.loss) is not None and loss is not self._checked_loss:
            self._checked_loss = loss
            self.run.loss.see(*loss)

    # ---- snapshots

    def request_checkpoint(self) -> None:
        """Have one of the next boundaries written to disk."""
        self.keeper.save()
        self._page[Word.SAVE_STEP] = self.run.step + 1 + (self.stage is not Stage.BETWEEN_STEPS)

    def keep_last(self) -> None:
        """No step follows: snapshot the newest boundary, if that was skipped and still can be."""
        if self._join.inside:  # other ranks may have more steps, and saving may be a collective
            self._join.when_all_joined = self._keep_after_join
        else:
            self._keep_pending()

    def _keep_after_join(self) -> None:
        self._keep_pending()
        self.keeper.drain()  # join() is about to write to the parameters
        if self.stage is Stage.FINISHED:
            self.keeper.finish()

    def _stop_snapshots(self) -> None:
        self._pending = None
        self.warn(
            "the ranks take different numbers of steps under join(), so later steps are not "
            "saved, and a restart repeats them: to protect the whole run, give every rank the "
            "same number of batches, as DistributedSampler does"
        )

    def _before_writing(self) -> None:
        self._pending = self.run.described = None
        self.keeper.drain()

    def _keep_pending(self) -> None:
        pending, self._pending = self._pending, None
        if pending is not None and pending.stands(self.run.step, self.stage is Stage.IN_STEP):
            self._keep(pending, last=True)

    def _capture(self, collectives: int = -1, *, force: bool = False) -> None:
        run, strategy = self.run, self.strategy
        described = run.describe(strategy.state())
        self._pending = Boundary.now(run.step, *described, collectives, strategy.connected)
        step_s = self.records.median_s if strategy.has_live_copy and self._steps_done > 1 else 0.0
        if self._keep(self._pending, last=run.finished or force, step_s=step_s):
            self._pending = None

    def _keep(self, boundary: Boundary, *, last: bool, step_s: float = 0.0) -> bool:
        global _unsaved
        content = boundary.step, boundary.tensors, boundary.small, boundary.collectives
        if kept := self.keeper.capture(*content, last=last, copied_step_s=step_s):
            self._page[Word.KEPT_STEP] = boundary.step
        _unsaved = self.keeper.unsaved
        return kept

    def _restore(self) -> None:
        run, page = self.run, self._page
        self._inject_fault(Phase.RESTORING)
        with collector_paused():
            small = self.keeper.restore(run.training)
        if small is not None:
            run.load(small, note)
            with self.in_phase(Phase.UNTRACKED):  # waits for the rank with the longest restore
                run.load_buckets(small, note)
                run.training.all_ranks_loaded()
        if self._pipeline_stage is not None:
            with self.in_phase(Phase.UNTRACKED):
                self._pipeline_stage.rebuild(self._rebuilds)
            page[Word.REBUILD_WEIGHT] = round(self._pipeline_stage.first_weight * WEIGHT_ONE)
            if self._rebuilds and run.finished:
                self.warn(
                    "no step is left to train the rebuilt stage: raise total_steps and resume"
                )
        page[Word.STEP] = page[Word.BEGAN_STEP] = page[Word.KEPT_STEP] = run.step
        page[Word.RESTORED_NS] = time.monotonic_ns()
        try:
            self.strategy.join((small or {}).get("fleet", {}))
        except RunEndedError as error:
            self._leave_ended_run(error)
            raise SystemExit(0) from None  # the script must not use its outdated model
        run.training.finish_load()  # if another replica group's state was taken
        page[Word.STEP] = page[Word.BEGAN_STEP] = run.step

    # ---- ending

    @property
    def stopping(self) -> bool:
        """Whether a graceful stop was requested."""
        return bool(self._page[Word.PAUSE] or self._page[Word.STOP_AT]) or self.keeper.stop_asked

    def may_continue(self) -> bool:
        """Whether another step may follow.  Waits while the ranks agree on the step to stop at."""
        page, step = self._page, self.run.step
        if self.stage is not Stage.BETWEEN_STEPS or self.run.finished:
            return False
        if self.keeper.stop_here(step):
            self.exit_code, self._pending = self.keeper.stop(step), None
            self._stop()
            return False
        if page[Word.PAUSE] or page[Word.STOP_AT]:
            self._set_phase(Phase.HOLDING)
            page[Word.HELD_AT] = step + 1
            while page[Word.PAUSE] and not page[Word.STOP_AT]:
                time.sleep(0.001)  # a field in shared memory has no event to wait for
            page[Word.HELD_AT] = 0
            if page[Word.STOP_AT] == step + 1:
                self._stop()
                return False
        self._set_phase(Phase.BOUNDARY)
        return True

    def finish(self, *, complete: bool = True) -> None:
        """End the run after its last step; ``complete``: all replica groups end here."""
        if self.stage is not Stage.BETWEEN_STEPS:
            return
        if self._steps_done == self.run.step < _UNSTEPPED_WARNING:
            self._warn_if_never_stepped()
        if self._pipeline_stage is not None:
            self._pipeline_stage.pipeline.batch_check.verify(wait=True)
        self.keep_last()
        if complete:
            self.keeper.drain()
            self.strategy.finish()
        self.stage = Stage.FINISHED
        self.leave()

    def leave(self) -> None:
        """The loop was left: complete the snapshot in progress, and leave the fleet."""
        if self.stage is Stage.IN_STEP:  # the step may have changed anything
            self._pending = None
            self.abandon_step()
        self.strategy.close()
        self.keeper.finish()
        self.records.flush(FLUSH_TIMEOUT_S)
        if self._page[Word.PHASE] != Phase.STOPPED:
            self._set_phase(Phase.FINISHED)

    def close(self) -> None:
        """Leave the loop for good, and remove the hooks."""
        self.closed = True
        self.leave()
        self._hooks.close()
        self.keeper.close()
        self.records.close()

    def _stop(self) -> None:
        """Stop with the state of the newest boundary."""
        self._keep_pending()
        self._end_early(Phase.STOPPED)

    def _leave_ended_run(self, error: RunEndedError) -> None:
        self.warn(f"{error}: this one came back too late, with nothing left to do")
        self._page[Word.BEGAN_STEP] = self._page[Word.TOTAL_STEPS] or self.run.step
        self._end_early(Phase.FINISHED)

    def _end_early(self, phase: Phase) -> None:
        self.stage = Stage.STOPPED
        self.strategy.close()
        self.keeper.finish()
        self.records.flush(FLUSH_TIMEOUT_S)
        self._set_phase(phase)
        if self.on_stop is not None:
            self.on_stop()

    # ---- optimizer hooks

    def _install_hooks(self, scaler: Any) -> contextlib.ExitStack:
        hooks = contextlib.ExitStack()
        for optimizer in self.run.training.hookable():
            hooks.enter_context(optimizer.register_step_pre_hook(self._on_optimizer_step))
            if (stage := self._pipeline_stage) is not None:
                hooks.enter_context(optimizer.register_step_pre_hook(stage.before_optimizer))
                hooks.enter_context(optimizer.register_step_post_hook(stage.after_optimizer))
            hooks.enter_context(optimizer.register_step_post_hook(self._after_optimizer))
        if scaler is not None:
            hooks.callback(vars(scaler).update, step=scaler.step, update=scaler.update)
            hook_scaler(scaler, self._before_scaler, self._dropped)
        return hooks

    def _dropped(self) -> bool:
        return self.strategy.dropped or self.stage is Stage.STOPPED

    def _tell_strategy(self, optimizer: torch.optim.Optimizer | None) -> None:
        try:
            self.strategy.before_optimizer(optimizer)
        except StopRequested:
            self._stop()

    def _before_scaler(self) -> None:
        self._tell_strategy(None)
        self.stepped = True  # also when the scaler finds an inf and skips the optimizer
        self._optimizer_steps += 1

    def _on_optimizer_step(
        self, optimizer: torch.optim.Optimizer, args: Any = (), kwargs: Any = None
    ) -> tuple[Any, Any] | None:
        """torch's optimizers call their closure before they write, so the copy may overlap it."""
        closure = kwargs.get("closure") if self.overlap_closures and kwargs else None
        torchs = type(optimizer).__module__.startswith("torch.optim.")
        if closure is None or not torchs or isinstance(optimizer, torch.optim.LBFGS):
            self._before_optimizer(optimizer)
            return None

        def closure_then_wait() -> Any:
            loss = closure()
            self._before_optimizer(optimizer)
            return loss

        return args, {**kwargs, "closure": closure_then_wait}

    def _before_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        self._tell_strategy(optimizer)
        if self.stage is Stage.STOPPED:  # the weights stay those that were saved
            optimizer.zero_grad(set_to_none=True)
            return
        self._pending = self.run.described = None
        self._graphed = self._graphed or in_cuda_graph()
        with self._telemetry.snapshot_wait() if self._telemetry else contextlib.nullcontext():
            self.keeper.barrier()
        if self.stage is Stage.IN_STEP:
            self._set_phase(Phase.OPTIMIZER)
            self._inject_fault(Phase.OPTIMIZER)
        elif not self._graphed:
            self.warn(
                "optimizer.step() was called outside a step of the Session, so ftrain neither "
                "counts nor saves it: train inside `for step, batch in session.steps()`, or "
                "between session.begin_step() and session.end_step()"
            )

    def _after_optimizer(self, *_: Any) -> None:
        page, statistics = self._page, self.keeper.statistics()
        self.stepped = True
        self._optimizer_steps += 1
        page[Word.OPTIMIZER_STEPS] = self._optimizer_steps
        if self.stage is Stage.IN_STEP:
            poll_bit_flip(page, self.run.step, self.run.training.named_parameters)
            self._set_phase(Phase.STEP)
        page[Word.BARRIER_NS] = statistics.barrier_ns
        page[Word.CAPTURE_NS] = statistics.copy_ns + statistics.hash_ns
        page[Word.CAPTURE_BYTES] = statistics.bytes_copied
        page[Word.CAPTURES_SKIPPED] = statistics.skipped
        page[Word.CAPTURED_STEP] = statistics.captured_step + 1

    # ---- telemetry and warnings

    @contextlib.contextmanager
    def in_phase(self, phase: Phase) -> Iterator[None]:
        """Show the watchdog ``phase`` for the duration of the block."""
        before = Phase(self._page[Word.PHASE])
        if before is not Phase.STOPPED:
            self._set_phase(phase)
        try:
            yield
        finally:
            if self._page[Word.PHASE] == phase:  # else steps were taken inside the block
                self._set_phase(before)

    def warn(self, text: str) -> None:
        """Show a warning once, on rank 0."""
        if self.run.training.rank == 0 and text not in self._warned:
            self._warned.add(text)
            note(text)

    def _warn_if_never_stepped(self) -> None:
        if self._steps_done and not self._optimizer_steps:
            self.warn(
                f"{self._steps_done} steps went by and no registered optimizer was stepped, so no "
                "snapshot was taken: give Session the optimizer whose step() the script calls"
            )

    def _inject_fault(self, phase: Phase) -> bool:
        """Inject the fault that is due here; True: skip this step's all-reduce."""
        return poll_fault(self._page, self.run.step, phase) is not None

    def _set_phase(self, phase: Phase) -> None:
        if self._join.uneven and phase in (Phase.STEP, Phase.OPTIMIZER, Phase.BOUNDARY):
            phase = Phase.UNTRACKED  # the watchdog would compare the ranks' step numbers
        self._page.set_phase(phase, time.monotonic_ns())
        if self._telemetry is not None:
            self._telemetry.set_phase(phase)


def _publish_step(page: TelemetryPage, median_s: float) -> None:
    """A step counts as done once it is timed, which on a GPU is after the host has ended it."""
    page[Word.STEP_MEDIAN_NS] = int(median_s * 1e9)
    page[Word.STEPS_DONE] += 1


def _open_strategy(
    context: StrategyContext, environment: RankEnvironment, replicas: str | None
) -> ReplicaStrategy:
    place = fleet_place(environment, replicas)
    if place is None:
        return ReplicaStrategy(context)
    if replicas == "diloco":
        return DilocoStrategy(context, place, environment.config.diloco)
    return SyncStrategy(context, place)


def hook_scaler(scaler: Any, stepping: Callable[[], None], dropped: Callable[[], bool]) -> None:
    """Call ``stepping`` before each step of a GradScaler.

    While ``dropped()``, gradients are missing on purpose.  The scaler would raise an error, so it
    is bypassed and keeps its scale.
    """
    step, update = scaler.step, scaler.update

    def hooked_step(*args: Any, **kwargs: Any) -> Any:
        stepping()
        return None if dropped() else step(*args, **kwargs)

    def hooked_update(new_scale: Any = None) -> None:
        update(scaler.get_scale() if new_scale is None and dropped() else new_scale)

    scaler.step, scaler.update = hooked_step, hooked_update


def note(text: str) -> None:
    """Show a message to the user."""
    sys.stderr.write(f"ftrain: {text}\n")


def unsaved() -> str:
    """Why the run's last step has no checkpoint, if this process knows; otherwise ""."""
    return _unsaved

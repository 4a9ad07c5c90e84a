"""Hooks the steps of optimizers and loss scalers, which is how ftrain learns of an update.

Before an optimizer writes, the replica groups average their gradients, and the snapshot in
progress has to be complete.  Afterwards the step counts as an update.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

from torch.optim import LBFGS, Optimizer

from ftrain.checkpoint.device import in_cuda_graph
from ftrain.runtime.base.patching.catalog import SESSION
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.state.data.skips import Skips
from ftrain.runtime.state.gradients.pending import PendingGradients
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.step.budget.bookkeeping import BookkeepingTimer
from ftrain.runtime.step.loop_settings import LoopSettings
from ftrain.runtime.step.observers.announcer import Announcer
from ftrain.runtime.step.rollback.obstacles import Obstacles
from ftrain.runtime.step.skipped.dry_runs import DryRuns
from ftrain.runtime.step.snapshot_taker import SnapshotTaker
from ftrain.runtime.step.status import IN_STEP, STOPPED, StepStatus
from ftrain.runtime.step.strategy import ReplicaStrategy, StopRequested


class OptimizerHooks:
    """Guards and counts a rank's updates.  The hooks stay installed across generations.

    Attributes:
        stepped: an optimizer has stepped in the current or newest step.
        optimizer_steps: how often any optimizer or loss scaler has stepped in this generation.
        graphed: the optimizer's step is part of a CUDA graph, whose replays call no hook.
        update_counted: ``run.updates`` includes the update of the current step.

    ``stop`` ends the run when the replica strategy asks for that inside ``optimizer.step()``.  An
    optimizer holds its hooks, so it keeps the owner of ``stop`` alive until :meth:`remove`.
    """

    _strategy: ReplicaStrategy
    _dry_runs: DryRuns
    _gradients: PendingGradients

    def __init__(
        self,
        run: RunState,
        status: StepStatus,
        *,
        loop: LoopSettings,
        announcer: Announcer,
        snapshots: SnapshotTaker,
        skips: Skips,
        obstacles: Obstacles,
        timer: BookkeepingTimer,
        stop: Callable[[], None],
    ) -> None:
        self.graphed = False
        self._run = run
        self._status = status
        self._loop = loop
        self._announcer = announcer
        self._snapshots = snapshots
        self._skips = skips
        self._obstacles = obstacles
        self._timer = timer
        self._stop = stop
        self._installed = contextlib.ExitStack()
        self.reset()

    def install(self, scaler: Any) -> None:
        """Hook the registered optimizers, ``scaler`` if there is one, and a framework's scalers."""
        training = self._run.training
        keep = self._installed.enter_context
        self._gradients = training.gradients
        self._gradients.follow(training.hookable())
        for optimizer in training.hookable():
            keep(optimizer.register_step_pre_hook(self.before_step))
            keep(optimizer.register_step_post_hook(self.after_step))
        for one in filter(None, [scaler, *getattr(training, "inner_scalers", ())]):
            keep(hook_scaler(one, self._before_scaler, self._lacks_gradients, self._after_scaler))

    def remove(self) -> None:
        """Undo :meth:`install`."""
        self._installed.close()

    # ---- generations and steps

    def reset(self) -> None:
        """Forget the updates of the previous generation."""
        self.stepped = False
        self.optimizer_steps = 0
        self.update_counted = False
        self._in_optimizer = False

    def use_strategy(self, strategy: ReplicaStrategy) -> None:
        """Tell a new generation's strategy of each optimizer step."""
        self._strategy = strategy

    def use_dry_runs(self, dry_runs: DryRuns) -> None:
        """Let no optimizer write in the dry runs of a new generation."""
        self._dry_runs = dry_runs

    def step_began(self) -> None:
        """A step begins.  With a CUDA graph no hook will show its update, so that is assumed."""
        self.stepped = self.graphed and not self._status.left_out
        self.update_counted = False
        self._in_optimizer = False

    def count_update(self) -> None:
        """Count the open step's update once, however many optimizers step in it."""
        updated = self.stepped and self._status.stage is IN_STEP
        if updated and not self.update_counted and self._run.updates is not None:
            self.update_counted = True
            self._run.updates += 1

    @property
    def updated(self) -> bool:
        """Whether an optimizer has stepped in a step that is still open."""
        return self.stepped and self._status.stage is IN_STEP

    @property
    def in_step_body(self) -> bool:
        """Whether a step is open, and none of its optimizers is writing."""
        return self._status.stage is IN_STEP and not self._in_optimizer

    def warn_if_never_stepped(self) -> None:
        """Warn if this generation has had steps, and no hook was called in any."""
        if (steps := self._status.steps_done) and not self.optimizer_steps:
            self._announcer.warn(
                f"{steps} steps went by and no registered optimizer was stepped, so no "
                "snapshot was taken: give Session the optimizer whose step() the script calls"
            )

    # ---- optimizers

    def before_step(
        self, optimizer: Optimizer, args: Any = (), kwargs: Any = None
    ) -> tuple[Any, Any] | None:
        """The pre-hook of ``optimizer.step()``; returns other arguments for it, or None."""
        closure: Any = kwargs.get("closure") if self._loop.overlap_closures and kwargs else None
        # A snapshot may overlap a closure only if that runs once, before any write.  Torch's own
        # optimizers do so, except LBFGS.
        is_torchs = type(optimizer).__module__.startswith("torch.optim.")
        overlaps = closure is not None and is_torchs and not isinstance(optimizer, LBFGS)
        if not overlaps:
            self._before_writing(optimizer)
        for call in self._announcer.on.optimizer_called:
            call(optimizer)
        if not overlaps:
            return None

        def closure_then_wait() -> Any:
            loss = closure()
            self._before_writing(optimizer)
            return loss

        return args, {**kwargs, "closure": closure_then_wait}

    def _before_writing(self, optimizer: Optimizer) -> None:
        self._in_optimizer = True
        try:
            self._strategy.before_optimizer(optimizer)
        except StopRequested:
            self._stop()
        if self._keeps_weights():
            # A hook can't cancel the step, but an optimizer skips parameters without gradients.
            optimizer.zero_grad(set_to_none=True)
            return
        timer = self._timer
        began_ns = timer.cpu_ns()
        self._snapshots.drop_boundary()
        self.graphed = self.graphed or in_cuda_graph()
        if self.graphed or not self._snapshots.backend.is_quiet(self._run.step):
            self._snapshots.wait_for_capture()
            # The wait is a cost of the snapshot, and not of the hooks.
            began_ns = timer.cpu_ns()
        if self._status.stage is IN_STEP:
            self._loop.on_update()
            for call in self._announcer.on.before_optimizer:
                call()
        elif not self.graphed:
            self._announcer.warn(
                "optimizer.step() was called outside a step of the Session, so ftrain neither "
                "counts nor saves it: train inside `for step, batch in session.steps()`, or "
                "between session.begin_step() and session.end_step()"
            )
        timer.hooks_ns += timer.cpu_ns() - began_ns

    def _keeps_weights(self) -> bool:
        """Whether the weights have to stay those that were saved."""
        if self._status.stage is STOPPED or self._dry_runs.frozen is not None:
            return True
        # A rank that warms up has no state of the run yet, and its optimizer warms up too.
        return self._status.discarding and not self._obstacles.warming_up

    def after_step(self, optimizer: Optimizer, *_: Any) -> None:
        """The post-hook of ``optimizer.step()``."""
        self._in_optimizer = False
        # A dry run replaces step(), and gets here only if the script has kept a reference to that.
        if self._dry_runs.frozen is not None:
            self._dry_runs.on_update()
            return
        gradients = self._gradients
        gradients.update += not self.stepped
        if optimizer in gradients.last_steps:
            if gradients.update == 1 or gradients.last_steps[optimizer] < gradients.update - 1:
                gradients.examine(optimizer)
            gradients.last_steps[optimizer] = gradients.update
        self.stepped = True
        self.optimizer_steps += 1
        self.count_update()
        self._skips.close_step()
        for call in self._announcer.on.after_optimizer:
            call(optimizer, self._status.stage is IN_STEP)

    # ---- loss scalers

    def _before_scaler(self) -> None:
        if self._dry_runs.frozen is not None:
            self._dry_runs.on_update()
            return
        try:
            self._strategy.before_optimizer(None)
        except StopRequested:
            self._stop()
        # The step counts as an update also if the scaler finds an inf, and skips the optimizer.
        self._gradients.update += not self.stepped
        self.stepped = True
        self.optimizer_steps += 1
        self.count_update()

    def _lacks_gradients(self) -> bool:
        return self._strategy.dropped or self._keeps_weights()

    def _after_scaler(self, scaler: Any, optimizer: Any) -> None:
        gradients = self._gradients
        # After an overflow the optimizer is not called, but its gradients are used up all the same.
        if optimizer in gradients.last_steps and gradients.last_steps[optimizer] < gradients.update:
            gradients.examine(optimizer)
            gradients.last_steps[optimizer] = gradients.update
        for call in self._announcer.on.after_scaler:
            call(scaler)


def hook_scaler(
    scaler: Any,
    stepping: Callable[[], None],
    dropped: Callable[[], bool],
    stepped: Callable[[Any, Any], None] = lambda scaler, optimizer: None,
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
        stepped(scaler, args[0] if args else kwargs["optimizer"])
        return result

    def hooked_update(update: Callable[..., None], new_scale: Any = None) -> None:
        update(scaler.get_scale() if new_scale is None and dropped() else new_scale)

    patches = Patches(SESSION)
    patches.wrap(scaler, "step", hooked_step)
    patches.wrap(scaler, "update", hooked_update)
    return patches

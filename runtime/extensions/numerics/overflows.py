"""Reports a job whose loss scaler skips every update; checkpoint/protocol/overflows.py decides."""

from __future__ import annotations

import shlex
from collections import deque
from dataclasses import astuple, dataclass
from typing import Any

import torch

from ftrain.checkpoint.device import StreamEvents, copy_to_host, in_cuda_graph
from ftrain.checkpoint.formats.codec import Item
from ftrain.checkpoint.protocol.overflows import Streak, after_update, saved_streak
from ftrain.comms.errors import NumericsError
from ftrain.comms.protocol.messages import FailureKind
from ftrain.comms.protocol.phases import Phase
from ftrain.recovery.protocol.membership.replay import Action
from ftrain.runtime.base import rank_process
from ftrain.runtime.base.own_steps import own_step
from ftrain.runtime.base.patching.catalog import OVERFLOWS
from ftrain.runtime.base.patching.switches import guarded
from ftrain.runtime.state.optimizers.loss_scale import ScaledUpdate, grad_scaler_update
from ftrain.runtime.state.optimizers.step_hooks import StepHooks
from ftrain.runtime.state.tensors.sharding import local_part
from ftrain.runtime.step.observers.base import Order, StepObserver, observer
from ftrain.runtime.step.observers.views import StepView

_SCALER_EVENTS = "step_began", "before_snapshot", "numerics_error"
_ADVICE = (
    "The last checkpoint from before that step, if there is one, is kept, and `ftrain checkpoints "
    "list {run}` shows it. Stop the job, and go back with `ftrain checkpoints rollback {run} --step"
    " N`. Then use bfloat16, fix the data, or lower the learning rate, and launch with --continue"
)


@dataclass(frozen=True, slots=True)
class _Unread:
    """An update whose overflow flag and scale may still be on their way from a GPU."""

    step: int
    hysteresis: int
    values: torch.Tensor
    copy: torch.Tensor
    arrived: StreamEvents


class OverflowObserver(StepObserver):
    """All ranks skip the same updates, so each follows its own scaler, and rank 0 reports."""

    def __init__(self, lifecycle: StepView) -> None:
        super().__init__(lifecycle)
        self._streak: Streak | None = None
        self._unread: deque[_Unread] = deque()
        self._current: tuple[torch.Tensor, int] | None = None  # this step's values and hysteresis
        self._rewinds = self._reported = self._wants_checkpoint = False

    def loop_started(self) -> None:
        """Continue the restored streak."""
        generation, config = self._generation, self._generation.environment.config
        alone = generation.plan is not None and not self._lifecycle.strategy.connected
        self._rewinds = alone and bool(config.numerics.rewinds_max)
        self._streak = saved_streak(self._run.restored_overflows)
        self._run.overflows = lambda: self._state() or {}
        # Without it, a collapse in the first interval would leave nothing to go back to.
        timed = config.checkpoint.enabled and not config.checkpoint.durable_every_steps
        is_new = alone and not self._run.step and generation.backend.scans_snapshots
        on_first_node = generation.environment.rank < generation.environment.local_world_size
        self._wants_checkpoint = timed and is_new and on_first_node
        if self._streak is None:  # until there is a scaler
            self._mute(*_SCALER_EVENTS)

    def step_began(self, now_ns: int) -> None:
        """Forget a step that was not counted."""
        self._current = None

    def after_scaler(self, scaler: Any) -> None:
        """Take a GradScaler's result."""
        self._add(grad_scaler_update(scaler))

    def after_optimizer(self, optimizer: torch.optim.Optimizer, in_step: bool) -> None:
        """Take the result of a framework that scales the loss itself."""
        if isinstance(optimizer, StepHooks):
            self._add(optimizer.scaled_update())

    def before_snapshot(self) -> None:
        """Judge the updates that have arrived."""
        if self._current is not None:
            (values, hysteresis), self._current = self._current, None
            step = self._lifecycle.skips.update_start(self._run.step - 1)
            copy = copy_to_host(values)
            arrived = StreamEvents([values.device] if values.is_cuda else [])
            self._unread.append(_Unread(step, hysteresis, values, copy, arrived))
        self._judge()

    def numerics_error(self, *, last: bool, stopping: bool) -> NumericsError | None:
        """The end of learning, if the job rewinds."""
        if stopping:  # the snapshot has what is undecided
            return None
        if last and self._unread:
            with self._lifecycle.in_phase(Phase.UNTRACKED):
                self._unread[-1].arrived.synchronize()
            self._judge()
        if last and not self._rewinds:  # ranks that have restored the last step judge no update
            self._report_if_stopped()
        if self._streak is None or not (self._reported and self._rewinds):
            return None
        return NumericsError(_stopped_text(self._streak), FailureKind.OVERFLOW, self._streak.step)

    def _add(self, update: ScaledUpdate | None) -> None:
        """Record an optimizer's update.  Of several in a step, one that is skipped counts."""
        if update is None or in_cuda_graph():
            return
        self._unmute(*_SCALER_EVENTS)
        scale = update.scale
        device = scale.device if isinstance(scale, torch.Tensor) else torch.device("cpu")
        first, *others = (_scalar(flag, device) for flag in update.overflows)
        values = torch.stack([sum(others, first), _scalar(scale, device)])
        if self._current is not None:
            earlier = self._current[0].to(device, non_blocking=values.is_cuda)
            values = torch.where(earlier[0] != 0, earlier, values)
        self._current = values, update.hysteresis

    def _judge(self) -> None:
        while self._unread and self._unread[0].arrived.query():
            if self._reported and self._rewinds:
                return  # the same finding, however many updates have arrived together
            update, before = self._unread.popleft(), self._streak
            skipped, scale = update.copy.tolist()
            self._streak = after_update(before, update.step, skipped, scale, update.hysteresis)
            if self._streak is None:
                self._applied(update.step, before)
            else:
                self._report_if_stopped()

    def _report_if_stopped(self) -> None:
        if self._streak is not None and self._streak.stopped and not self._reported:
            self._reported, text = True, _stopped_text(self._streak)
            advice = _ADVICE.format(run=shlex.quote(self._generation.environment.run_dir))
            text = text if self._rewinds else f"{text}. {advice}"
            self._report(Action.LEARNING_STOPPED, self._streak.step, text)

    def _applied(self, step: int, ended: Streak | None) -> None:
        if self._wants_checkpoint:
            self._wants_checkpoint = False
            self._generation.request_checkpoint(self._run.step)
        if ended is not None and ended.stopped:
            self._reported = False
            skipped = f"{ended.skipped} skipped updates"
            text = f"learning has resumed at step {own_step(step)}, after {skipped}"
            self._report(Action.LEARNING_RESUMED, step, text)

    def _report(self, action: Action, step: int, text: str) -> None:
        if (launcher := rank_process.launcher()) is None:
            self._lifecycle.warn(text)
        elif self._run.training.rank == 0:
            launcher.report_learning(action, step, text)

    @guarded(OVERFLOWS)
    def _state(self) -> dict[str, Any]:
        if self._streak is None and not self._unread:
            return {}
        unread = [(one.step, *map(Item, one.values), one.hysteresis) for one in self._unread]
        return {"streak": self._streak and astuple(self._streak), "unread": unread}


@observer(Order.CHECKS + 7, OVERFLOWS)
def _observe(lifecycle: StepView) -> StepObserver | None:
    enabled = lifecycle.generation.environment.config.numerics.enabled
    return OverflowObserver(lifecycle) if enabled else None


def _stopped_text(streak: Streak) -> str:
    return f"learning has stopped at step {own_step(streak.step)}: {streak}"


def _scalar(value: torch.Tensor | float, device: torch.device) -> torch.Tensor:
    if isinstance(value, torch.Tensor):
        return local_part(value).reshape(()).to(device, non_blocking=device.type != "cpu")
    # DeepSpeed's scale is a Python number, which may be too large for float32.
    return torch.full((), float(value), dtype=torch.float64, device=device)

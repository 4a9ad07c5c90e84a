"""Gives each update's loss and gradient norm to the spike detector, and reports its findings."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from numbers import Real
from typing import Any

import torch

from ftrain.checkpoint.device import StreamEvents, copy_to_host
from ftrain.comms.errors import NumericsError
from ftrain.comms.protocol.messages import FailureKind
from ftrain.comms.protocol.phases import Phase
from ftrain.recovery.protocol.rewind import AFTER_ONSET, RECURS_WITHIN
from ftrain.recovery.protocol.spikes import (
    BACKWARD_LOSS,
    GRADIENT_NORM,
    LASTING_UPDATES,
    LOSS,
    Spike,
    SpikeDetector,
)
from ftrain.runtime.base import rank_process
from ftrain.runtime.base.own_steps import own_step
from ftrain.runtime.base.patching.catalog import SPIKE_VALUES, SPIKES, check, missing
from ftrain.runtime.base.patching.switches import guarded
from ftrain.runtime.extensions.numerics import clipping
from ftrain.runtime.extensions.numerics.backward import add_listener, has_values, remove_listener
from ftrain.runtime.state.tensors.sharding import local_part
from ftrain.runtime.step.observers.base import Order, StepObserver, observer
from ftrain.runtime.step.observers.views import StepView

# A GPU's values are read this many updates later.  It is fixed, so that all ranks and all runs
# find a spike in the same order, and a host that is so far ahead waits for CUDA's queue anyway.
_GPU_DELAY_UPDATES = 4
_FACTORS_MAX = 3


@dataclass(frozen=True, slots=True)
class _Update:
    """An update's values, of which those ``named`` are still on their way from a GPU."""

    step: int
    values: dict[str, float]
    named: list[str]
    on_gpu: torch.Tensor | None = None
    copy: tuple[torch.Tensor, StreamEvents] | None = None

    def read(self) -> dict[str, float]:
        if self.on_gpu is None:
            return self.values
        tensor, arrived = self.copy or (self.on_gpu, None)  # no copy: it was restored
        if arrived is not None and not arrived.query():
            arrived.synchronize()
        return self.values | dict(zip(self.named, tensor.tolist(), strict=True))


class SpikeObserver(StepObserver):
    """Every rank judges its own values, so no collective is needed."""

    _detector: SpikeDetector | None = None  # once the loop has started

    def loop_started(self) -> None:
        """Continue from the restored window."""
        environment, saved = self._generation.environment, self._run.restored_spikes
        numerics, fleet = environment.config.numerics, self._lifecycle.strategy.connected
        self._rewinds = bool(numerics.rewinds_max) and environment.context is not None and not fleet
        self._detector = SpikeDetector(saved.get("detector"))
        self._waiting = deque(_Update(*one) for one in saved.get("waiting", ()))
        self._sums: dict[str, tuple[Any, int]] = {}  # of the current update, and of how many
        self._on_gpu = False  # some value has come from a GPU, so updates are judged late
        self._start = self._run.step
        self._run.spikes = lambda: self._state() or {}
        check([SPIKE_VALUES], self._lifecycle.warn)
        if not missing(SPIKE_VALUES):
            add_listener(self._on_backward)
            clipping.set_listener(lambda norm: self._add(GRADIENT_NORM, norm))

    def step_counted(self) -> None:
        """Take the logged loss."""
        self._add(LOSS, self._lifecycle.logged.get("loss"))

    def before_snapshot(self) -> None:
        """Judge the update that has ended, or on a GPU an earlier one."""
        if not self._lifecycle.skips.between_updates(self._run.step):
            return
        if self._lifecycle.stepped and not (self._waiting or self._on_gpu):
            self._see(self._start, self._means())
        elif self._lifecycle.stepped:
            self._waiting.append(self._collect())
            late = any(one.on_gpu is not None for one in self._waiting)
            self._judge(keep=_GPU_DELAY_UPDATES if late else 0)
        self._start, self._sums = self._run.step, {}

    def numerics_error(self, *, last: bool, stopping: bool) -> NumericsError | None:
        """A lasting spike, if the job rewinds."""
        if self._detector is None or stopping:  # the snapshot has what is undecided
            return None
        if not (last or self._lifecycle.stepped):  # a new process learns an update's length first
            return None
        if last and self._waiting:
            with self._lifecycle.in_phase(Phase.UNTRACKED):
                self._judge(keep=0)
        how_long = f"has lasted {LASTING_UPDATES} updates"
        if last and self._detector.lasting is None and self._follows_rewind(self._detector.open):
            self._detector.end()
            how_long = "follows a rewind, and lasts to the end of the run"
        # It stays in the snapshots, so a kill before the report can't lose it.
        if (spike := self._detector.lasting) is None or not self._rewinds:
            self._detector.lasting = None
            return None
        text = f"the spike of step {own_step(spike.step)} {how_long} ({spike})"
        return NumericsError(text, FailureKind.SPIKE, spike.step)

    def _follows_rewind(self, spike: Spike | None) -> bool:
        """Whether a rewind may only have moved the bad batches to the steps of this spike."""
        plan, size = self._generation.plan, max(1, self._lifecycle.skips.update_steps)
        if spike is None or plan is None:
            return False
        ends = (one.step + one.count for one in plan.skips if one.count >= AFTER_ONSET * size)
        return any(end <= spike.step < end + RECURS_WITHIN * size for end in ends)

    def close(self) -> None:
        """Remove the listeners."""
        remove_listener(self._on_backward)
        clipping.set_listener(None)

    @guarded(SPIKES)
    def _state(self) -> dict[str, Any]:
        assert self._detector is not None
        waiting = [(one.step, one.values, one.named, one.on_gpu) for one in self._waiting]
        return {"detector": self._detector.state(), "waiting": waiting}

    @guarded(SPIKES)
    def _on_backward(self, roots: Sequence[torch.Tensor]) -> None:
        if self._lifecycle.skips.planned and self._lifecycle.skipping:  # nothing is trained
            return
        for root in roots:
            if root.numel() == 1:
                self._add(BACKWARD_LOSS, unscaled(root))

    def _add(self, name: str, value: Any) -> None:
        if type(value) is float:
            pass
        elif isinstance(value, torch.Tensor):
            if not has_values(value):
                return
            value = local_part(value)
            if value.numel() != 1 or not value.is_floating_point():
                return
            if value.is_cuda:  # a copy, because scripts average the loss in place to log it
                value = value.reshape(()).to(torch.float32, copy=True)
                self._on_gpu = True
            elif value.is_cpu:
                value = value.item()
            else:
                return
        elif isinstance(value, Real):
            value = float(value)
        else:
            return
        total, count = self._sums.get(name, (None, 0))
        self._sums[name] = value if total is None else total + _beside(total, value), count + 1

    def _means(self) -> dict[str, Any]:
        if LOSS in self._sums:
            self._sums.pop(BACKWARD_LOSS, None)
        return {name: total / n if n > 1 else total for name, (total, n) in self._sums.items()}

    def _collect(self) -> _Update:
        means = self._means()
        known = {name: mean for name, mean in means.items() if isinstance(mean, float)}
        if not (named := [name for name in means if name not in known]):
            return _Update(self._start, known, [])
        stacked = torch.stack([_beside(means[named[0]], means[name]) for name in named])
        copy = copy_to_host(stacked), StreamEvents([stacked.device])
        return _Update(self._start, known, named, stacked, copy)

    def _judge(self, keep: int) -> None:
        while len(self._waiting) > keep:
            update = self._waiting.popleft()
            self._see(update.step, update.read())

    def _see(self, step: int, values: dict[str, float]) -> None:
        assert self._detector is not None
        if (spike := self._detector.see(step, values)) is not None:
            self._report(spike)

    def _report(self, spike: Spike) -> None:
        if (launcher := rank_process.launcher()) is None:
            self._lifecycle.warn(f"spike at step {own_step(spike.step)}: {spike}")
        else:
            launcher.report_spike(spike, max(1, self._lifecycle.skips.update_steps))


@observer(Order.CHECKS + 1, SPIKES)
def _observe(lifecycle: StepView) -> StepObserver | None:
    enabled = lifecycle.generation.environment.config.numerics.enabled
    return SpikeObserver(lifecycle) if enabled else None


def unscaled(root: torch.Tensor) -> torch.Tensor:
    """The loss without its last constant factors, such as the scale of any fp16 loss scaler."""
    node: Any = root.grad_fn
    loss = local_part(root)
    for _ in range(_FACTORS_MAX):
        name = "" if node is None else node.name()
        if name not in ("MulBackward0", "DivBackward0") or node.next_functions[1][0] is not None:
            break
        # Under activation checkpointing, reading the factor would run the forward pass again.
        if name == "MulBackward0" and getattr(node._raw_saved_other, "unpack_hook", None) is None:
            factor = local_part(node._saved_other)
            loss = loss / abs(factor if factor.is_floating_point() else factor.to(loss.dtype))
        node = node.next_functions[0][0]
    return loss


def _beside(first: Any, second: Any) -> Any:
    """``second``, on the GPU of ``first``: a rank's model may span several."""
    tensors = isinstance(first, torch.Tensor) and isinstance(second, torch.Tensor)
    return second.to(first.device, non_blocking=True) if tensors else second

"""Fires the injected faults that make a step's numbers wrong, in its backward pass or update."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch.optim.optimizer import (
    Optimizer,
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from ftrain.comms.environment import RankContext
from ftrain.comms.monitoring.telemetry import Word
from ftrain.comms.protocol.phases import Phase
from ftrain.recovery.injection.faults import CATALOGUE, NUMERICAL_FAULTS, FaultKind, fault_step
from ftrain.recovery.injection.numerical import (
    ONCE,
    Firing,
    PostedFault,
    posted_faults,
    record_firing,
)
from ftrain.runtime.extensions.numerics.backward import (
    add_listener,
    parameters_behind,
    remove_listener,
)
from ftrain.runtime.state.tensors.sharding import local_part
from ftrain.runtime.step.observers.base import Order, StepObserver, observer
from ftrain.runtime.step.observers.views import StepView

_INJECTOR_START_S_MAX = 20.0
_SPIKE_SCALE = 100  # times the fault's factor


class NumericalFaultObserver(StepObserver):
    """Reads one word per step while no such fault is posted."""

    def __init__(self, lifecycle: StepView, context: RankContext) -> None:
        super().__init__(lifecycle)
        self._context = context
        self._faults: list[PostedFault] = []
        self._due: list[PostedFault] = []  # in this step
        self._posted_ns = 0
        self._hooks = ExitStack()  # of this step
        self._rates: tuple[Optimizer, list[Any]] | None = None  # while a spike replaces them

    def loop_started(self) -> None:
        """Read the posted faults; a launch's first ranks wait for those of its schedule."""
        context = self._context
        self._faults = posted_faults(context.run_dir)
        self._mute("body_ended")
        if context.formation.restarts:
            return
        timed = [one for one in context.config.faults.schedule if one.at_step >= 0]
        expected = sum(CATALOGUE[one.kind].kind in NUMERICAL_FAULTS for one in timed)
        deadline_s = time.monotonic() + _INJECTOR_START_S_MAX
        while len(self._faults) < expected and time.monotonic() < deadline_s:
            with self._lifecycle.in_phase(Phase.UNTRACKED):
                time.sleep(0.01)  # the injector starts beside the ranks, and may be slower
            self._faults = posted_faults(context.run_dir)

    def step_began(self, now_ns: int) -> None:
        """Install the hooks of the faults that are due."""
        if (posted_ns := self._page[Word.FAULTS_POSTED_NS]) != self._posted_ns:
            self._posted_ns, self._faults = posted_ns, posted_faults(self._context.run_dir)
        if not (self._faults or self._due):
            return
        self._hooks.close()  # of an abandoned step
        place = fault_step(self._page, self._run.step), self._run.training.rank, self._context.node
        self._due = [fault for fault in self._faults if fault.hits(*place)]
        if self._due:
            self._unmute("body_ended")
            add_listener(self._on_backward)
            self._hooks.callback(remove_listener, self._on_backward)
        if any(fault.kind is FaultKind.SPIKE for fault in self._due):
            # Global hooks also reach the optimizer inside DeepSpeed's.
            self._hooks.enter_context(register_optimizer_step_pre_hook(self._raise_rates))
            self._hooks.enter_context(register_optimizer_step_post_hook(self._restore_rates))

    def body_ended(self) -> None:
        """Remove this step's hooks."""
        if self._due:
            self._hooks.close()

    def close(self) -> None:
        """Remove the hooks of an open step."""
        self._hooks.close()

    def _fires(self, fault: PostedFault) -> bool:
        context = self._context
        now = Firing(time.monotonic_ns(), self._run.step, context.epoch, context.node, os.getpid())
        first = record_firing(context.run_dir, fault, now)
        if fault.kind not in ONCE:
            return True
        self._faults = [other for other in self._faults if other is not fault]
        return first

    def _on_backward(self, roots: Sequence[torch.Tensor]) -> Sequence[torch.Tensor]:
        for fault in self._due:
            if fault.kind is FaultKind.GRADIENT_FLIP:
                if (parameters := parameters_behind(roots)) and self._fires(fault):
                    self._flip_next_gradient(parameters[0])
            elif fault.kind is not FaultKind.SPIKE and self._fires(fault):
                with torch.enable_grad():
                    roots = [root * math.nan for root in roots]
        return roots

    def _flip_next_gradient(self, parameter: Any) -> None:
        def flip(gradient: torch.Tensor) -> torch.Tensor:
            handle.remove()
            flipped = gradient.clone()
            values = local_part(flipped._values() if flipped.is_sparse else flipped)
            values.copy_(torch.where(values.abs() == values.abs().max(), -values, values))
            return flipped

        handle = self._hooks.enter_context(parameter.register_hook(flip))

    def _raise_rates(self, optimizer: Optimizer, *_: Any) -> None:
        if self._rates is not None:  # an optimizer inside another one
            return
        self._rates = optimizer, [group.get("lr") for group in optimizer.param_groups]
        for fault in self._due:
            if fault.kind is FaultKind.SPIKE and self._fires(fault):
                for group in optimizer.param_groups:
                    if group.get("lr") is not None:
                        group["lr"] = group["lr"] * _SPIKE_SCALE * fault.factor

    def _restore_rates(self, optimizer: Optimizer, *_: Any) -> None:
        if self._rates is not None and self._rates[0] is optimizer:
            for group, rate in zip(optimizer.param_groups, self._rates[1], strict=False):
                if rate is not None:
                    group["lr"] = rate
            self._rates = None


@observer(Order.FAULTS + 1)
def _observe(lifecycle: StepView) -> StepObserver | None:
    context = lifecycle.generation.environment.monitor
    return None if context is None else NumericalFaultObserver(lifecycle, context)

"""Finds optimizers that train the Session's parameters without being registered with it.

Their state can't be restored, because a restarted script has not created them yet.  Their steps
still count as updates, so that the weights go on being saved.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch.optim.optimizer import (
    Optimizer,
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from ftrain.runtime.state.optimizers.optimizer_state import HARMLESS_HOOKS, STAGES_ADVICE
from ftrain.runtime.state.optimizers.overrides import inner_optimizers
from ftrain.runtime.step.observers.views import StepControl

_ACCUMULATION_MAX = 128  # batches; gradients that wait for longer are of an unused optimizer
_current: weakref.ref[UnregisteredOptimizers] | None = None  # hooks must not keep a Session alive


@dataclass(slots=True)
class _Seen:
    optimizer: weakref.ref[Optimizer]
    groups: int
    trained: set[int]  # id() of the registered parameters in those groups
    counts: bool = False  # its steps are updates
    streak: int = 0  # its steps since the Session's optimizer_steps became `since`
    since: int = -1


class UnregisteredOptimizers:
    """Calls the lifecycle's hooks, ``before`` and ``after``, for unregistered optimizers."""

    def __init__(
        self, lifecycle: StepControl, before: Callable[..., Any], after: Callable[..., None]
    ) -> None:
        global _current
        self._lifecycle, self._before, self._after = lifecycle, before, after
        self._hooked = set(map(id, lifecycle.run.training.hookable()))
        self._seen: dict[int, _Seen] = {}
        if _current is None:
            _install_hooks()
        _current = weakref.ref(self)

    def before_step(self, optimizer: Optimizer, *arguments: Any) -> Any:
        """Any optimizer of this process is about to step."""
        if id(optimizer) in self._hooked:
            return None
        if self._lifecycle.in_step_body and not self._counts(optimizer):
            seen = self._seen.get(id(optimizer))
            if seen is None or seen.groups != len(optimizer.param_groups):
                seen = self._seen[id(optimizer)] = self._examine(optimizer)
            if seen.trained and self._takes_over(seen):
                seen.counts = True
                self._lifecycle.run.training.add_trained(seen.trained)
        return self._before(optimizer, *arguments) if self._counts(optimizer) else None

    def after_step(self, optimizer: Optimizer) -> None:
        """Any optimizer of this process has stepped."""
        if self._counts(optimizer):
            self._after(optimizer)

    def _counts(self, optimizer: Optimizer) -> bool:
        seen = self._seen.get(id(optimizer))
        return seen is not None and seen.counts and not self._lifecycle.closed

    def _examine(self, optimizer: Optimizer) -> _Seen:
        run, key, known = self._lifecycle.run, id(optimizer), self._seen
        trained = {id(p) for group in optimizer.param_groups for p in group["params"]}
        trained &= set(map(id, run.training.named_parameters().values()))
        if not self._hooked.isdisjoint(map(id, inner_optimizers("", optimizer).values())):
            trained = set()  # a wrapper around a registered one
        if trained and not run.unsaved_optimizer and not run.training.saves(optimizer):
            kind = type(optimizer).__name__
            run.unsaved_optimizer = f"the {kind} that first stepped in step {run.own_step}"
            self._lifecycle.warn(
                f"step {run.own_step} trains the model with an optimizer ({kind}) that is not "
                "registered. The weights are still saved, but this optimizer is not, so a resumed "
                f"run will differ: {STAGES_ADVICE}"
            )
        reference = weakref.ref(optimizer, lambda _: known.pop(key, None))
        return _Seen(reference, len(optimizer.param_groups), trained)

    def _takes_over(self, seen: _Seen) -> bool:
        """Whether its steps count as updates.  With separate parameters, as a probe's, not while
        registered optimizers are in use: a snapshot could fall inside their accumulation."""
        lifecycle = self._lifecycle
        registered = lifecycle.run.training.optimizer_parameters()
        if not seen.trained.isdisjoint(map(id, registered)):
            return True
        is_new = not seen.streak and lifecycle.optimizer_steps > 0
        seen.streak = seen.streak + 1 if seen.since == lifecycle.optimizer_steps else 1
        seen.since = lifecycle.optimizer_steps
        if lifecycle.stepped or not (is_new or seen.streak > 1):
            return False
        accumulating = any(p.requires_grad and p.grad is not None for p in registered)
        return not accumulating or seen.streak > _ACCUMULATION_MAX


def _install_hooks() -> None:
    """Hook all optimizers for the life of the process: a script need not close its Session."""

    def before(optimizer: Optimizer, *arguments: Any) -> Any:
        watch = _current and _current()
        return watch.before_step(optimizer, *arguments) if watch else None

    def after(optimizer: Optimizer, *_: Any) -> None:
        if watch := _current and _current():
            watch.after_step(optimizer)

    eager: Callable[..., Any] = torch.compiler.disable  # a compiled step() has to call them too
    HARMLESS_HOOKS.add(register_optimizer_step_pre_hook(eager(before)).id)
    HARMLESS_HOOKS.add(register_optimizer_step_post_hook(eager(after)).id)

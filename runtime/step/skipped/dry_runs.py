"""Runs the loop's body in a skipped step, because only the script can fetch that step's batch.

The model's input then shows whether the batch has come again.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any

import torch

from ftrain.checkpoint.device import in_cuda_graph
from ftrain.comms.errors import SkipError
from ftrain.comms.protocol.messages import FailedUpdate
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base.agreement import Agreement
from ftrain.runtime.base.own_steps import own_step
from ftrain.runtime.state.values.digests import full_digest
from ftrain.runtime.step.generation import note
from ftrain.runtime.step.observers.views import StepView
from ftrain.runtime.step.skipped.frozen import FrozenState, leaves


@dataclass(frozen=True, slots=True)
class UnfinishedStep:
    """A skipped step whose body has begun and not ended.  ``replayed``: it has just failed."""

    step: int
    update: FailedUpdate
    replayed: bool


_unfinished: UnfinishedStep | None = None  # outlives the Session
_on_input: Callable[[list[torch.Tensor]], None] | None = None


class DryRuns:
    """The skipped steps of one generation in which the body runs, and nothing is trained."""

    def __init__(self, lifecycle: StepView) -> None:
        global _unfinished
        _unfinished = None
        self._lifecycle, self._run = lifecycle, lifecycle.run
        self.frozen: FrozenState | None = None  # while such a body runs
        self._fetches: bool | None = None  # all ranks have batches of their own
        self._hooks = ExitStack()
        # Digests of the model's input.
        self._trained_input = ""  # in the step before the skip
        self._skipped_input = ""  # in the first step of the newest skipped update
        self._updated = True  # the newest skipped step has ended an update

    def is_needed(self) -> bool:
        """Whether the body has to run in the current step, which is skipped.  A collective."""
        lifecycle, run = self._lifecycle, self._run
        if not lifecycle.skips.runs_body(run.step) or run.ddp.joining or not lifecycle.in_lockstep:
            return False
        if self._fetches is None:
            # One rank may have the data, and send it to others.
            with lifecycle.in_phase(Phase.UNTRACKED):
                self._fetches = Agreement().everyone(not self._run.data.has_batches)
        return self._fetches

    def begin(self) -> None:
        """A step's body follows, in a generation that has skips."""
        global _unfinished
        lifecycle, step = self._lifecycle, self._run.step
        if not lifecycle.skipping:
            _unfinished = None
            self._updated = True
            if self._skipped_input or (
                lifecycle.skips.due(step + 1) and not self._run.data.has_batches
            ):
                self._watch_input(self._see_trained)
            return
        if self._updated:
            self._updated = False
            self._watch_input(self._see_skipped)
        update = replace(lifecycle.skips.update_of(step), skipped=True)
        _unfinished = UnfinishedStep(step, update, self._is_replayed())
        accumulating = not lifecycle.skips.between_updates(step)
        with lifecycle.in_phase(Phase.UNTRACKED):
            self.frozen = FrozenState(self._run, self.on_update, accumulating=accumulating)

    def on_update(self) -> None:
        """The script has asked for an update, which does not happen."""
        self._updated = True
        if in_cuda_graph():
            raise SkipError("a CUDA graph that is captured in a skipped step would never train")

    def end(self) -> None:
        """The body has ended: undo its effects.  Raises SkipError if that is not possible."""
        global _unfinished
        self._hooks.close()
        if self.frozen is None:
            self._skipped_input = ""
            return
        with self._lifecycle.in_phase(Phase.UNTRACKED):
            self.frozen.restore()
        self.frozen = _unfinished = None

    def abandon(self) -> None:
        """The step is left, and is not counted."""
        self._hooks.close()
        frozen, self.frozen = self.frozen, None
        if frozen is not None:
            frozen.abandon()

    def _is_replayed(self) -> bool:
        plan = self._lifecycle.generation.plan
        return plan is not None and self._run.step <= plan.replay_until

    def _watch_input(self, take: Callable[[str], None]) -> None:
        """Give ``take`` a digest of the tensors in the step's first forward pass that trains."""
        global _on_input

        def first(tensors: list[torch.Tensor]) -> None:
            self._hooks.close()
            take(full_digest(tensors))

        _on_input = first
        self._hooks.callback(_forget_listener)
        for model in self._run.training.models.values():
            if not isinstance(model, torch.jit.ScriptModule):
                hook = model.register_forward_pre_hook(_before_forward, with_kwargs=True)
                self._hooks.enter_context(hook)

    def _see_skipped(self, digest: str) -> None:
        # An input that training does not change either says nothing about the batch.
        self._skipped_input = "" if digest == self._trained_input else digest

    def _see_trained(self, digest: str) -> None:
        self._trained_input = digest
        if digest != self._skipped_input:
            return
        self._lifecycle.skips.repeated_step = self._run.step
        if not self._is_replayed():  # else the step's result shows whether the input was at fault
            raise SkipError("the model has got the same input as in the last skipped update")


def _before_forward(module: torch.nn.Module, args: Any, kwargs: Any = None) -> None:
    """A plain function, because the script may copy or pickle its model with the hooks."""
    if torch.compiler.is_compiling() or _on_input is None:
        return
    if torch.is_grad_enabled() and not in_cuda_graph():
        tensors = [one for one in leaves([args, kwargs]) if isinstance(one, torch.Tensor)]
        if tensors:
            _on_input(tensors)


def _forget_listener() -> None:
    global _on_input
    _on_input = None


def unfinished() -> UnfinishedStep | None:
    """The skipped step that the script has left, in any way."""
    return _unfinished


def early_end() -> SkipError | None:
    """The script has ended well: an error if it has left its loop because of a bad batch."""
    global _unfinished
    if _unfinished is None:
        return None
    text = f"the script has left its loop in step {own_step(_unfinished.step)}, which is skipped"
    if _unfinished.replayed:
        return SkipError(text)
    _unfinished = None
    note(f"{text}: if its batch was the reason, test session.skipping first")
    return None

"""Gradients that are pending at a step boundary, because a later optimizer step may use them.

An optimizer *waits* if it has not stepped in the newest step with an update.  Its gradients are
pending, unless they are still the very ones that its last step has used.

An optimizer *carries* gradients if a backward pass follows its step within the same step of the
loop, after the script has cleared the used ones.  Its gradients are pending at every boundary.

Only an optimizer's first step, and its first one after waiting, are examined.  So the steps of a
script whose optimizers always step together cost nothing here, and its snapshots have no gradients.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import torch

from ftrain.checkpoint.tensors import GRADIENT_PREFIX
from ftrain.runtime.base.notices import show_once
from ftrain.runtime.state.gradients.unreduced import UnreducedGradients
from ftrain.runtime.state.models.nested import Extraction, Insertion, Root
from ftrain.runtime.state.tensors.sharding import is_dtensor
from ftrain.runtime.state.tensors.tensor_parts import shard_of, storage_of

STATE_KEY = "gradients"
KINDS = ("tensors", "unreduced")  # in that entry: the parameters' own, and FSDP2's whole ones
_LOST = (
    "gradients that are not reduced yet can't be saved, so a restart loses those of an optimizer "
    "that has not stepped: reduce them in every backward pass"
)
_BEFORE_RESTORE = -1  # as the update in which a restored optimizer that waits has last stepped


@dataclass(frozen=True, slots=True)
class _Mark:
    """Identifies a gradient's memory and its writes, without keeping that memory allocated."""

    storage: Callable[[], torch.UntypedStorage | None]
    version: int

    @staticmethod
    def of(gradient: torch.Tensor | None) -> _Mark | None:
        if gradient is None:
            return None
        local = shard_of(gradient)
        if not storage_of(local) or local.is_inference():  # it will count as written
            return _Mark(lambda: None, -1)
        return _Mark(weakref.ref(local.untyped_storage()), gradient._version + local._version)


@dataclass(frozen=True, slots=True)
class _Used:
    """The gradients as an optimizer's step has left them, by the ``id()`` of their parameters."""

    update: int
    had_waited: bool
    marks: dict[int, _Mark | None]

    def is_changed(self, parameter: torch.Tensor, *, by_writes: bool) -> bool:
        """Whether the parameter has another gradient now; ``by_writes``: or other values."""
        before, now = self.marks.get(id(parameter)), _Mark.of(parameter.grad)
        if now is None or before is None:
            return now is not None
        if before.storage() is not now.storage():
            return True
        return by_writes and (now.storage() is None or now.version != before.version)


class PendingGradients:
    """Finds, saves and restores a rank's pending gradients.

    The optimizer hooks keep :attr:`update` and :attr:`last_steps` current without a call.

    Attributes:
        update: counts the steps with an update since the process began, or since its last restore.
        last_steps: for each hooked optimizer, the value of ``update`` at its last step.
        has_several: there is more than one optimizer, so that one may wait.
        is_unsettled: :meth:`settle` has to be called when the step's body has ended.
        carrying: the optimizers that carry gradients.
    """

    def __init__(self, models: Iterable[torch.nn.Module] = ()) -> None:
        self._unreduced = UnreducedGradients(models)
        self.update = 0
        self.last_steps: dict[Any, int] = {}
        self.has_several = False
        self.is_unsettled = False
        self._used: dict[Any, _Used] = {}
        self.carrying: set[Any] = set()

        # Of the newest restore: the optimizers by their numbers, and the parameters with gradients.
        self._saved_waiting: list[int] = []
        self._saved_carrying: list[int] = []
        self._restored: list[torch.Tensor] = []

    def follow(self, optimizers: Iterable[Any]) -> None:
        """Count the steps of these ``optimizers`` from now on, beginning at the restored state."""
        self.update, self.is_unsettled, self._used = 0, False, {}
        self.last_steps = dict.fromkeys(optimizers, 0)
        self.has_several = len(self.last_steps) > 1
        self.carrying = {o for n, o in enumerate(self.last_steps) if n in self._saved_carrying}
        restored = set(map(id, self._restored))
        for number, optimizer in enumerate(self.last_steps):
            if number in self._saved_waiting:
                self.last_steps[optimizer] = _BEFORE_RESTORE
            if number in self._saved_waiting or optimizer in self.carrying:
                # A warm-up in the script's set-up may have left gradients that the run has used.
                # Their memory stays, because a CUDA graph may write to it.
                for parameter in _parameters(optimizer):
                    if parameter.grad is not None and id(parameter) not in restored:
                        parameter.grad.detach().zero_()

    def examine(self, optimizer: Any) -> None:
        """Remember the gradients of a step that is the optimizer's first, or follows a wait."""
        marks = {id(one): _Mark.of(one.grad) for one in _parameters(optimizer)}
        had_waited = self.last_steps[optimizer] < self.update - 1
        self._used[optimizer] = _Used(self.update, had_waited, marks)
        self.is_unsettled = True

    def settle(self) -> None:
        """At the end of a step's body: find the examined optimizers that carry gradients."""
        self.is_unsettled = False
        for optimizer, used in self._used.items():
            # In a GAN, the other loss writes to used gradients, which the next step then drops.
            if used.update == self.update and self._has_changed(optimizer, used.had_waited):
                self.carrying.add(optimizer)

    def _has_changed(self, optimizer: Any, by_writes: bool) -> bool:
        used = self._used.get(optimizer)
        if used is None or used.update != self.last_steps[optimizer]:
            return True
        return any(used.is_changed(one, by_writes=by_writes) for one in _parameters(optimizer))

    def _waiting(self) -> list[Any]:
        steps = self.last_steps.items() if self.has_several else ()
        return [optimizer for optimizer, last in steps if last != self.update]

    # ---- saving

    def parameters(self) -> list[torch.Tensor]:
        """The parameters whose gradients are pending."""
        found: dict[int, torch.Tensor] = {}
        waiting = self._waiting()
        for optimizer in waiting:
            if self._has_changed(optimizer, by_writes=True):
                found |= {id(one): one for one in _parameters(optimizer) if one.grad is not None}
        # Optimizers for the stages of a run share parameters, and the one in use decides.
        for optimizer in self.last_steps.keys() - waiting if found else ():
            for parameter in _parameters(optimizer):
                found.pop(id(parameter), None)
        for optimizer in self.carrying:
            found |= {id(one): one for one in _parameters(optimizer) if one.grad is not None}
        return list(found.values())

    def state(
        self, names: Mapping[int, str], nested: Extraction, inline_bytes_max: float
    ) -> dict[str, Any]:
        """The entry for the small tree; {} if no optimizer waits or carries gradients.

        Gradients may differ between replicas, as under ``no_sync()``, so each rank saves its own.
        The next backward pass writes to them, so they are copied at the boundary.
        """
        if self.is_unsettled:
            self.settle()
        waiting = self._waiting()
        if not (waiting or self.carrying):
            return {}
        reduced: dict[int, Any] = {id(one): one.grad for one in self.parameters() if _fits(one)}
        hidden = self._unreduced.find()
        owners = [*waiting, *self.carrying] if hidden else []
        owned = {id(one) for optimizer in owners for one in _parameters(optimizer)}
        unreduced: dict[int, Any] = {key: one for key, one in hidden.items() if key in owned}
        if any(map(is_dtensor, unreduced.values())):
            show_once(f"with tensor parallelism, {_LOST}")
            unreduced = {}
        entry: dict[str, Any] = {
            "waiting": [number for number, one in enumerate(self.last_steps) if one in waiting],
            "carrying": [n for n, one in enumerate(self.last_steps) if one in self.carrying],
        }
        for kind, gradients in zip(KINDS, (reduced, unreduced), strict=True):
            named = sorted((names[key], one) for key, one in gradients.items() if key in names)
            suffix = "" if gradients is reduced else f"/{kind}"
            roots = [Root(f"{GRADIENT_PREFIX}{n}{suffix}", _detached(one)) for n, one in named]
            taken = nested.take(roots, inline_bytes_max)
            entry[kind] = {name: one for (name, _), one in zip(named, taken, strict=True)}
        return entry

    # ---- restoring

    def load(
        self, saved: Mapping[str, Any], parameters: Mapping[str, torch.Tensor], nested: Insertion
    ) -> None:
        """Give the ``parameters`` the gradients of :meth:`state`.  ``nested`` has those to fill."""
        gradients = {
            name: _placed(one, parameters[name], nested)
            for name, one in saved.get("tensors", {}).items()
            if name in parameters
        }
        self._unreduced.load(
            {
                id(parameters[name]): nested.insert(one)
                for name, one in saved.get("unreduced", {}).items()
                if name in parameters
            }
        )
        self._saved_waiting = saved.get("waiting", [])
        self._saved_carrying = saved.get("carrying", [])
        for parameter in self._restored:  # by a restore that has failed since
            parameter.grad = None
        self._restored = [parameters[name] for name in gradients]
        for name, gradient in gradients.items():
            parameters[name].grad = gradient
        self.follow(self.last_steps)


def _parameters(optimizer: Any) -> list[torch.Tensor]:
    """The optimizer's parameters.  The hooks around a framework's own update have none."""
    return [one for group in getattr(optimizer, "param_groups", ()) for one in group["params"]]


def _fits(parameter: torch.Tensor) -> bool:
    """Whether a restore can assign its gradient, unlike an unreduced one of FSDP version 1."""
    if parameter.grad is not None and parameter.grad.shape == parameter.shape:
        return True
    show_once(f"under FSDP version 1, {_LOST}")
    return False


def _detached(gradient: Any) -> Any:
    return gradient.detach() if gradient.requires_grad else gradient


def _placed(saved: Any, parameter: torch.Tensor, nested: Insertion) -> torch.Tensor:
    """The gradient for ``parameter``, in the memory of its present one, for a CUDA graph."""
    live = parameter.grad
    if is_dtensor(saved):  # merged after a resize
        return saved
    if not isinstance(saved, torch.Tensor):
        found: torch.Tensor = nested.insert_state(saved, live, parameter)
        return found
    if saved.is_sparse:
        return saved.to(parameter.device)
    # The small tree keeps no strides, and fused optimizers need the parameter's.
    if live is None or live.is_sparse or live.dtype != saved.dtype:
        live = torch.empty_like(parameter, dtype=saved.dtype, requires_grad=False)
    return live.detach().copy_(saved)

"""Lets the script's loop body run while, of the saved state, only the RNG and its cursor advance.

Large tensors are not copied: nothing may write to them, and a digest confirms that.  All else is
put back afterwards.

Any value may be the cursor unless it shows otherwise, because a cursor that is put back makes the
run train on the bad batch.  A cursor counts in integers.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, suppress
from typing import Any, cast

import numpy as np
import torch

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.checkpoint.tensors import GRADIENT_PREFIX
from ftrain.comms.errors import FtrainError, SkipError
from ftrain.runtime.base.patching.catalog import SESSION
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.script.put_back import remember
from ftrain.runtime.state.gradients.pending import STATE_KEY as GRADIENTS
from ftrain.runtime.state.models.nested import references_in
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.state.tensors.tensor_parts import parts_of
from ftrain.runtime.state.tensors.write_guard import WriteGuard
from ftrain.runtime.state.user.kept import KEPT
from ftrain.runtime.state.user.kept_objects import has_state
from ftrain.runtime.state.values.digests import start_digest

_TRAINING_TYPES = (
    torch.nn.Module,
    torch.optim.Optimizer,
    torch.optim.lr_scheduler.LRScheduler,
    torch.amp.GradScaler,
)


class FrozenState:
    """The state at the start of a step's body.  ``accumulating``: its gradients are needed later.

    ``on_update`` is called in the place of each optimizer's step.
    """

    def __init__(self, run: RunState, on_update: Callable[[], None], *, accumulating: bool) -> None:
        self._run, self._on_update = run, on_update
        training = run.training
        small = training.small(training.layout())
        small.pop(GRADIENTS, None)  # _remember_gradient() puts them back
        self._small = encode_tree(small)
        self._nested = training.nested_tensors()
        self._fixed = {
            name
            for name, value in training.objects.items()
            if name.startswith(("scheduler", "scaler"))
            or _is_trained(value, small["objects"][name], self._nested)
        }
        self._kept = encode_tree(KEPT.state())
        self._user = {key: _remembered(run.user, key) for key in run.user}
        self._undo = ExitStack()
        run.hooks.remember(self._undo, training.device)
        pending = set(map(id, training.gradients.parameters()))
        for parameter in training.named_parameters().values():
            needed = accumulating or id(parameter) in pending
            _remember_gradient(parameter, self._undo, needed=needed)
        tensors = self._large_tensors(small)
        self._digest = start_digest(tensors)[1]
        self._guards = Patches(SESSION)
        stand_in = cast("Any", torch.compiler.disable)(self._instead_of_step)
        for optimizer in {*training.optimizers.values(), *training.hookable()}:
            if isinstance(optimizer, torch.optim.Optimizer):  # a pre-hook cancels the others
                self._guards.wrap(optimizer, "step", stand_in)
        training.prevent_updates(self._guards, on_update)
        self._guards.enter_context(WriteGuard(tensors))

    def abandon(self) -> None:
        """The script has left the step: :meth:`restore`, for the code after its loop."""
        self._guards.close()
        with suppress(RuntimeError, FtrainError):  # the script's own error is the one to report
            self.restore()

    def restore(self) -> None:
        """Put back all but the RNG and the cursor; SkipError if a large tensor has changed."""
        self._guards.close()
        self._undo.close()
        run, training = self._run, self._run.training
        before = decode_tree(self._small, training.device)
        now = training.small(training.layout())["objects"]
        before["objects"] = {
            name: saved
            for name, saved in before["objects"].items()
            if name in self._fixed or _has_new_floats(training.objects[name], saved, now[name])
        }
        training.reload_small(before, self._nested)
        KEPT.put_back(decode_tree(self._kept, training.device), training.device, _is_no_cursor)
        for key in [key for key, value in run.user.items() if _is_statistic(value)]:
            if key in self._user:
                self._user[key].close()
            else:
                del run.user[key]
        arrived, digest = start_digest(self._large_tensors(training.small(training.layout())))
        arrived.synchronize()
        if digest() != self._digest():
            raise SkipError(
                "the skipped step has changed weights or optimizer state in a way that ftrain "
                "can't prevent, as compiled code, a CUDA graph or an assignment to `.data` does"
            )

    def _large_tensors(self, small: Mapping[str, Any]) -> list[torch.Tensor]:
        """The tensors that are outside ``small``, the newest small tree, and not a cursor's."""
        training = self._run.training
        free = [saved for name, saved in small["objects"].items() if name not in self._fixed]
        of_cursors = set(references_in(free))
        nested = sorted(training.nested_tensors().items())
        return [one.tensor for one in training.layout().tensors] + [
            part
            for name, tensor in nested
            if name not in of_cursors and not name.startswith(GRADIENT_PREFIX)
            for _, part in parts_of(name, tensor)
        ]

    def _instead_of_step(self, step: Any, /, *args: Any, **kwargs: Any) -> Any:
        """A closure runs once, because it may fetch the batch, and the script may need its loss."""
        self._on_update()
        closure = args[0] if args else kwargs.get("closure")
        if not callable(closure):
            return None
        with torch.enable_grad():
            return closure()


def leaves(value: Any, *, tuples: bool = True) -> Iterator[Any]:
    """All that is in the dicts and lists of ``value``, and with ``tuples`` in those too."""
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, list | deque) or (tuples and isinstance(value, tuple)):
        for child in value:
            yield from leaves(child, tuples=tuples)
    else:
        yield value


def _is_iterable(value: Any) -> bool:
    return isinstance(value, Iterable) or hasattr(value, "__next__")


def _is_trained(value: Any, state: Any, nested: Mapping[str, torch.Tensor]) -> bool:
    """Whether an object with this state is a part of the training, such as an EMA."""
    if isinstance(value, _TRAINING_TYPES):
        return True
    held = [*leaves(state), *(nested[name] for name in references_in(state))]
    tensors = (one for one in held if isinstance(one, torch.Tensor))
    return not _is_iterable(value) and any(one.is_floating_point() for one in tensors)


def _has_new_floats(value: Any, before: Any, now: Any) -> bool:
    """Whether an object follows the loss or a schedule.  A generator's floats are in a tuple."""

    def floats(state: Any) -> list[str]:
        return [one.hex() for one in leaves(state, tuples=False) if isinstance(one, float)]

    return not _is_iterable(value) and floats(before) != floats(now)


def _is_statistic(value: Any) -> bool:
    """Whether it is one floating-point number or a list of them, such as a running loss."""
    if isinstance(value, list | deque):
        return bool(value) and all(map(_is_statistic, value))
    if isinstance(value, torch.Tensor):
        return value.is_floating_point() and not value.dim() and not value.requires_grad
    return isinstance(value, float | np.floating)


def _is_no_cursor(value: Any, before: Any, now: Any) -> bool:
    """For a kept value, with its saved forms."""
    if has_state(type(value)):
        return _is_trained(value, before, {}) or _has_new_floats(value, before, now)
    return _is_statistic(value)


def _remembered(values: dict[str, Any], key: str) -> ExitStack:
    """Closing the result puts the entry back, as the same object: the script may refer to it."""
    undo = ExitStack()
    undo.callback(values.__setitem__, key, values[key])
    remember(values[key], undo)
    return undo


def _remember_gradient(parameter: torch.Tensor, undo: ExitStack, *, needed: bool) -> None:
    """Have ``undo`` drop the gradient that the step adds.  One that is not ``needed`` is zeroed
    if the script keeps its memory, and else not kept allocated."""
    gradient = parameter.grad
    earlier = None if gradient is None else weakref.ref(gradient)
    values = gradient.clone() if gradient is not None and needed else None

    def reset() -> None:
        live = parameter.grad
        if live is None or earlier is None or live is not earlier() or live.is_sparse:
            parameter.grad = values
        elif values is None:
            live.detach().zero_()
        else:
            live.detach().copy_(values)

    undo.callback(reset)

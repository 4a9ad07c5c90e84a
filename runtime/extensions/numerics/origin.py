"""Remembers, on the device, whether a rank's own loss and gradients were finite."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

import torch
from torch.utils.hooks import RemovableHandle, unserializable_hook

from ftrain.checkpoint.device import in_cuda_graph
from ftrain.runtime.base.patching.catalog import NAN_ORIGIN
from ftrain.runtime.base.patching.switches import guarded, is_on
from ftrain.runtime.extensions.numerics.backward import (
    add_listener,
    has_values,
    parameters_behind,
    remove_listener,
)
from ftrain.runtime.state.tensors.sharding import local_part

_VALUES_MAX = 8192  # of one update
_SAMPLE_ELEMENTS = 1 << 16  # of a gradient on the CPU, in an ordinary step


class LocalValues:
    """Collects the loss given to backward, and the sum of a gradient before it is averaged.

    The gradient is that of the parameter farthest from the loss, which a NaN in any later layer
    reaches.  With ``thorough`` all gradients are summed.
    """

    def __init__(self, *, thorough: bool) -> None:
        self.thorough = thorough
        self._values: deque[torch.Tensor] = deque(maxlen=_VALUES_MAX)
        self._hooks: list[RemovableHandle] = []
        self._searches = 3  # for parameters in the graph, which are too slow for every step
        if is_on(NAN_ORIGIN):
            add_listener(self._on_backward)

    def take(self) -> list[torch.Tensor]:
        """The values since the last call, for :func:`any_not_finite`."""
        values = list(self._values)
        self._values.clear()
        return values

    def relax(self) -> None:
        """End ``thorough``."""
        if self.thorough:
            self.thorough = False
            self._unhook(keep=1)

    def close(self) -> None:
        """Remove all hooks."""
        remove_listener(self._on_backward)
        self._unhook(keep=0)

    def _unhook(self, keep: int) -> None:
        while len(self._hooks) > keep:
            self._hooks.pop(0).remove()

    @guarded(NAN_ORIGIN)
    def _on_backward(self, roots: Sequence[torch.Tensor]) -> None:
        # A copy, because scripts average the loss in place to log it.
        for root in roots:
            if root.numel() == 1:
                self._values.append(local_part(root).clone())
        if self._searches and not self._hooks:
            self._searches -= 1
            hook = unserializable_hook(lambda gradient: self._on_gradient(gradient))  # type: ignore[no-untyped-call]
            parameters = parameters_behind(roots)[0 if self.thorough else -1 :]
            self._hooks = [one.register_hook(hook) for one in parameters]  # type: ignore[no-untyped-call]

    @guarded(NAN_ORIGIN)
    def _on_gradient(self, gradient: torch.Tensor | None) -> None:
        if gradient is None or torch.compiler.is_compiling() or in_cuda_graph():
            return
        if not has_values(gradient):
            return
        local = local_part(gradient)
        if local.layout is not torch.strided or local.element_size() == 1 or local.is_complex():
            return
        if local.is_cpu and not self.thorough and local.numel() > _SAMPLE_ELEMENTS:
            local = local[: max(1, len(local) * _SAMPLE_ELEMENTS // local.numel())]
        self._values.append(local.sum(dtype=torch.float32))


def any_not_finite(values: Sequence[torch.Tensor]) -> bool:
    """Read what :meth:`LocalValues.take` returned, which waits for the GPU."""
    return not all(bool(value.isfinite().all()) for value in values)

"""The gradients that FSDP2 accumulates under ``set_requires_gradient_sync(False)``.

They are not the sharded parameters' ``grad``.  Each rank has whole ones of its own, which FSDP2
keeps with the unsharded parameters.  In a new process, those exist only from a module's first
forward pass on, so a restored gradient waits until then.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack
from typing import Any, cast

import torch

from ftrain.runtime.base.patching.catalog import FSDP2_GRADIENTS, missing

_UPCAST = "unsharded_accumulated_grad"  # where older versions keep a gradient of another dtype


class UnreducedGradients:
    """Reads and restores those of the FSDP2 modules in ``models``."""

    def __init__(self, models: Iterable[torch.nn.Module]) -> None:
        kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())
        found = [one for model in models for one in model.modules() if isinstance(one, kind)]
        self._modules = [] if not found or missing(FSDP2_GRADIENTS) else found
        self._restored: dict[int, torch.Tensor] = {}  # by the sharded parameter's id()
        self._hooks = ExitStack()

    def find(self) -> dict[int, torch.Tensor]:
        """The gradients, by the ``id()`` of their sharded parameters."""
        found = dict(self._restored)
        for one in (one for module in self._modules for one in _managed(module)):
            gradient = vars(one).get(_UPCAST)
            if gradient is None and hasattr(one, "_unsharded_param"):
                gradient = one._unsharded_param.grad
            if gradient is not None:
                found[id(one.sharded_param)] = gradient
        return found

    def load(self, gradients: Mapping[int, torch.Tensor]) -> None:
        """Replace all such gradients with these, which :meth:`find` has returned."""
        self._hooks.close()
        self._restored = dict(gradients)
        for module in self._modules:
            for one in _managed(module):
                _assign(one, None)
            if any(id(one.sharded_param) in gradients for one in _managed(module)):
                # It runs after FSDP2's own hook, which unshards the parameters.
                hook = cast("Any", torch.compiler.disable)(self._hand_over)
                self._hooks.enter_context(module.register_forward_pre_hook(hook))

    def _hand_over(self, module: torch.nn.Module, _: Any) -> None:
        for one in _managed(module):
            if id(one.sharded_param) in self._restored:
                _assign(one, self._restored.pop(id(one.sharded_param)))
        if not self._restored:
            self._hooks.close()


def _managed(module: Any) -> Iterator[Any]:
    """FSDP2's record of each parameter that ``module`` shards."""
    state = module._get_fsdp_state()
    groups = getattr(state, "_fsdp_param_groups", None)  # older versions have at most one
    for group in [getattr(state, "_fsdp_param_group", None)] if groups is None else groups:
        yield from group.fsdp_params if group else ()


def _assign(managed: Any, gradient: torch.Tensor | None) -> None:
    unsharded = getattr(managed, "_unsharded_param", None)
    if unsharded is None:
        return
    if gradient is not None:
        gradient = gradient.to(unsharded.device)
    if _UPCAST in vars(managed):
        is_upcast = gradient is not None and gradient.dtype != unsharded.dtype
        setattr(managed, _UPCAST, gradient if is_upcast else None)
        gradient = None if is_upcast else gradient
    unsharded.grad = gradient

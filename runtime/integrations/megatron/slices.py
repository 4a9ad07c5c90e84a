"""One parameter's part of an optimizer's state on this rank, for each way in which it is kept.

A *slice* is a range of a flattened parameter.  Megatron calls the tensor that its torch optimizer
has for that range the *main parameter*.  It is one of these:

- A float32 copy, the *master weights*.  That is the usual case.
- A view of the parameter itself, if that is in float32.
- A view of the parameter, if the precision-aware optimizer keeps the master weights in its state.
- A view of the parameter, if the offloading optimizer updates a float32 copy of that.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

from ftrain.checkpoint.boxes import Placement
from ftrain.runtime.state.tensors.sharding import Holding, key_of
from ftrain.runtime.state.tensors.tensor_parts import is_wrapper

MASTER = "master"
_REMAINDER = "master_remainder"
_MASTER_IN_STATE = "master_param"  # the key of both FusedAdam and the offloading optimizer


@dataclass(frozen=True, slots=True)
class Slice:
    """The elements of a flattened parameter from ``start`` on, which ``inner`` updates in ``main``.

    Args:
        holders: the ranks that have this slice.
        whole: ranks whose slices make up one copy of the parameter.
    """

    parameter: torch.Tensor
    main: torch.Tensor
    start: int
    inner: Any
    holders: Sequence[int]
    whole: Sequence[int]

    def holding(self, *, differs: bool) -> Holding:
        """The slice's holders and placement; ``differs``: the holders' values are not the same."""
        shape = (self.parameter.numel(),)
        if differs and len(self.holders) > 1:
            place = Placement(shape, (self.start,), key_of(self.whole))
            return Holding(key_of([dist.get_rank()]), place)
        return Holding(key_of(self.holders), Placement(shape, (self.start,)))

    @property
    def span(self) -> tuple[int, int]:
        """Its start and length in the flattened parameter."""
        return self.start, self.main.numel()

    def of(self, whole: torch.Tensor) -> torch.Tensor:
        """This range of a tensor that has the parameter's shape."""
        return whole.view(-1).narrow(0, *self.span)

    def elementwise(self) -> dict[str, torch.Tensor]:
        """The tensors with one element for each of the slice's, by their keys in a snapshot."""
        found = {key: one for key, one in self._state().items() if self._is_elementwise(one)}
        updated = self._updated()
        # Parameters in float32 are their own master weights.
        return found if updated.dtype is self.parameter.dtype else {MASTER: updated, **found}

    def values(self) -> dict[str, Any]:
        """The rest of its state, such as the step count."""
        return {key: one for key, one in self._state().items() if not self._is_elementwise(one)}

    def scales(self) -> list[torch.Tensor]:
        """The factors without which some of :meth:`elementwise` mean nothing; one element each."""
        return []

    def create_state(self, dtypes: Mapping[str, torch.dtype], values: Mapping[str, Any]) -> None:
        """Replace the state with ``values`` and unfilled tensors of the saved ``dtypes``."""
        self.inner.state.pop(self.main, None)
        state = {key: torch.empty_like(self.main, dtype=kind) for key, kind in dtypes.items()}
        if state or values:
            self.inner.state[self.main] = {**values, **state}

    def finish_load(self) -> None:
        """Called once :meth:`elementwise` and the parameter are filled."""

    def _updated(self) -> torch.Tensor:
        """The tensor that the optimizer's kernel updates."""
        return self.main

    def _state(self) -> Mapping[str, Any]:
        state: Mapping[str, Any] = self.inner.state.get(self.main, {})
        return state

    def _is_elementwise(self, value: Any) -> bool:
        return (
            isinstance(value, torch.Tensor) and value.dim() > 0 and value.shape == self.main.shape
        )


class PrecisionAwareSlice(Slice):
    """``inner`` is Transformer Engine's FusedAdam.  Its state is saved in the types that it has."""

    def elementwise(self) -> dict[str, torch.Tensor]:
        """See :meth:`Slice.elementwise`.  Of state in FP8, these are the raw bytes."""
        found: dict[str, Any] = super().elementwise()
        found = {key: one._data if is_wrapper(one) else one for key, one in found.items()}
        # For a parameter in float32, FusedAdam makes master weights too, but never updates them.
        if _MASTER_IN_STATE in found and self.parameter.dtype is not torch.float32:
            master = found.pop(_MASTER_IN_STATE)
            # By default it keeps only the 16 bits that the parameter in bfloat16 lacks.
            found[_REMAINDER if master.dtype is torch.int16 else MASTER] = master
        return found

    def scales(self) -> list[torch.Tensor]:
        """The scales of state in FP8 and float16.  FusedAdam never reads its other ones."""
        found = []
        for key, tensor in sorted(self._state().items()):
            if is_wrapper(tensor):
                found.append(tensor._scale_inv)
            elif tensor.dtype is torch.float16:
                found.append(self.inner._scales[self.main][key])
        return found

    def create_state(self, dtypes: Mapping[str, torch.dtype], values: Mapping[str, Any]) -> None:
        """FusedAdam creates it as in its first step, with the scales and the FP8 tensors."""
        self.inner.state.pop(self.main, None)
        if dtypes:
            remainders = self.inner.store_param_remainders and self.main.dtype is torch.bfloat16
            self.inner.initialize_state(self.main, remainders)


@dataclass(frozen=True, slots=True)
class OffloadedSlice(Slice):
    """``inner`` is Megatron's HybridDeviceOptimizer, which only passes its work on.

    One of its sub-optimizers, on the CPU or the GPU, updates a float32 copy of ``main``, and
    overwrites ``main`` with that.  ``inner.state`` is only a mirror, which each step makes anew.
    So the state is read from the sub-optimizer, and restored into it.
    """

    owners: SubOptimizers

    def allocate(self) -> None:
        """Allocate now what Adam's first step would, so that the memory plan sees it as taken."""
        updated = self._updated()
        if not self._state():
            self.create_state(dict.fromkeys(("exp_avg", "exp_avg_sq"), updated.dtype), {})
        gradients = self.inner.cpu_copy_map_grad
        if updated.is_cpu and updated not in gradients:
            pinned = self.inner.pin_cpu_grads
            gradients[updated] = torch.zeros_like(updated, pin_memory=pinned)

    def create_state(self, dtypes: Mapping[str, torch.dtype], values: Mapping[str, Any]) -> None:
        """See :meth:`Slice.create_state`.  The saved slice may have been on another device."""
        updated = self._updated()
        owner = self.owners.of(updated)
        before = owner.state.pop(updated, {})
        if not dtypes:
            return
        state = {key: value for key, value in values.items() if key != "step"}
        for key, kind in dtypes.items():
            state[key] = before[key] if key in before else torch.zeros_like(updated, dtype=kind)
        # FusedAdam counts its steps in the group, and Megatron would prefer a count in its state.
        if isinstance(owner, torch.optim.Adam):
            count = float(values.get("step", 0))
            state["step"] = torch.tensor(count, dtype=torch.float32, device=updated.device)
        owner.state[updated] = state

    def finish_load(self) -> None:
        """A parameter in float32 is saved only once, although the CPU may have a copy of it."""
        if self.main.dtype is torch.float32:
            self._updated().detach().copy_(self.main)

    def _updated(self) -> torch.Tensor:
        updated: torch.Tensor = self.inner.param_to_inner_param[self.main]
        return updated

    def _state(self) -> Mapping[str, Any]:
        updated = self._updated()
        state = self.owners.of(updated).state.get(updated, {})
        return {key: one for key, one in state.items() if key != _MASTER_IN_STATE}


class SubOptimizers:
    """Finds the sub-optimizer of an offloading optimizer that updates a tensor."""

    def __init__(self, hybrid: Any) -> None:
        self._hybrid = hybrid
        self._owners: dict[torch.Tensor, Any] = {}
        self._indexed: object = None

    def of(self, updated: torch.Tensor) -> Any:
        """The owner of ``updated``.  Megatron replaces them all when it loads a ``state_dict``."""
        if self._indexed is not self._hybrid.param_to_inner_param:
            self._indexed = self._hybrid.param_to_inner_param
            self._owners = {
                tensor: optimizer
                for optimizer in self._hybrid.sub_optimizers
                for group in optimizer.param_groups
                for tensor in group["params"]
            }
        return self._owners[updated]

"""FSDP version 1 (``FullyShardedDataParallel``), whose parameters are slices of flat buffers.

Each rank saves its slices as tensors of its own, so they fit only the same number of ranks.
"""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from torch import Tensor
from torch.nn import Module

from ftrain.runtime.state.tensors.fp8 import without_fp8_state

_WRAPPED = "_fsdp_wrapped_module."
_STATE_DICT_HOOKS = (
    "_state_dict_pre_hooks",
    "_state_dict_hooks",
    "_load_state_dict_pre_hooks",
    "_load_state_dict_post_hooks",
)


def fsdp1_units(models: Iterable[Module]) -> list[Any]:
    """The FullyShardedDataParallel modules."""
    kind = _class("FullyShardedDataParallel")
    return [module for model in models for module in model.modules() if isinstance(module, kind)]


def is_flattened(models: Iterable[Module]) -> bool:
    """Whether the saved tensors are FSDP's buffers or each rank's own, and not the model's."""
    return any(one.world_size > 1 or not one._use_orig_params for one in _handles(models))


def is_gathered_weight(value: object) -> bool:
    """Whether it is what FSDP puts in a parameter's place without ``use_orig_params``."""
    return type(value) is Tensor and isinstance(value._base, _class("FlatParameter"))


def reshard_fsdp1(models: Iterable[Module]) -> None:
    """Make the parameters the memory that the next forward pass reads, so a restore reaches it."""
    for handle in _handles(models):
        flat = handle.flat_param
        if not hasattr(flat, "_local_shard"):  # before FSDP's lazy initialization
            if handle._use_orig_params:  # Accelerate replaces a 16-bit buffer with a float32 one
                handle._writeback_orig_params()
        elif handle.uses_sharded_strategy:  # after an evaluation, the root keeps a gathered copy
            handle.reshard(True)
        else:  # with CPU offload, the initialization has made a pinned copy
            flat.data = flat._local_shard
        if handle._use_orig_params:
            handle._use_sharded_views()


@contextmanager
def without_gathering(model: Module) -> Iterator[None]:
    """``state_dict`` and ``load_state_dict`` use this rank's slices, and run no collective."""
    hooks = [(vars(unit), name) for unit in fsdp1_units([model]) for name in _STATE_DICT_HOOKS]
    before = [attributes[name] for attributes, name in hooks]
    for attributes, name in hooks:
        attributes[name] = OrderedDict()
    try:
        yield
    finally:
        for (attributes, name), value in zip(hooks, before, strict=True):
            attributes[name] = value


def local_state_dict(model: Module) -> dict[str, Any]:
    """``model.state_dict()`` with this rank's FSDP slices ungathered, and without FP8 state."""
    with without_gathering(model), without_fp8_state(model):
        state = model.state_dict()
    for key in [key for key in state if _WRAPPED in key]:
        state[key.replace(_WRAPPED, "")] = state.pop(key)
    return state


def _class(name: str) -> Any:
    """An FSDP class for ``isinstance``, or () if FSDP is not imported."""
    return getattr(sys.modules.get("torch.distributed.fsdp"), name, ())


def _handles(models: Iterable[Module]) -> list[Any]:
    return [unit._handle for unit in fsdp1_units(models) if unit._handle is not None]

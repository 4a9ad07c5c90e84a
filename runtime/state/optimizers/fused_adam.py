"""Transformer Engine's ``FusedAdam``, whose state is saved in the types that it has.

Its ``state_dict`` and ``load_state_dict`` would convert all of that to fp32 on the GPU, so neither
is called.  Apart from ``state``, it has a scale for each tensor that is not fp32.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch.optim import Optimizer

from ftrain.comms.errors import RestoreLimitError, StateError
from ftrain.runtime.state.tensors.sharding import is_dtensor

_MODULE = "transformer_engine.pytorch.optimizers.fused_adam"
_HOOKS = ("state_dict_pre", "state_dict_post", "load_state_dict_pre", "load_state_dict_post")


def is_fused_adam(optimizer: Optimizer) -> bool:
    """Whether the optimizer is a FusedAdam that no subclass or hook helps to save."""
    methods = optimizer.state_dict, optimizer.load_state_dict
    return (
        all(getattr(method, "__module__", "") == _MODULE for method in methods)
        and vars(optimizer).keys() >= {"_scales", "name_to_dtype_map"}
        and not any(getattr(optimizer, f"_optimizer_{one}_hooks", None) for one in _HOOKS)
    )


def saved_scales(optimizer: Any) -> dict[str, Any]:
    """The scales of the fp16 optimizer state.  A step writes all others before it reads them."""
    if not (scales := _fp16_scales(optimizer)):
        return {}
    return {"scales": torch.cat(scales), "sharding": scaled_sharding(optimizer)}


def load_scales(optimizer: Any, saved: Mapping[str, Any]) -> None:
    """Give the restored state its scales; StateError if it does not fit the optimizer."""
    for parameter, key, dtype in _entries(optimizer):
        found = optimizer.state[parameter][key].dtype
        if dtype.is_floating_point and found.is_floating_point and found is not dtype:
            raise StateError(
                f"FusedAdam's {key} is {found} in the saved run and {dtype} here: create the "
                "optimizer with the saved type, or use another run directory"
            )
        if dtype is not torch.float32:
            one = torch.ones(1, dtype=torch.float32, device=parameter.device)
            optimizer._scales.setdefault(parameter, {}).setdefault(key, one)
    if saved.get("sharding", []) != scaled_sharding(optimizer):
        raise RestoreLimitError(
            "FusedAdam's fp16 state has a scale for each shard, so it can't be redistributed: "
            "launch with the ranks and the sharding of the saved run"
        )
    for live, value in zip(_fp16_scales(optimizer), saved.get("scales", ()), strict=True):
        live.copy_(value)


def scaled_sharding(optimizer: Any) -> list[Any]:
    """How its fp16 state is sharded, if it is: the scales are valid only for these shards."""
    scaled = (p for p, _, dtype in _entries(optimizer) if dtype is torch.float16 and is_dtensor(p))
    layouts = {
        (tuple(p.device_mesh.shape), tuple(getattr(one, "dim", -1) for one in p.placements))
        for p in scaled
    }
    return sorted(layouts)


def _fp16_scales(optimizer: Any) -> list[torch.Tensor]:
    entries = _entries(optimizer)
    return [optimizer._scales[p][key] for p, key, dtype in entries if dtype is torch.float16]


def _entries(optimizer: Any) -> Iterator[tuple[Any, str, torch.dtype]]:
    """Parameter, key and configured type of each state tensor."""
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            for key, dtype in optimizer.name_to_dtype_map.items():
                if key in optimizer.state.get(parameter, ()):
                    yield parameter, key, dtype

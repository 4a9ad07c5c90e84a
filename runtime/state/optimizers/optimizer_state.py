"""What optimizers keep for their parameters, and what their first step will add."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import chain, islice
from typing import Any

import torch
import torch.optim.optimizer as optimizers

from ftrain.runtime.base.patching.catalog import OPTIMIZER_SIZE, missing
from ftrain.runtime.state.tensors.sharding import local_part
from ftrain.runtime.state.values.samples import has_memory

_SHAPE = (2, 3)  # of a parameter to try with, like nothing that is no moment
_COUNTS_READ = 16  # a parameter that is not used in every step has a lower one
HARMLESS_HOOKS: set[int] = set()  # ids of ftrain's global step hooks, which ignore a trial step
STAGES_ADVICE = (
    "create and register every optimizer before training starts, and choose among them by the "
    'step number (see "Training in stages" in docs/reference/state.md)'
)


def is_zero(optimizer: torch.optim.Optimizer) -> bool:
    """Whether it is a ZeroRedundancyOptimizer, whose inner optimizer has this rank's shard."""
    return hasattr(optimizer, "consolidate_state_dict")


def kept_by(optimizer: torch.optim.Optimizer) -> dict[Any, Any]:
    """The optimizer's live per-parameter state on this rank."""
    inner: Any = optimizer
    found: dict[Any, Any] = inner.optim.state if is_zero(optimizer) else getattr(inner, "state", {})
    return found


def first_state(optimizer: torch.optim.Optimizer) -> Mapping[str, Any]:
    """The state of the first parameter that has one."""
    kept = kept_by(optimizer)
    states = kept.values() if isinstance(kept, Mapping) else ()  # a framework's may be a proxy
    return next((one for one in states if isinstance(one, Mapping) and one), {})


def steps_taken(optimizer: torch.optim.Optimizer) -> int:
    """The count that optimizers such as Adam keep themselves, or 0.  May wait for a GPU."""
    with suppress(Exception):  # other libraries' optimizers keep anything there
        places = chain(kept_by(optimizer).values(), optimizer.param_groups)
        counts = (int(one["step"]) for one in places if "step" in one)
        return max([0, *islice(counts, _COUNTS_READ)])
    return 0


def has_trained(optimizer: torch.optim.Optimizer) -> bool:
    """Whether its state comes from real gradients, even if it has no count.  May wait for a GPU."""
    tensors = [one for one in first_state(optimizer).values() if isinstance(one, torch.Tensor)]
    return bool(tensors) and all(map(is_nonzero, tensors))


def is_nonzero(tensor: torch.Tensor) -> bool:
    """Whether this rank's part has any value but 0.  Waits for a GPU."""
    try:
        part = local_part(tensor)
        is_freed = type(part) is torch.Tensor and not has_memory(part)
        return not is_freed and bool(part.any())
    except Exception:  # a sparse tensor, or another library's quantized one
        return True


def moments_ahead(
    optimizer: torch.optim.Optimizer,
) -> Iterator[tuple[torch.Tensor, str, torch.Tensor]]:
    """Yield parameter, key and meta tensor of the state that a torch optimizer has yet to add."""
    if not type(optimizer).__module__.startswith("torch.optim."):
        return  # to make another one of it may have any effect
    for group in optimizer.param_groups:
        waiting = [p for p in group["params"] if p.requires_grad and not optimizer.state.get(p)]
        for dtype in {parameter.dtype for parameter in waiting}:
            made = _state_after_a_step(optimizer, group, dtype)
            for parameter in waiting:
                if parameter.dtype is dtype:
                    for key, value in made.items():
                        yield parameter, key, _like(value, parameter)


def _state_after_a_step(
    optimizer: torch.optim.Optimizer, group: Mapping[str, Any], dtype: torch.dtype
) -> dict[str, torch.Tensor]:
    """What an optimizer of this kind keeps for a small parameter: moments and plain numbers."""
    if missing(OPTIMIZER_SIZE):
        return {}
    hooks = {*optimizers._global_optimizer_pre_hooks, *optimizers._global_optimizer_post_hooks}
    if hooks - HARMLESS_HOOKS:
        return {}  # the script's; they would take this step for one of training
    parameter = torch.zeros(_SHAPE, dtype=dtype, requires_grad=True)
    parameter.grad = torch.zeros_like(parameter)
    options = {**group, "params": [parameter]}
    if "capturable" in options:
        options["capturable"] = False  # that is for other devices
    kind: Any = type(optimizer)
    try:
        trial = kind([options])
        trial.step()
    except Exception:  # whatever this kind or these options want that is not here
        return {}
    return {
        str(key): value
        for key, value in trial.state[parameter].items()
        if isinstance(value, torch.Tensor) and tuple(value.shape) in ((), _SHAPE)
    }


def _like(value: torch.Tensor, parameter: torch.Tensor) -> torch.Tensor:
    shape = tuple(local_part(parameter).shape) if value.dim() else ()
    return torch.empty(shape, dtype=value.dtype, device="meta")

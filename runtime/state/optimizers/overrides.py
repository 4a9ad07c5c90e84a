"""Modules and optimizers with a ``state_dict`` or ``load_state_dict`` of their own.

Parameters, buffers and optimizer state are captured from the live tensors as always.  What such a
``state_dict`` holds besides goes into the small state, and ``load_state_dict`` gets all of it once
the tensors are restored.
"""

from __future__ import annotations

import inspect
import warnings
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from copy import copy
from functools import partial
from typing import Any

import torch
from torch.nn import Module
from torch.optim import Optimizer

from ftrain.checkpoint.formats.codec import is_plain
from ftrain.checkpoint.formats.value_types import DICTS, FrozenDict
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.script.functions import defining_module
from ftrain.runtime.state.optimizers.fused_adam import is_fused_adam, load_scales, saved_scales
from ftrain.runtime.state.optimizers.optimizer_state import is_zero, kept_by
from ftrain.runtime.state.tensors.sharding import is_dtensor, local_part
from ftrain.runtime.state.tensors.tensor_parts import is_wrapper, shard_of

_SHARED = ("state", "param_groups")
_REFERENCE = "ftrain.tensor"  # with a name, it stands for a tensor that is captured anyway


def module_overrides(module: Module) -> bool:
    """Whether code from outside torch takes part in saving or loading this module."""
    methods = (module.state_dict, module.load_state_dict, module._save_to_state_dict)
    return any(map(_is_foreign, (*methods, *module._state_dict_hooks.values())))


def module_entries(module: Module) -> dict[str, Any]:
    """The entries of its ``state_dict`` that are not its parameters or buffers."""
    live = tensors_of(module)
    storages = {_storage(tensor) for tensor in live.values()} - {None}
    return {
        key: value
        for key, value in module.state_dict().items()
        if key not in live and _storage(value) not in storages
    }


def load_module(module: Module, entries: Mapping[str, Any]) -> None:
    """Call ``load_state_dict`` with ``entries`` and the restored parameters and buffers."""
    if not entries and not _is_foreign(module.load_state_dict):
        return
    state = module.state_dict()
    for key in module_entries(module).keys() - entries.keys():
        del state[key]
    state.update(entries)
    storages = set(map(_storage, state.values()))
    # A state_dict may round what it copies, for example to half precision.
    exact = [
        (local_part(tensor), local_part(tensor).to("cpu", copy=True))
        for key, tensor in tensors_of(module).items()
        if _storage(tensor) not in storages and (key in state or tensor.requires_grad)
    ]
    if "strict" in inspect.signature(module.load_state_dict).parameters:
        module.load_state_dict(state, strict=False)  # it may leave frozen parameters out
    else:
        module.load_state_dict(state)
    for tensor, saved in exact:
        tensor.copy_(saved)


def _is_foreign(function: Any) -> bool:
    function = getattr(function, "func", function)  # of a functools.partial
    module = getattr(function, "__module__", None) or ""
    defined_in = defining_module(function) or module
    if defined_in == Patches.__module__:  # ftrain's wrapper only watches
        return _is_foreign(function.__wrapped__)
    return not (module.startswith("torch.") and defined_in.startswith("torch."))


def tensors_of(module: Module) -> dict[str, torch.Tensor]:
    """The module's parameters and persistent buffers, under all their names."""
    return {
        f"{path}.{name}" if path else name: tensor
        for path, child in module.named_modules(remove_duplicate=False)
        for name, tensor in (*child._parameters.items(), *child._buffers.items())
        if tensor is not None and name not in child._non_persistent_buffers_set
    }


def _storage(value: Any) -> int | None:
    if not isinstance(value, torch.Tensor) or not is_plain(value):
        return None
    if is_wrapper(value):
        return None
    return int(local_part(value).untyped_storage()._cdata)


# ---- optimizers


def inner_optimizers(name: str, outer: Optimizer) -> dict[str, Optimizer]:
    """The optimizers among its attributes, and theirs, as in SAM and Lookahead."""
    found, seen = [(name, outer)], {id(outer)}
    for path, optimizer in found:
        if type(optimizer).__module__.startswith("torch.optim.") or is_zero(optimizer):
            continue
        for key, value in _attributes(optimizer):
            if isinstance(value, Optimizer) and id(value) not in seen:
                seen.add(id(value))
                found.append((f"{path}.{key}", value))
    return dict(found[1:])


def _attributes(optimizer: Optimizer) -> Iterator[tuple[str, Any]]:
    for key, value in vars(optimizer).items():
        if type(value) in (list, tuple, *DICTS):  # numbered: keys may be parameters
            items = value.values() if type(value) in DICTS else value
            yield from ((f"{key}{number}", item) for number, item in enumerate(items))
        else:
            yield key, value


def optimizer_overrides(optimizer: Optimizer) -> bool:
    """Whether its ``state_dict`` may hold more than ``state`` and ``param_groups``."""
    if any(map(is_zero, (optimizer, *inner_optimizers("", optimizer).values()))):
        return False  # its state_dict works only after all ranks have consolidated it
    return bool(getattr(optimizer, "_optimizer_state_dict_post_hooks", None)) or any(
        getattr(getattr(optimizer, name), "__func__", None) is not getattr(Optimizer, name)
        for name in ("state_dict", "load_state_dict")
    )


def optimizer_entries(optimizer: Optimizer, captured: Mapping[str, torch.Tensor]) -> Any:
    """The optimizer's ``state_dict``, with references in place of the ``captured`` tensors."""
    if is_fused_adam(optimizer):
        return saved_scales(optimizer)
    references = {_identity(tensor): (_REFERENCE, name) for name, tensor in captured.items()}
    return _replaced(optimizer.state_dict(), lambda value: references.get(_identity(value), value))


def _identity(value: Any) -> object:
    """A key for ``value``.  A DTensor goes by its memory: ``state_dict`` may rewrap a shard."""
    is_state = isinstance(value, torch.Tensor) and not isinstance(value, torch.nn.Parameter)
    if not (is_state and is_dtensor(value)) or is_wrapper(value):
        return id(value)
    local = shard_of(value)
    memory = local.untyped_storage()._cdata, local.storage_offset(), local.shape, local.stride()
    return memory, value.dtype, value.shape, value.placements


def load_optimizer(
    optimizer: Optimizer, entries: Any, captured: Mapping[str, torch.Tensor]
) -> None:
    """Call ``load_state_dict`` with ``entries`` and the restored tensors that they refer to."""

    def resolve(value: Any) -> Any:
        marked = type(value) is tuple and len(value) == 2 and type(value[0]) is str
        return captured[value[1]] if marked and value[0] == _REFERENCE else value

    if is_fused_adam(optimizer) and "state" not in entries:  # releases have saved its state_dict
        load_scales(optimizer, entries)
        return
    with ExitStack() as stack:
        for one in (optimizer, *inner_optimizers("", optimizer).values()):
            stack.enter_context(_state_preserved(one))
        optimizer.load_state_dict(_replaced(entries, resolve))


@contextmanager
def steps_prevented(optimizers: Iterable[Optimizer]) -> Iterator[None]:
    """Keep a ``state_dict`` or ``load_state_dict`` from stepping an optimizer that has no state.

    torch's ``get_optimizer_state_dict`` and ``set_optimizer_state_dict`` do that to create the
    state, which counts as a step of Adam.  Here each parameter gets an empty entry instead.
    """
    idle = [(one, vars(one).get("step")) for one in optimizers if not kept_by(one)]
    for optimizer, _ in idle:
        vars(optimizer)["step"] = partial(_add_empty_state, optimizer)
    try:
        yield
    finally:
        for optimizer, step in idle:
            del vars(optimizer)["step"]
            if step is not None:  # a scheduler's wrapper
                vars(optimizer)["step"] = step
            state = kept_by(optimizer)
            for parameter in [key for key, values in state.items() if type(values) is dict]:
                if not state[parameter]:
                    del state[parameter]


def _add_empty_state(optimizer: Optimizer, *_: Any, **__: Any) -> None:
    for group in optimizer.param_groups:
        kept_by(optimizer).update({p: {} for p in group["params"] if p.requires_grad})


@contextmanager
def _state_preserved(optimizer: Optimizer) -> Iterator[None]:
    """Undo two effects of torch's ``load_state_dict``: it casts state to the parameter's dtype,
    and it replaces ``state`` and ``param_groups``, which a wrapper may share."""
    shared = {key: value for key, value in vars(optimizer).items() if key in _SHARED}
    groups = [dict(group) for group in optimizer.param_groups]
    state = {parameter: dict(values) for parameter, values in kept_by(optimizer).items()}
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Optimizer.load_state_dict currently casts")
        yield
    for parameter, values in state.items():
        for key, loaded in kept_by(optimizer).get(parameter, {}).items():
            if _alike(loaded, values.get(key)):  # the optimizer may have made it a view
                loaded.detach().copy_(values[key])
                values[key] = loaded
    vars(optimizer).update(shared)
    kept_by(optimizer).clear()
    kept_by(optimizer).update(state)
    for group, values in zip(optimizer.param_groups, groups, strict=False):
        group.update(values)


def _alike(one: Any, other: Any) -> bool:
    if one is other or not (isinstance(one, torch.Tensor) and isinstance(other, torch.Tensor)):
        return False
    return (
        is_plain(one)
        and not is_wrapper(one)
        and (one.dtype, one.shape) == (other.dtype, other.shape)
    )


def _replaced(tree: Any, replace: Callable[[Any], Any]) -> Any:
    if (replacement := replace(tree)) is not tree:
        return replacement
    if type(tree) is FrozenDict:
        return FrozenDict(_replaced(dict(tree), replace))
    if type(tree) in (dict, OrderedDict, defaultdict):
        made = copy(tree)
        made.clear()
        made.update((replace(key), _replaced(value, replace)) for key, value in tree.items())
        return made
    if type(tree) in (list, tuple):
        return type(tree)(_replaced(value, replace) for value in tree)
    return tree

"""The FP8 state of Transformer Engine's layers.

With delayed scaling, a layer has scales and a history of maxima on the GPU.  Its extra state is a
pickle of those, which only Transformer Engine ever loads.  Making it waits for the GPU.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache, cached_property, partial
from typing import Any

import torch
from torch.nn import Module

from ftrain.checkpoint.formats.codec import Deferred
from ftrain.comms.errors import RestoreLimitError
from ftrain.runtime.base import rank_process

_PACKAGE = "transformer_engine"
_GUARD = f"{_PACKAGE}.pytorch._extra_state"  # since version 2.18
_CONSENT = "NVTE_ALLOW_UNSAFE_PICKLE_EXTRA_STATE"
_REMEDY = (
    f"Transformer Engine pickles it, and loads that only with {_CONSENT}=1. If you trust everyone "
    "who can write to the run's checkpoints, set that variable on all hosts and launch again"
)
_DIRECTIONS = ("scaling_fwd", "scaling_bwd")
_INITIAL = {"scale": 1.0, "amax_history": 0.0}
_IS_SAVED = "fp8_checkpoint"  # a forward pass without FP8 clears it, although the scales stay

_warned: set[str] = set()  # the obstacles to a restart that this process has reported


def is_fp8_layer(module: Module) -> bool:
    """Whether it is a layer or fusible operation of Transformer Engine, with or without FP8."""
    return "fp8_meta" in vars(module) or "_fp8_metas" in vars(module)


def scales_of(module: Module) -> dict[str, torch.Tensor]:
    """A layer's live tensors for delayed scaling, by names such as ``scaling_fwd.scale``."""
    return {
        f"{direction}.{name}": getattr(meta[direction], name)
        for meta in _metas(module).values()
        for direction in _DIRECTIONS
        if getattr(meta.get(direction), "amax_history", None) is not None
        for name in _INITIAL
    }


def _metas(module: Module) -> dict[str, dict[str, Any]]:
    """The module's dicts of FP8 state: one for a layer, one per pass for an operation."""
    held = vars(module)
    found = held.get("_fp8_metas") or {"": held.get("fp8_meta")}
    return {key: meta for key, meta in found.items() if isinstance(meta, dict)}


def _saves_only_fp8(module: Module) -> bool:
    """Whether ``get_extra_state`` is Transformer Engine's own; an override may read anything."""
    if not is_fp8_layer(module) or "get_extra_state" in vars(module):
        return False
    return type(module).get_extra_state.__module__.startswith(f"{_PACKAGE}.")


def read_extra_state(module: Module) -> Any:
    """``module.get_extra_state()``; warns if Transformer Engine would refuse to load it."""
    if not is_fp8_layer(module):
        return module.get_extra_state()
    if scales_of(module) and (obstacle := _loader_obstacle()):
        _warn(obstacle)
    meta = _metas(module).get("", {})
    if hidden := meta.get(_IS_SAVED) is False and bool(scales_of(module)):
        meta[_IS_SAVED] = True
    try:
        state = module.get_extra_state()
    finally:
        if hidden:
            meta[_IS_SAVED] = False
    if _REMEDY not in _warned and _lacks_consent() and any(map(_is_refused, _pickles_in(state))):
        _warn(_REMEDY)
    return state


def _warn(obstacle: str) -> None:
    """Warn once that the job can't restart.  It trains on, as its checkpoints are complete."""
    if obstacle in _warned:
        return
    _warned.add(obstacle)
    text = (
        "this job can't restart after a failure or a stop, because of its FP8 state: "
        f"{obstacle}. Or use a recipe without delayed scaling. Its checkpoints are complete"
    )
    rank_process.report_cannot_restart(text)


def load_extra_state(path: str, module: Module, state: Any) -> None:
    """``module.set_extra_state(state)``; StateError if Transformer Engine refuses it."""
    try:
        module.set_extra_state(state)
    except Exception as error:  # all but the two refusals are raised again
        why = _REMEDY if _CONSENT in str(error) else _is_unpickling(error) and _loader_obstacle()
        if not (why and is_fp8_layer(module)):
            raise
        raise RestoreLimitError(f"the saved FP8 state of {path} was refused: {why}") from None
    if isinstance(state, torch.Tensor) and not state.numel():  # from before its first FP8 pass
        for name, tensor in scales_of(module).items():
            tensor.fill_(_INITIAL[name.partition(".")[2]])


def is_pickle(value: object) -> bool:
    """Whether it is a tensor that holds a pickle.  Pickles of equal tensors differ."""
    if not (isinstance(value, torch.Tensor) and value.dtype is torch.uint8 and value.dim() == 1):
        return False
    return len(value) > 2 and bytes(value[[0, -1]].tolist()) == b"\x80."


def _pickles_in(state: Any) -> Iterator[torch.Tensor]:
    if is_pickle(state):
        yield state
    elif isinstance(state, dict | list | tuple):
        for part in state.values() if isinstance(state, dict) else state:
            yield from _pickles_in(part)


def _lacks_consent() -> bool:
    allowed = getattr(sys.modules.get(_GUARD), "unsafe_pickle_extra_state_enabled", None)
    return allowed is not None and not allowed()


def _loader_obstacle() -> str:
    """Why no pickled tensor can be loaded in this process; else ""."""
    loader = getattr(torch.storage, "_load_from_bytes", None)
    owner = getattr(loader, "__module__", "torch").partition(".")[0]
    if owner == "torch" or not _refuses_tensors(loader):
        return ""
    return (
        f"{owner} lets torch load pickled tensors only with weights_only=True, which torch "
        f"{torch.__version__} can't do. Use an older torch, or a version of {owner} that supports "
        "this one"
    )


@cache
def _refuses_tensors(loader: Any) -> bool:
    """Whether ``loader`` refuses to unpickle a test tensor that is made here."""
    tensor: Any = torch.ones(1, device="cpu")
    try:
        loader(*tensor._typed_storage().__reduce__()[1])
    except Exception as error:  # of another library's function, and only a refusal matters
        return _is_unpickling(error)
    return False


def _is_unpickling(error: Exception) -> bool:
    return type(error).__name__ == "UnpicklingError"


def _is_refused(state: torch.Tensor) -> bool:
    """Whether Transformer Engine's guard refuses a pickle, which it reads without running it."""
    try:
        sys.modules[_GUARD].should_load_extra_state_pickle(state.cpu().numpy().tobytes(), "")
    except RuntimeError:
        return True
    return False


@contextmanager
def without_fp8_state(model: Module) -> Iterator[None]:
    """In the block, ``state_dict()`` has empty FP8 state, which ``load_state_dict()`` ignores."""
    layers = [*filter(_saves_only_fp8, model.modules())]
    for layer in layers:
        vars(layer)["get_extra_state"] = partial(torch.empty, 0, dtype=torch.uint8, device="cpu")
    try:
        yield
    finally:
        for layer in layers:
            del vars(layer)["get_extra_state"]


def deferred_extra_state(modules: Mapping[str, Module], bytes_max: int) -> dict[str, Deferred]:
    """Copy the extra state of the layers with delayed scaling, without waiting for the GPU.

    Returns none if their tensors take more than ``bytes_max``, or are on several devices.
    """
    layers = {path: one for path, one in modules.items() if _can_copy(one)}
    if not layers or (not _warned and (_lacks_consent() or _loader_obstacle())):
        return {}  # reading it gives the warning
    tensors = [tensor for one in layers.values() for tensor in scales_of(one).values()]
    kinds = {(one.device, one.dtype) for one in tensors}
    if len(kinds) != 1 or sum(one.nbytes for one in tensors) > bytes_max:
        return {}
    copies = _Copies(tensors)
    return {path: Deferred(copies.reader(one)) for path, one in layers.items()}


def _can_copy(module: Module) -> bool:
    """Whether a layer's scales can be copied; a custom recipe's are properties, and can't."""
    states = [meta[key] for meta in _metas(module).values() for key in _DIRECTIONS if key in meta]
    plain = all(_INITIAL.keys() <= getattr(one, "__dict__", {}).keys() for one in states)
    return bool(states) and plain and _saves_only_fp8(module)


class _Copies:
    """Copies of many layers' scales, kept in one tensor on their device until one is read."""

    def __init__(self, tensors: list[torch.Tensor]) -> None:
        self._flat = torch.cat([one.reshape(-1) for one in tensors])
        self._shapes = [one.shape for one in tensors]
        self._numbers = {id(one): number for number, one in enumerate(tensors)}

    def reader(self, module: Module) -> partial[Any]:
        metas = {key: dict(meta) for key, meta in _metas(module).items()}
        numbers = {name: self._numbers[id(one)] for name, one in scales_of(module).items()}
        return partial(self._read, module, metas, numbers)

    @cached_property
    def _on_host(self) -> list[torch.Tensor]:
        self._flat = self._flat.cpu()
        parts = self._flat.split_with_sizes([shape.numel() for shape in self._shapes])
        return [part.view(shape).clone() for part, shape in zip(parts, self._shapes, strict=True)]

    def _read(
        self, module: Module, metas: dict[str, dict[str, Any]], numbers: Mapping[str, int]
    ) -> Any:
        """The layer's own method makes the pickle, from a shallow copy of the layer."""
        for meta in metas.values():
            for key in meta.keys() & _DIRECTIONS:
                values = {name: self._on_host[numbers[f"{key}.{name}"]] for name in _INITIAL}
                meta[key] = _copy_with(meta[key], **values)
        if "" in metas:
            return _copy_with(module, fp8_meta=metas[""] | {_IS_SAVED: True}).get_extra_state()
        passes = dict.fromkeys(("forward", "backward")) | metas
        return _copy_with(module, _fp8_metas=passes).get_extra_state()


def _copy_with(original: object, **attributes: Any) -> Any:
    made = object.__new__(type(original))
    vars(made).update(vars(original), **attributes)
    return made

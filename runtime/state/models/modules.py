"""What a registered model's modules hold besides their parameters, under plain names."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from operator import is_, methodcaller
from typing import Any

import torch

from ftrain.comms.errors import RestoreLimitError, SessionError, StateError
from ftrain.runtime.state.loading.readback import check_equal
from ftrain.runtime.state.optimizers.overrides import load_module, module_entries, module_overrides
from ftrain.runtime.state.tensors.fp8 import (
    deferred_extra_state,
    load_extra_state,
    read_extra_state,
    without_fp8_state,
)
from ftrain.runtime.state.tensors.fsdp1 import fsdp1_units, without_gathering
from ftrain.runtime.state.tensors.sharding import is_dtensor, local_part

_WRAPPERS = frozenset({"module", "_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module"})
_WRAPPERS |= {"_forward_module", "_original_module"}  # Lightning Fabric's
_SAME_MODEL = "give it the saved shape, or if it follows the ranks, launch with the saved layout"


def plain_name(name: str) -> str:
    """A parameter's name without the prefixes that wrappers put into it."""
    *modules, last = name.split(".")
    return ".".join([*(module for module in modules if module not in _WRAPPERS), last])


def current_name(saved: str) -> str:
    """A saved tensor's name, such as ``optimizer/model/<parameter>/<key>``, without wrappers."""
    first, *rest = saved.split("/")
    return saved if ":" in first else "/".join([first, *map(plain_name, rest)])


def same(objects: Sequence[object], before: Sequence[object]) -> bool:
    """Whether they are the very same objects."""
    return len(objects) == len(before) and all(map(is_, objects, before, strict=False))


def values_in(mappings: Iterable[Mapping[Any, Any]]) -> list[Any]:
    """The values of all the mappings, without a loop in Python."""
    return [*chain.from_iterable(map(methodcaller("values"), filter(None, mappings)))]


def buffers_of(
    modules: Iterable[tuple[str, torch.nn.Module]], *, local: bool = True
) -> Iterator[tuple[str, torch.Tensor]]:
    """The persistent buffers of modules, under plain names.  ``local``: a DTensor's shard."""
    for prefix, module in modules:
        for name, buffer in module.named_buffers(recurse=False):
            if name not in module._non_persistent_buffers_set:
                path = f"{prefix}.{name}" if prefix else name
                yield plain_name(path), local_part(buffer) if local else buffer


class Modules:
    """A model's modules; they are walked through only when one of them changed."""

    def __init__(self, model: torch.nn.Module) -> None:
        self.sharded = any(map(is_dtensor, model.parameters())) or bool(fsdp1_units([model]))
        self.has_sharded_buffers = False
        self._model = model
        self._children: list[Mapping[str, Any]] = []  # of each module, by name
        self._kept: list[Mapping[str, Any]] = []  # the buffers of each
        self._parameters: list[Mapping[str, Any]] = []  # of each; none of a model that is sharded
        self._known: list[object] | None = None  # None: not looked at yet
        self._holders: list[tuple[str, torch.nn.Module]] = []  # modules with buffers, their paths
        self._special: list[tuple[str, torch.nn.Module]] = []  # with a state of their own
        self._overriding: list[tuple[str, torch.nn.Module]] = []  # with a state_dict of their own
        self._extra: list[tuple[str, torch.nn.Module, Any]] = []  # loaded, and not set yet
        self.initial_shapes = {
            name: tuple(buffer.shape) for name, buffer in buffers_of(model.named_modules())
        }
        """The buffers' shapes after the set-up; training may resize, add and remove some."""

    def changed(self) -> bool:
        """Whether a module, buffer or parameter was added, replaced or removed since the last call.

        Raises SessionError if two buffers have the same plain name.
        """
        if self._known is not None and same(self._tree(), self._known):
            return False
        named = list(self._model.named_modules())
        self._children = [module._modules for _, module in named]
        self._kept = [module._buffers for _, module in named]
        self._parameters = [] if self.sharded else [module._parameters for _, module in named]
        self._known = self._tree()
        self._holders = [(path, module) for path, module in named if module._buffers]
        self._special = [(path, module) for path, module in named if has_extra_state(module)]
        self._overriding = [(path, module) for path, module in named if module_overrides(module)]
        self.has_sharded_buffers = bool(self.sharded_buffers())
        names = Counter(name for name, _ in buffers_of(self._holders))
        if twins := [name for name, count in names.items() if count > 1]:
            raise SessionError(
                f"two buffers are called {twins[0]} once the names of wrappers are left out: give "
                "one of their modules another name than `module`"
            )
        return True

    def buffers(self) -> dict[str, torch.Tensor]:
        """The persistent buffers as they are, under plain names."""
        return dict(buffers_of(self._holders))

    def sharded_buffers(self) -> dict[str, torch.Tensor]:
        """The persistent buffers that are DTensors of which a rank has only a shard."""
        buffers = buffers_of(self._holders, local=False)
        return {path: buffer for path, buffer in buffers if _is_sharded(buffer)}

    def place_sharded(self, saved: Mapping[str, Any], insert: Callable[[Any, Any], Any]) -> None:
        """Prepare the buffers for which ``saved`` has a reference, because they were sharded.

        ``insert(reference, live)`` returns the tensor that the caller will fill.
        """
        named = list(self._model.named_modules())
        live = dict(buffers_of(named, local=False))
        for path, reference in saved.items():
            holder = None if isinstance(reference, torch.Tensor) else _holder_of(named, path)
            if holder is not None:
                holder._buffers[path.rpartition(".")[2]] = insert(reference, live.get(path))

    def extra_state(self, deferred_bytes_max: int = 0) -> dict[str, Any]:
        """What modules keep besides (``get_extra_state``), by their plain paths.

        FP8 state is ``Deferred`` if it takes no more than ``deferred_bytes_max``.
        """
        special = {plain_path(path): module for path, module in self._special}
        deferred = deferred_extra_state(special, deferred_bytes_max)
        return {
            path: deferred.get(path) or read_extra_state(module) for path, module in special.items()
        }

    def entries(self) -> dict[str, Any]:
        """What overridden ``state_dict`` methods add, by the modules' plain paths."""
        if not self._overriding:
            return {}
        with without_gathering(self._model), without_fp8_state(self._model):
            return {path: module_entries(module) for path, module in _by_path(self._overriding)}

    def load_entries(self, entries: Mapping[str, Any]) -> None:
        """Load what :meth:`entries` gave; the parameters have to be restored already."""
        with without_gathering(self._model), without_fp8_state(self._model):
            for path, module in _by_path(self._overriding):
                if path in entries:
                    load_module(module, entries[path])

    def load(
        self,
        name: str,
        buffers: Mapping[str, Any],
        extra: Mapping[str, Any],
        initial_shapes: Mapping[str, tuple[int, ...]] | None,
        *,
        unfilled: bool = False,
        same_model: bool = False,
    ) -> None:
        """Load buffers and extra state into the model called ``name``.

        A buffer takes its saved shape if the saved run began with the same shape as this script
        (``initial_shapes``; None: unknown).  Raises ``StateError`` for what does not fit.
        ``unfilled``: tensors in ``extra`` have no values yet, so :meth:`finish_load` sets it.
        ``same_model``: the saved run had the same parameters, which the error message considers.
        """
        named = list(self._model.named_modules())
        mine = dict(buffers_of(named))
        copied: list[tuple[str, torch.Tensor, torch.Tensor]] = []
        for path in sorted(mine.keys() | buffers.keys()):
            live, saved = mine.get(path), buffers.get(path)
            if isinstance(saved, dict) and live is not None:  # see place_sharded()
                continue
            same_start = initial_shapes is not None and (
                initial_shapes.get(path) == self.initial_shapes.get(path)
            )
            if live is None or saved is None:
                if same_start and same_model and _holder_of(named, path) is None:
                    raise RestoreLimitError(
                        f"{name}'s buffer {path!r} is in a module that the saved run added after "
                        "its Session, so a restore has no place for it: add it before the Session"
                    )
                if not (same_start and _replace_buffer(named, path, saved)):
                    raise StateError(
                        f"{name}'s buffer {path!r} is only on one side of this script and the run"
                    )
            elif live.shape != saved.shape:
                if not (same_start and _replace_buffer(named, path, saved)):
                    advice = _SAME_MODEL if same_model else "another model's run directory?"
                    raise StateError(
                        f"{name}'s buffer {path!r} is {tuple(live.shape)} here and "
                        f"{tuple(saved.shape)} in the saved run: {advice}"
                    )
            elif _can_copy(live, saved) or not _replace_buffer(named, path, saved):
                live.copy_(saved)
                copied.append((f"{name}/{path}", live, saved))
        for path, live, saved in copied:
            if live.layout is torch.strided and live.dtype is saved.dtype and not live.is_meta:
                check_equal(path, live, saved)
        special = {plain_path(path): module for path, module in named if has_extra_state(module)}
        if set(special) != set(extra):
            odd = sorted(set(special) ^ set(extra))[0]
            raise StateError(
                f"the extra state of {name}'s module {odd!r} is only on one side of this script "
                "and the run"
            )
        self._extra = [(f"{name}/{path}", module, extra[path]) for path, module in special.items()]
        if not unfilled:
            self.finish_load()

    def finish_load(self) -> None:
        """Set the extra state that :meth:`load` has not."""
        extra, self._extra = self._extra, []
        for path, module, state in extra:
            load_extra_state(path, module, state)

    def _tree(self) -> list[object]:
        names = chain.from_iterable(filter(None, self._kept))
        return [*values_in(self._children), *values_in(self._parameters), *names]


def _can_copy(live: torch.Tensor, saved: torch.Tensor) -> bool:
    dense = live.layout is saved.layout is torch.strided
    return dense and live.dtype is saved.dtype and 0 not in live.stride()


def _is_sharded(buffer: torch.Tensor) -> bool:
    if not is_dtensor(buffer) or any(placement.is_partial() for placement in buffer.placements):
        return False
    return not all(placement.is_replicate() for placement in buffer.placements)


def _holder_of(named: Sequence[tuple[str, torch.nn.Module]], path: str) -> torch.nn.Module | None:
    """The module that has the buffer at ``path``, or that would have it."""
    parent, _, name = path.rpartition(".")
    modules = [module for at, module in named if plain_path(at) == parent]  # wrappers come first
    if not modules:
        return None
    return next((module for module in modules if name in module._buffers), modules[-1])


def _replace_buffer(
    named: Sequence[tuple[str, torch.nn.Module]], path: str, saved: torch.Tensor | None
) -> bool:
    """Make ``saved`` the buffer at ``path``; False if it is sharded or its module is missing."""
    name = path.rpartition(".")[2]
    module = _holder_of(named, path)
    if module is None:
        return False
    live = module._buffers.get(name)
    if live is None or saved is None:
        vars(module).pop(name, None)  # a placeholder would hide the buffer
        module._buffers[name] = saved
    elif is_dtensor(live):
        return False
    elif live.layout is saved.layout is torch.strided:
        live.data = saved.to(live.device)  # other modules may hold the same tensor
    else:
        module._buffers[name] = saved.to(live.device)
    return True


def _by_path(named: Iterable[tuple[str, torch.nn.Module]]) -> Iterator[tuple[str, torch.nn.Module]]:
    """Yield modules by plain path, numbered where a wrapper and its module share one."""
    seen: Counter[str] = Counter()
    for path, module in named:
        plain = plain_path(path)
        yield f"{plain}#{seen[plain]}" if seen[plain] else plain, module
        seen[plain] += 1


def plain_path(path: str) -> str:
    """A module's path without wrappers; that of what a wrapper wraps is the wrapper's."""
    return plain_name(f"{path}.").removesuffix(".")


def has_extra_state(module: torch.nn.Module) -> bool:
    """Whether its class says what it keeps besides parameters and buffers."""
    return type(module).get_extra_state is not torch.nn.Module.get_extra_state

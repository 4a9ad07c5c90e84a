"""The script's live values that are in no snapshot, and summaries that show when they change."""

from __future__ import annotations

import inspect
import random
import sys
from argparse import Namespace
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import islice
from types import SimpleNamespace
from typing import Any

import torch
from torch.nn import Module

from ftrain.runtime.state.kept import KEPT
from ftrain.runtime.state.loop_variables import local_variables, script_frames
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.state.summaries import (
    Summaries,
    attributes,
    classes,
    defines,
    is_scripts,
    items,
    module_of,
    writes,
)
from ftrain.runtime.state.tensor_parts import storage_of

# Their classes' state is saved by ftrain or not needed; only subclasses are looked into.
_FRAMEWORKS = {"ftrain", "torch", "torchao", "torchdata", "torchmetrics", "numpy", "tqdm", "peft"}
_FRAMEWORKS |= {"transformers", "accelerate", "deepspeed", "lightning", "pytorch_lightning"}
_FRAMEWORKS |= {"lightning_fabric", *sys.stdlib_module_names}
_TORCHS = {*vars(Module()), "state", "param_groups", "defaults"}  # of modules and optimizers
_INSTANCES_MAX = 8  # of one class
_ITEMS_MAX = 256  # of one value
_SAMPLE = 32  # elements of a tensor


@dataclass(frozen=True, slots=True)
class Loop:
    """A function of the script that is on the stack, and the line that it has reached."""

    scope: str
    line: int


@dataclass(slots=True)
class Owner:
    """An object whose attributes are looked at."""

    value: Any
    saved: bool  # whether its own methods for saving are called
    variable: tuple[str, str] | None = None  # through which it was found
    path: str = ""  # an expression for it in that variable's scope
    parent: tuple[int, str] | None = None  # the owner and attribute that hold it


@dataclass(slots=True)
class Look:
    """What there is at the start of a step.  A key is a scope or an owner's id, and a name."""

    loops: list[Loop] = field(default_factory=list)  # innermost first
    modules: dict[str, Mapping[str, Any]] = field(default_factory=dict)  # their globals
    owners: dict[int, Owner] = field(default_factory=dict)
    values: dict[tuple[Any, str], Any] = field(default_factory=dict)
    summaries: dict[tuple[Any, str], object] = field(default_factory=dict)
    saved: set[int] = field(default_factory=set)  # the ids of objects that a restore sets
    # The attributes of a Trainer subclass that are saved automatically: holder's id, and name.
    covered: set[tuple[int, Any]] = field(default_factory=set)
    models: set[str] = field(default_factory=set)  # names that hold a module
    sessions: set[str] = field(default_factory=set)  # names that hold the Session


def look_at(run: RunState) -> Look:
    """The variables of the calling script, and the attributes of its objects."""
    look, training = Look(), run.training
    modules = [one for model in training.models.values() for one in model.modules()]
    saved = _saved(run, modules)
    summaries = _Summaries(saved, run)
    registered = [*training.optimizers.values(), *_each(training.objects.values()), *modules]
    watched: dict[int, Owner] = {id(one): Owner(one, saved=True) for one in registered}
    if is_driver(driver := training.objects.get("trainer")):
        assert driver is not None
        watched |= {id(one): Owner(one, saves) for one, saves in driver.watched()}
        for holder, name, value in driver.attributes.covered() if driver.attributes else ():
            look.covered.add((id(holder), name))
            saved.update(() if isinstance(value, int | float | str | None) else [id(value)])
    saved.update(watched)
    look.saved = saved
    for (scope, name), value in _variables(look):
        if (scope, name) not in KEPT.names:
            look.values[scope, name] = value
        if (owner := watched.get(id(value))) is None and id(value) not in saved and is_plain(value):
            owner = watched[id(value)] = Owner(value, saved=False)
        if owner is not None and not owner.path:
            owner.variable, owner.path = (scope, name), name
    _add_owners(look, list(watched.values()), saved)
    for key, value in look.values.items():
        look.summaries[key] = summaries.of_value(value)
        if issubclass(type(value), Module):
            look.models.add(key[1])
        elif module_of(type(value)) == "ftrain.runtime.session":
            look.sessions.add(key[1])
    return look


def _variables(look: Look) -> Iterator[tuple[tuple[str, str], Any]]:
    for frame in script_frames(inspect.currentframe()):
        module, code = str(frame.f_globals.get("__name__")), frame.f_code
        if module.partition(".")[0] in _FRAMEWORKS:
            continue
        scopes = {} if module in look.modules else {module: dict(frame.f_globals)}
        look.modules[module], scope = frame.f_globals, module
        if code.co_flags & inspect.CO_OPTIMIZED:
            scopes = {(scope := f"{module}:{code.co_qualname}"): local_variables(frame), **scopes}
        look.loops.append(Loop(scope, frame.f_lineno))
        for scope, variables in scopes.items():
            yield from (((scope, k), v) for k, v in variables.items() if not k.startswith("__"))
        if module == "__main__" and code.co_name == "<module>":
            return  # what has started the script is no part of it


def _add_owners(look: Look, pending: list[Owner], saved: set[int]) -> None:
    counts: dict[int, int] = {}
    for owner in pending:
        kind, key = type(owner.value), id(owner.value)
        counts[id(kind)] = counts.get(id(kind), 0) + (key not in look.owners)
        if key in look.owners or counts[id(kind)] > _INSTANCES_MAX:
            continue
        if not (own := own_classes(kind)) and not (owner.path or is_plain(owner.value)):
            continue
        look.owners[key] = owner
        for name in map(module_of, own):
            if name in sys.modules:
                look.modules.setdefault(name, vars(sys.modules[name]))
        found = attributes(owner.value)
        if issubclass(kind, Module):
            look.models.update(found["_modules"])
            found |= {k: found["_buffers"].get(k) for k in found["_non_persistent_buffers_set"]}
        skipped = _TORCHS if issubclass(kind, Module | torch.optim.Optimizer) else ()
        for name, value in islice(found.items(), _ITEMS_MAX):
            if name in skipped or (key, name) in KEPT.names or (key, name) in look.covered:
                continue
            look.values[key, name] = value
            if owner.parent is None and id(value) not in saved and is_plain(value):
                path = owner.path and f"{owner.path}.{name}"
                pending.append(Owner(value, False, owner.variable, path, (key, name)))


def is_driver(value: object) -> bool:
    """Whether it is what ``ftrain.attach`` registers."""
    return module_of(type(value)) == "ftrain.runtime.integrations.driver"


def own_classes(kind: type) -> list[type]:
    """The class and its bases, without those of the frameworks; none for a metric."""
    packages = [(one, module_of(one).partition(".")[0]) for one in classes(kind)]
    if any(package == "torchmetrics" for _, package in packages):
        return []
    return [one for one, package in packages if package not in _FRAMEWORKS]


def is_plain(value: object) -> bool:
    """Whether it is a namespace or one of the script's objects, with no ``state_dict``."""
    kind = type(value)
    if issubclass(kind, type | tuple | dict | list | torch.Tensor) or defines(kind, "state_dict"):
        return False
    return issubclass(kind, SimpleNamespace | Namespace) or (
        is_scripts(module_of(kind)) and not defines(kind, "__next__")
    )


def _each(objects: Iterable[Any]) -> Iterator[Any]:
    """Registered objects, also those in lists and dicts."""
    for one in objects:
        yield one
        yield from items(one, _ITEMS_MAX)[1]


def _saved(run: RunState, modules: list[Module]) -> set[int]:
    """The ids of the objects that a restore sets."""
    training = run.training
    found: list[Any] = [torch.default_generator, vars(random).get("_inst"), *modules]
    for optimizer in training.optimizers.values():
        held = attributes(optimizer)
        found += [optimizer, held.get("state"), *_each([held.get("param_groups")])]
    found += _each(training.objects.values())
    for one in [*training.models.values(), *training.objects.values()]:  # such as an engine's
        if not own_classes(type(one)):
            found += [v for v in attributes(one).values() if defines(type(v), "state_dict")]
    for level in ([run.user], [run.data.data]):
        for _ in range(4):
            found += level
            inside = ([*items(one, _SAMPLE)[1], *_parts(one)] for one in level)
            level = list(islice((value for values in inside for value in values), 4 * _ITEMS_MAX))
    return {*map(id, found), *map(id, run.user.values()), *KEPT.held()}


def _parts(value: object) -> Iterable[Any]:
    is_code = issubclass(type(value), type | type(sys))
    return () if is_code else islice(attributes(value).values(), _ITEMS_MAX)


class _Summaries(Summaries):
    """Also sees modules, optimizers and most writes through ``.data``, but not iterators."""

    def __init__(self, saved: set[int], run: RunState) -> None:
        super().__init__(saved)
        self._run, self._left = run, 0
        self._storages: set[int] | None = None

    def of_value(self, value: Any) -> object:
        self._left = _ITEMS_MAX
        return self.of(value)

    def of(self, value: Any, depth: int = 1) -> object:
        self._left -= 1
        kind = type(value)
        if self._left < 0 or id(value) in self.saved:
            is_scalar = value is None or issubclass(kind, int | float | str)
            return super().of(value, depth) if is_scalar else None
        if issubclass(kind, Module):
            held = attributes(value)
            if not self.holds_state(kind):
                return None
            parts = [held.get(key) for key in ("_parameters", "_buffers", "_modules")]
            return [self.of(one) for part in parts for one in items(part, _SAMPLE)[1]]
        if issubclass(kind, torch.optim.Optimizer):
            held = attributes(value)
            if id(held.get("optimizer", held.get("_optimizer"))) in self.saved:  # a wrapper
                return None
            return self.of([*items(held.get("state"), _SAMPLE)[1], held.get("param_groups")])
        return super().of(value, depth)

    def of_tensor(self, tensor: torch.Tensor) -> object:
        if self._storages is None:
            self._storages = set(map(storage_of, self._saved_tensors())) - {0}
        if storage_of(tensor) in self._storages:
            return None
        sample = None
        if storage_of(tensor) and tensor.is_cpu and tensor.is_contiguous():
            sample = repr(tensor.detach().view(-1)[:_SAMPLE].tolist())
        return super().of_tensor(tensor), writes(tensor), sample

    def of_iterator(self, iterator: Any) -> object:
        return self.of(attributes(iterator)) if self.holds_state(type(iterator)) else None

    def holds_state(self, kind: type) -> bool:
        packages = {module_of(one).partition(".")[0] for one in classes(kind)}
        return packages.isdisjoint({"ftrain", "torchmetrics", "tqdm"}) and super().holds_state(kind)

    def _saved_tensors(self) -> Iterator[torch.Tensor]:
        training = self._run.training
        for parameter in training.named_parameters().values():
            yield parameter
            if parameter.grad is not None:
                yield parameter.grad
        for module in (one for model in training.models.values() for one in model.modules()):
            for name, buffer in module._buffers.items():
                if buffer is not None and name not in module._non_persistent_buffers_set:
                    yield buffer
        for optimizer in training.optimizers.values():
            for state in items(attributes(optimizer).get("state"), sys.maxsize)[1]:
                yield from (v for v in items(state, _SAMPLE)[1] if type(v) is torch.Tensor)

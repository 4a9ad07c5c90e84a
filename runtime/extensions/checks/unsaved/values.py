"""Finds the script's live variables and attributes, and what a restore sets among them."""

from __future__ import annotations

import inspect
import random
import sys
from argparse import Namespace
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import islice
from types import SimpleNamespace
from typing import Any

import torch
from torch.nn import Module

from ftrain.runtime.script.budget import Allowance
from ftrain.runtime.script.objects import (
    PARTS_MAX,
    attributes,
    class_name,
    classes,
    defines,
    globals_of,
    is_scripts,
    items,
    module_of,
    packages_of,
)
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.state.tensors.fsdp1 import is_gathered_weight
from ftrain.runtime.state.user.kept import KEPT
from ftrain.runtime.state.user.loop_variables import local_variables, script_frames
from ftrain.runtime.state.values.walker import MODULE_ATTRIBUTES, is_atom

# Their classes' state is saved by ftrain or not needed; only subclasses are looked into.
_FRAMEWORKS = {"ftrain", "torch", "torchao", "torchdata", "torchmetrics", "numpy", "tqdm", "peft"}
_FRAMEWORKS |= {"transformers", "accelerate", "deepspeed", "lightning", "pytorch_lightning"}
_FRAMEWORKS |= {"lightning_fabric", "transformer_engine", "megatron", *sys.stdlib_module_names}
_TORCHS = {*MODULE_ATTRIBUTES, "state", "param_groups", "defaults"}  # of modules and optimizers
INSTANCES_MAX = 256  # of one class, in an inventory
_VALUES_MAX = 16384  # of a look, after which it takes no further object's attributes
_UNITS = 1 << 15  # of work, for reading the values of a look
_UNITS_PER_LAYER = 32  # more, which suffices for about four unregistered copies of the models
_ITEMS_MAX = 256  # of one container of registered objects
_DATA_ITEMS_MAX = 32  # of one container in the data

Key = tuple[Any, str]
"""A scope or an owner's id, and a name."""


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
    label: str = ""  # identifies it in any process


@dataclass(slots=True)
class HeldObject:
    """A library's object, or a container of such, that ``attribute`` of a layer leads to."""

    value: Any
    layer: Module
    attribute: str
    path: str  # from the layer's class


@dataclass(slots=True)
class Look:
    """What there is between two steps."""

    loops: list[Loop] = field(default_factory=list)  # innermost first
    modules: dict[str, Mapping[str, Any]] = field(default_factory=dict)  # their globals
    owners: dict[int, Owner] = field(default_factory=dict)
    values: dict[Key, Any] = field(default_factory=dict)
    held_objects: dict[str, HeldObject] = field(default_factory=dict)  # by label
    held: dict[Key, Any] = field(default_factory=dict)  # their attributes, by label and name
    saved: set[int] = field(default_factory=set)  # the ids of objects that a restore sets
    data: set[int] = field(default_factory=set)  # those of the loader and its parts
    user: set[int] = field(default_factory=set)  # those in session.state
    # The attributes of a Trainer subclass that are saved automatically: holder's id, and name.
    covered: set[tuple[int, Any]] = field(default_factory=set)
    models: set[str] = field(default_factory=set)  # names that hold a module
    sessions: set[str] = field(default_factory=set)  # names that hold the Session
    layers: list[Module] = field(default_factory=list)  # all of the registered models
    loader: Any = None
    has_trainer: bool = False
    left_out: list[str] = field(default_factory=list)  # labels of what a limit has cut short

    def allowance(self) -> Allowance:
        """The work that reading the values may take.  Of the script, only the models raise it."""
        return Allowance(_UNITS + _UNITS_PER_LAYER * len(self.layers))

    def first_parts(self, parts: Mapping[str, Any], label: str) -> dict[str, Any]:
        """As many attributes or variables as one object may add.  More are noted as left out."""
        if len(parts) > PARTS_MAX:
            self.left_out.append(label)
        return dict(islice(parts.items(), PARTS_MAX))

    def is_restored(self, value: object) -> bool:
        """Whether a restore sets this object."""
        return id(value) in self.saved or id(value) in self.data or id(value) in self.user

    def add_owner(self, owner: Owner) -> list[tuple[str, Any]]:
        """Add an object and its attributes, which it returns."""
        kind, key = type(owner.value), id(owner.value)
        self.owners[key] = owner
        for name in map(module_of, own_classes(kind)):
            if name in sys.modules and name not in self.modules:
                self.modules[name] = globals_of(sys.modules[name])
        found = self.first_parts(attributes(owner.value, PARTS_MAX + 1), owner.label)
        if issubclass(kind, Module):
            self.models.update(islice(found["_modules"], PARTS_MAX))
            found = {k: value for k, value in found.items() if not is_gathered_weight(value)}
            found |= {k: found["_buffers"].get(k) for k in found["_non_persistent_buffers_set"]}
        skipped = _TORCHS if issubclass(kind, Module | torch.optim.Optimizer) else ()
        added = [
            (name, value)
            for name, value in found.items()
            if not (name in skipped or (key, name) in KEPT.names or (key, name) in self.covered)
        ]
        self.values.update(((key, name), value) for name, value in added)
        return added


def look_at(run: RunState, variables: Container[Key] | None = None, instances: int = 8) -> Look:
    """Collect the calling script's variables, or only ``variables``, and its objects' attributes.

    ``instances`` limits the number of objects of one class.
    """
    look = Look()
    watched = _registered(look, run)
    for (scope, name), value in _variables(look):
        if variables is not None and (scope, name) not in variables:
            continue
        if (scope, name) not in KEPT.names:
            look.values[scope, name] = value
        if is_plain(value) and id(value) not in watched and not look.is_restored(value):
            watched[id(value)] = Owner(value, saved=False, label=f"{scope}:{name}")
        if (owner := watched.get(id(value))) is not None and not owner.path:
            owner.variable, owner.path = (scope, name), name
    _add_owners(look, list(watched.values()), instances)
    for (_, name), value in look.values.items():
        if issubclass(type(value), Module):
            look.models.add(name)
        elif not is_atom(value) and module_of(type(value)) == "ftrain.runtime.session":
            look.sessions.add(name)
    return look


def _registered(look: Look, run: RunState) -> dict[int, Owner]:
    """Note what a restore sets; returns the objects among that which may have other state too."""
    training, watched = run.training, dict[int, Owner]()
    for name, one in (*training.optimizers.items(), *training.objects.items()):
        for number, part in enumerate(_each([one])):
            watched[id(part)] = Owner(part, saved=True, label=f"{name}#{number}")
    is_own: dict[int, bool] = {}
    for name, model in training.models.items():
        for number, layer in enumerate(model.modules()):
            look.layers.append(layer)
            if id(kind := type(layer)) not in is_own:
                is_own[id(kind)] = bool(own_classes(kind))
            if is_own[id(kind)] or not number:
                watched[id(layer)] = Owner(layer, saved=True, label=f"{name}#{number}")
    look.saved, look.loader = _saved(run, look.layers), run.data.data
    if is_driver(driver := training.objects.get("trainer")):
        assert driver is not None
        look.has_trainer, look.loader = True, driver.position and driver.position.data
        names: list[str] = []
        for one, saves in driver.watched():
            names.append(name := class_name(type(one)))
            watched[id(one)] = Owner(one, saves, label=f"{name}#{names.count(name)}")
        for holder, name, value in driver.attributes.covered() if driver.attributes else ():
            look.covered.add((id(holder), name))
            look.saved.update(() if is_atom(value) else [id(value)])
    look.saved.update(watched)
    look.data, look.user = _inside(look.loader), {*_inside(run.user), *map(id, run.user.values())}
    return watched


def _variables(look: Look) -> Iterator[tuple[tuple[str, str], Any]]:
    for frame in script_frames(inspect.currentframe()):
        module, code = str(frame.f_globals.get("__name__")), frame.f_code
        if module.partition(".")[0] in _FRAMEWORKS:
            continue
        scopes = {}
        if module not in look.modules:
            scopes[module] = look.first_parts(frame.f_globals, module)
        look.modules[module], scope = frame.f_globals, module
        if code.co_flags & inspect.CO_OPTIMIZED:
            scopes = {(scope := f"{module}:{code.co_qualname}"): local_variables(frame), **scopes}
        look.loops.append(Loop(scope, frame.f_lineno))
        for scope, variables in scopes.items():
            yield from (((scope, k), v) for k, v in variables.items() if not k.startswith("__"))
        if module == "__main__" and code.co_name == "<module>":
            return  # what has started the script is no part of it


def _add_owners(look: Look, pending: list[Owner], instances: int) -> None:
    counts: dict[int, int] = {}
    for owner in pending:
        kind, key = type(owner.value), id(owner.value)
        counts[id(kind)] = counts.get(id(kind), 0) + (key not in look.owners)
        if key in look.owners or counts[id(kind)] > instances:
            continue
        if not (owner.path or own_classes(kind) or is_plain(owner.value)):
            continue
        if len(look.values) > _VALUES_MAX:
            look.left_out.append(owner.label)
            return
        for name, value in look.add_owner(owner):
            if owner.parent is None and is_plain(value) and not look.is_restored(value):
                path, label = owner.path and f"{owner.path}.{name}", f"{owner.label}.{name}"
                pending.append(Owner(value, False, owner.variable, path, (key, name), label))


def is_driver(value: object) -> bool:
    """Whether it is what ``ftrain.attach`` registers."""
    kind = type(value)
    return module_of(kind).startswith("ftrain.runtime.integrations.") and defines(kind, "watched")


def own_classes(kind: type) -> list[type]:
    """The class and its bases, without those of the frameworks; none for a metric."""
    packages = [(one, module_of(one).partition(".")[0]) for one in classes(kind)]
    if any(package == "torchmetrics" for _, package in packages):
        return []
    return [one for one, package in packages if package not in _FRAMEWORKS]


def is_metric(value: object) -> bool:
    """Whether it is one of torchmetrics, which only collects what is logged."""
    return issubclass(type(value), Module) and "torchmetrics" in packages_of(type(value))


def is_plain(value: object) -> bool:
    """Whether it is a namespace or one of the script's objects, with no ``state_dict``."""
    kind = type(value)
    if is_atom(value) or issubclass(kind, type | tuple | dict | list | torch.Tensor):
        return False
    known = issubclass(kind, SimpleNamespace | Namespace)
    own = known or (is_scripts(module_of(kind)) and not defines(kind, "__next__"))
    return own and not defines(kind, "state_dict")


def _each(objects: Iterable[Any]) -> Iterator[Any]:
    """Registered objects, also those in lists and dicts."""
    for one in objects:
        yield one
        yield from items(one, _ITEMS_MAX)[1]


def _saved(run: RunState, layers: list[Module]) -> set[int]:
    """The ids of the objects that a restore sets."""
    training = run.training
    found: list[Any] = [torch.default_generator, vars(random).get("_inst"), *layers]
    found += (one for layer in layers for one in layer._parameters.values())
    for optimizer in training.optimizers.values():
        held = attributes(optimizer)
        found += [optimizer, held.get("state"), *_each([held.get("param_groups")])]
    found += [*_each(training.objects.values()), *training.wrappers()]
    for one in [*training.models.values(), *training.objects.values()]:  # such as an engine's
        if not own_classes(type(one)):
            parts = (part for part in attributes(one).values() if not is_atom(part))
            found += [part for part in parts if defines(type(part), "state_dict")]
    return {*map(id, found), id(run.user), *KEPT.held(arrays=False)}


def _inside(root: object) -> set[int]:
    """The ids of an object and of its first parts, four levels deep."""
    found, level = set[int]() if root is None else {id(root)}, [root]
    for _ in range(4):
        inside = ([*items(one, _DATA_ITEMS_MAX)[1], *_parts(one)] for one in level)
        objects = (value for values in inside for value in values if not is_atom(value))
        level = [value for value in islice(objects, 2 * _ITEMS_MAX) if id(value) not in found]
        found.update(map(id, level))
    return found


def _parts(value: object) -> Iterable[Any]:
    kind = type(value)
    skipped = issubclass(kind, type | type(sys) | torch.Tensor) or kind is list or kind is dict
    return () if skipped else islice(attributes(value, _ITEMS_MAX).values(), _ITEMS_MAX)

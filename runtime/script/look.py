"""``Look``: the script's variables and its objects' attributes at one step boundary."""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass, field
from itertools import islice
from types import SimpleNamespace
from typing import Any

import torch
from torch.nn import Module

from ftrain.runtime.script.budget import Budget
from ftrain.runtime.script.modules import globals_of, is_scripts
from ftrain.runtime.script.objects import (
    MODULE_ATTRIBUTES,
    PARTS_MAX,
    attributes,
    classes,
    defines,
    is_atom,
    module_of,
    packages_of,
)

# Their classes' state is saved by ftrain or not needed; only subclasses are looked into.
FRAMEWORKS = {"ftrain", "torch", "torchao", "torchdata", "torchmetrics", "numpy", "tqdm", "peft"}
FRAMEWORKS |= {"transformers", "accelerate", "deepspeed", "lightning", "pytorch_lightning"}
FRAMEWORKS |= {"lightning_fabric", "transformer_engine", "megatron", *sys.stdlib_module_names}
_TORCHS = {*MODULE_ATTRIBUTES, "state", "param_groups", "defaults"}  # of modules and optimizers
_UNITS = 1 << 15  # of work, for reading the values of a look
_UNITS_PER_LAYER = 32  # more, which suffices for about four unregistered copies of the models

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

    # What is left out: the values that ftrain.keep() saves, and FSDP's stand-ins for parameters.
    kept: Container[Key] = ()
    is_gathered_weight: Callable[[object], bool] = lambda _: False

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

    def allowance(self) -> Budget:
        """The work that reading the values may take.  Of the script, only the models raise it."""
        return Budget(work=_UNITS + _UNITS_PER_LAYER * len(self.layers))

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
            found = {k: value for k, value in found.items() if not self.is_gathered_weight(value)}
            found |= {k: found["_buffers"].get(k) for k in found["_non_persistent_buffers_set"]}
        skipped = _TORCHS if issubclass(kind, Module | torch.optim.Optimizer) else ()
        added = [
            (name, value)
            for name, value in found.items()
            if not (name in skipped or (key, name) in self.kept or (key, name) in self.covered)
        ]
        self.values.update(((key, name), value) for name, value in added)
        return added


def own_classes(kind: type) -> list[type]:
    """The class and its bases, without those of the frameworks; none for a metric."""
    packages = [(one, module_of(one).partition(".")[0]) for one in classes(kind)]
    if any(package == "torchmetrics" for _, package in packages):
        return []
    return [one for one, package in packages if package not in FRAMEWORKS]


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

"""Defines ``Look``, a collection of the script's variables and attributes at one step boundary.

ftrain's checks fill one and search it, for example for values that a restart would lose.  It refers
to the live values and does not copy them.  An *owner* is an object whose attributes are collected.
A *scope* names a set of variables: ``module`` for globals, and ``module:function`` for locals.  A
*label* is a text that identifies a value in every process.
"""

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

from ftrain.checkpoint.formats.value_types import DICTS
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
_TORCHS = {*MODULE_ATTRIBUTES, "state", "param_groups", "defaults"}  # torch's own attributes
# Reading the values of a Look may take this many units of work, and some more for each layer.
# The amount per layer suffices for about four unregistered copies of the models.
_UNITS = 1 << 15
_UNITS_PER_LAYER = 32

Key = tuple[Any, str]
"""Identifies a variable as ``(scope, name)``, or an attribute as ``(id of its owner, name)``."""


@dataclass(frozen=True, slots=True)
class Loop:
    """One frame of the script's stack: the scope of its function or module, and its current line.

    The checks use the line to find the ``for`` and ``while`` loops that the frame is inside.
    """

    scope: str
    line: int


@dataclass(slots=True)
class Owner:
    """An object whose attributes a :class:`Look` collects, and the place where it was found."""

    value: Any
    saved: bool  # whether the object's own methods for saving are called
    variable: tuple[str, str] | None = None  # the scope and name of the variable that leads to it
    path: str = ""  # an expression for the object in that variable's scope
    parent: tuple[int, str] | None = None  # the id of the owner that holds it, and the attribute
    label: str = ""  # identifies the object in any process


@dataclass(slots=True)
class HeldObject:
    """An object from a library, or a container of such objects, that a model's layer refers to.

    Its attributes are collected too, because they may have state that a restart would lose.
    ``value`` is the attribute named ``attribute`` of ``layer``, or is nested inside that attribute.
    """

    value: Any
    layer: Module
    attribute: str
    path: str  # an expression for the value, which starts with the name of the layer's class
    steps: tuple[Any, ...] = ()  # from ``attribute`` on: names, and containers' keys in tuples


@dataclass(slots=True)
class Look:
    """The script's variables and its objects' attributes between two steps.

    ``values`` has each variable under ``(scope, name)``, and each attribute under ``(id of its
    owner, name)``.  The other fields say where they were found, and which objects ftrain restores.
    """

    # What is left out: the values that ftrain.keep() saves, and FSDP's stand-ins for parameters.
    kept: Container[Key] = ()
    is_gathered_weight: Callable[[object], bool] = lambda _: False

    loops: list[Loop] = field(default_factory=list)  # innermost first
    modules: dict[str, Mapping[str, Any]] = field(default_factory=dict)  # globals, by module name
    owners: dict[int, Owner] = field(default_factory=dict)
    values: dict[Key, Any] = field(default_factory=dict)
    held_objects: dict[str, HeldObject] = field(default_factory=dict)  # by label
    # These are the attributes of the held objects, by the object's label and the attribute's name.
    held: dict[Key, Any] = field(default_factory=dict)
    saved: set[int] = field(default_factory=set)  # the ids of objects that a restore sets
    data: set[int] = field(default_factory=set)  # the ids of the loader and its parts
    user: set[int] = field(default_factory=set)  # the ids of the objects in session.state
    # The attributes of a Trainer subclass that are saved automatically: holder's id, and name.
    covered: set[tuple[int, Any]] = field(default_factory=set)
    models: set[str] = field(default_factory=set)  # names that hold a module
    sessions: set[str] = field(default_factory=set)  # names that hold the Session
    layers: list[Module] = field(default_factory=list)  # all modules of the registered models
    loader: Any = None
    has_trainer: bool = False
    left_out: list[str] = field(default_factory=list)  # labels of what a limit has cut short

    def allowance(self) -> Budget:
        """Return a new ``Budget`` that limits the work of reading the collected values.

        The limit grows with the number of layers in the models, but not with the amount of data
        that the script holds.
        """
        return Budget(work=_UNITS + _UNITS_PER_LAYER * len(self.layers))

    def first_parts(self, parts: Mapping[str, Any], label: str) -> dict[str, Any]:
        """Return a copy of ``parts`` that is cut to its first ``PARTS_MAX`` entries.

        ``parts`` has an object's attributes or a scope's variables, and ``label`` names that object
        or scope.  If entries are cut off, ``label`` is recorded in the list ``left_out``.
        """
        if len(parts) > PARTS_MAX:
            self.left_out.append(label)
        return dict(islice(parts.items(), PARTS_MAX))

    def is_restored(self, value: object) -> bool:
        """Whether ftrain restores the object ``value`` after a restart.

        It restores the registered objects, the loader and its parts, and what is in
        ``session.state``.
        """
        return id(value) in self.saved or id(value) in self.data or id(value) in self.user

    def own_key(self, key: Key) -> Key:
        """Return ``key`` with the id of a held object in the place of that object's label."""
        held = self.held_objects.get(key[0]) if key in self.held else None
        return key if held is None else (id(held.value), key[1])

    def add_owner(self, owner: Owner) -> list[tuple[str, Any]]:
        """Add the object ``owner.value`` and its attributes to this collection.

        It returns the added attributes as ``(name, value)`` pairs.  These include non-persistent
        buffers, but not torch's internal attributes or those that ftrain already saves.

        It also records the globals of the Python modules that define the object's classes, and the
        names of an ``nn.Module``'s children.
        """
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
    """Return ``kind`` and its base classes, without those of frameworks or the standard library.

    ``FRAMEWORKS`` lists the packages, such as torch, whose state ftrain saves or does not need.  So
    a script's ``class Net(nn.Module)`` gives ``[Net]``.  Any subclass of a torchmetrics class gives
    ``[]``.
    """
    packages = [(one, module_of(one).partition(".")[0]) for one in classes(kind)]
    if any(package == "torchmetrics" for _, package in packages):
        return []
    return [one for one, package in packages if package not in FRAMEWORKS]


def is_metric(value: object) -> bool:
    """Whether ``value`` is a torchmetrics module, which only collects values for logging."""
    return issubclass(type(value), Module) and "torchmetrics" in packages_of(type(value))


def is_plain(value: object) -> bool:
    """Whether ``value`` is a simple holder of attributes that has no ``state_dict`` method.

    It must be a ``SimpleNamespace``, an ``argparse.Namespace``, or an instance of a class that the
    script defines.  Iterators, classes, and subclasses of tuple, dict, list or tensor give False.
    """
    kind = type(value)
    if is_atom(value) or issubclass(kind, (type, tuple, *DICTS, list, torch.Tensor)):
        return False
    known = issubclass(kind, SimpleNamespace | Namespace)
    own = known or (is_scripts(module_of(kind)) and not defines(kind, "__next__"))
    return own and not defines(kind, "state_dict")

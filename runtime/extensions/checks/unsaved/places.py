"""Finds the attributes that a subclass has added to a framework's class, and what is inside."""

from __future__ import annotations

import re
import sys
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from enum import Enum, auto
from functools import cache
from itertools import islice
from typing import Any

import torch
from torch.nn import Module
from torch.utils.data import DataLoader, Dataset, Sampler

from ftrain.checkpoint.formats.value_types import DICTS, FrozenDict
from ftrain.runtime.extensions.checks.unsaved.changes import Tensors
from ftrain.runtime.script.budget import Budget
from ftrain.runtime.script.look import own_classes
from ftrain.runtime.script.modules import is_outside_site_packages
from ftrain.runtime.script.objects import (
    ATOMS,
    MODULE_ATTRIBUTES,
    attributes,
    classes,
    defines,
    module_of,
)
from ftrain.runtime.script.source import text_of
from ftrain.runtime.state.models.modules import plain_name
from ftrain.runtime.state.models.nested import is_plain_class
from ftrain.runtime.state.tensors.sharding import is_dtensor, reshard
from ftrain.runtime.state.user.kept import KEPT
from ftrain.runtime.state.user.storable import is_record

_BUDGET = Budget(depth=3, width=512)
_OBJECTS_MAX = 64  # in a list or dict
_ASSIGNMENT = re.compile(r"\bself\.(\w+)(?=(?:, self\.\w+)*(?::[^=\n]+)? [-+|]?= )")


class Kind(Enum):
    """How the content of a place is saved."""

    VALUE = auto()
    TENSORS = auto()  # of a module, or a parameter: restored in place
    STATEFUL = auto()  # through state_dict()
    HOLDER = auto()  # only the places inside of it are


@dataclass(frozen=True, slots=True)
class Place:
    """An attribute, or an item of a list or dict of objects."""

    path: str
    holder_path: str
    holder: Any
    key: Any
    value: Any
    kind: Kind


class Search:
    """Finds the places in ``owner``, except its attributes in ``left_out``.

    ``saved`` has the ids of the objects that are saved in another way.
    """

    def __init__(self, owner: Any, saved: Collection[int], left_out: Collection[str]) -> None:
        self._owner, self._left_out, self._saved = owner, left_out, saved
        self._packages = {module_of(one).partition(".")[0] for one in own_classes(type(owner))}
        self._objects: set[str] = set()  # paths at which a new process has an object too
        self._kinds: dict[type, Kind | None] = {}
        self._modules: dict[str, ModuleTensors] = {}
        self.holders: dict[str, Any] = {}  # by path, as of the newest search

    def places(self, *, before_training: bool) -> list[Place]:
        """List the places.  An object that training creates is a value: a restart would lack it."""
        self.holders = {}
        owner, inherited = self._owner, _inherited(self._owner)
        seen = {id(owner), *(id(v) for k, v in vars(owner).items() if k in inherited)}
        return list(self._inside(type(owner).__name__, owner, seen, 0, before_training))

    def tensors(self, place: Place) -> Tensors:
        """The tensors of a place that holds a tensor or a module."""
        if isinstance(place.value, torch.Tensor):
            return Tensors({"": _stored(place.value)})
        known = self._modules.get(place.path)
        if known is None or known.module is not place.value:
            known = self._modules[place.path] = ModuleTensors(place.value, self._saved)
        return known.now()

    def _inside(
        self, path: str, holder: Any, seen: set[int], depth: int, early: bool
    ) -> Iterator[Place]:
        self.holders[path] = holder
        for key, value in self._entries(holder):
            in_container = isinstance(holder, (*DICTS, list, tuple))
            inner = f"{path}[{key!r}]" if in_container else f"{path}.{key}"
            kind = Kind.VALUE if type(value) in ATOMS else self._kind(value)
            if kind is not Kind.VALUE:
                if kind is None or id(value) in seen or id(value) in self._saved:
                    continue
                seen.add(id(value))
                if early:
                    self._objects.add(inner)
                elif inner not in self._objects:
                    kind = Kind.VALUE
            if kind is Kind.VALUE and isinstance(holder, (tuple, FrozenDict)):
                continue
            yield Place(inner, path, holder, key, value, kind)
            opens = kind is Kind.HOLDER or (kind is Kind.TENSORS and _has_attributes(value))
            if opens and depth < _BUDGET.depth:
                yield from self._inside(inner, value, seen, depth + 1, early)

    def _entries(self, holder: Any) -> Iterable[tuple[Any, Any]]:
        if isinstance(holder, DICTS):
            return [(key, value) for key, value in holder.items() if type(key) in (str, int)]
        if isinstance(holder, list | tuple):
            return list(enumerate(holder))
        skipped = _inherited(holder)
        left_out = self._left_out if holder is self._owner else ()
        return [
            (name, value)
            for name, value in islice(attributes(holder, _BUDGET.width).items(), _BUDGET.width)
            if not (name in skipped or name in left_out or (id(holder), name) in KEPT.names)
            if not (callable(value) and defines(type(holder), name))  # a patched method
        ]

    def _kind(self, value: Any) -> Kind | None:
        """How ``value`` is saved; None if it is not saved here."""
        kind = type(value)
        if isinstance(value, torch.Tensor):
            trained = isinstance(value, torch.nn.Parameter) or value.requires_grad
            return Kind.TENSORS if trained and value.is_leaf else Kind.VALUE
        if isinstance(value, DataLoader):  # Accelerate's are loaders only by their __class__
            return None
        if kind in (*DICTS, list, tuple):
            inside = (
                (value.values() if kind in DICTS else value) if len(value) <= _OBJECTS_MAX else ()
            )
            objects = (one for one in inside if type(one) not in (*DICTS, list, tuple))
            held = any(self._kind(one) is not Kind.VALUE for one in objects if _may_be_object(one))
            return Kind.HOLDER if held else Kind.VALUE
        return self._known_kind(kind)

    def is_holder(self, kind: type) -> bool:
        """Whether its objects are saved by their attributes."""
        return self._known_kind(kind) is Kind.HOLDER

    def _known_kind(self, kind: type) -> Kind | None:
        if kind not in self._kinds:
            self._kinds[kind] = self._kind_of_class(kind)
        return self._kinds[kind]

    def _kind_of_class(self, kind: Any) -> Kind | None:
        packages = {module_of(one).partition(".")[0] for one in classes(kind)}
        if issubclass(kind, Module):
            return Kind.TENSORS
        if issubclass(kind, Dataset | Sampler) or "datasets" in packages:
            return None
        if defines(kind, "__next__"):
            return None
        if defines(kind, "state_dict") and defines(kind, "load_state_dict"):
            return Kind.STATEFUL
        module = module_of(kind)
        own = is_outside_site_packages(module) or module.partition(".")[0] in self._packages
        is_holder = own and is_plain_class(kind) and not defines(kind, "__enter__")
        return Kind.HOLDER if is_holder or is_record(kind) else Kind.VALUE


class ModuleTensors:
    """The parameters and persistent buffers of a module, without those that are ``saved``."""

    def __init__(self, module: Module, saved: Collection[int]) -> None:
        self.module, self._saved = module, saved
        reshard([module])
        self._parts = [(k, one) for k, one in module.named_modules() if id(one) not in saved]
        self._sharded: dict[str, torch.Tensor] = {}  # FSDP2 shows other tensors after a forward
        self._sharded = {name: one for name, one in self.now().items() if is_dtensor(one)}

    def now(self) -> Tensors:
        """The current tensors, each once, by its name without wrappers."""
        found, seen = Tensors(), set[int]()
        for prefix, part in self._parts:
            for held in (part._parameters, part._buffers):
                for key, tensor in held.items():
                    if tensor is None or id(tensor) in seen or id(tensor) in self._saved:
                        continue
                    if key not in part._non_persistent_buffers_set:
                        seen.add(id(tensor))
                        name = _name(prefix, key)
                        found[name] = _stored(self._sharded.get(name, tensor))
        return found


@cache
def _name(prefix: str, key: str) -> str:
    return plain_name(f"{prefix}.{key}" if prefix else key)


def _stored(tensor: torch.Tensor) -> torch.Tensor:
    """ZeRO-3 keeps a parameter's values in another tensor."""
    shard: torch.Tensor | None = getattr(tensor, "ds_tensor", None)
    return tensor if shard is None else shard


def _may_be_object(value: Any) -> bool:
    """Records in a list are its data."""
    return type(value) not in ATOMS and not is_record(type(value))


def _has_attributes(value: Any) -> bool:
    """Whether it is a module that may keep state in plain attributes."""
    kind = type(value)
    return issubclass(kind, Module) and (bool(own_classes(kind)) or _is_metric(kind))


def _is_metric(kind: type) -> bool:
    return any(module_of(one).startswith("torchmetrics.") for one in classes(kind))


def _inherited(value: Any) -> frozenset[str]:
    kind: Any = type(value)
    return _assigned_by_bases(kind)


@cache
def _assigned_by_bases(kind: Any) -> frozenset[str]:
    """The attributes that the frameworks among its bases assign, by their source code."""
    names = set(MODULE_ATTRIBUTES if issubclass(kind, Module) else ())
    own = classes(kind) if _is_metric(kind) else own_classes(kind)
    for name in {module_of(one) for one in classes(kind) if one not in own}:
        module = sys.modules.get(name)
        if name.partition(".")[0] not in sys.stdlib_module_names and module is not None:
            source = text_of(getattr(module, "__file__", None) or "", vars(module))
            names.update(_ASSIGNMENT.findall(source))
    return frozenset(names)

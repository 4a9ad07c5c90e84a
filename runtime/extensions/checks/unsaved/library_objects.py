"""Finds the *library objects* that the models' layers hold, and collects their attributes.

A library object, or *holder* in the code, is a library's ordinary Python object, such as a model's
config. Layers, tensors and optimizers don't count.

A library object's state is in no ``state_dict``, and the script's source does not show it, so a
restart could lose that state unnoticed. Its attributes are therefore added to a *look* (``Look``),
the collection of the script's values at one step boundary. ftrain's checks compare such looks.
"""

from __future__ import annotations

import sys
import weakref
from argparse import Namespace
from collections.abc import Iterable, Iterator, Mapping
from enum import Enum
from itertools import islice
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from ftrain.runtime.script.budget import Budget
from ftrain.runtime.script.flow.program import modules_of_class
from ftrain.runtime.script.look import HeldObject, Key, Look
from ftrain.runtime.script.modules import is_scripts
from ftrain.runtime.script.objects import (
    CONTAINERS,
    GENERATORS,
    MODULE_ATTRIBUTES,
    PARTS_MAX,
    attributes,
    class_name,
    classes,
    defines,
    is_atom,
    is_loader,
    items,
    keyed_items,
    module_of,
    subscript,
)
from ftrain.runtime.state.user.kept import KEPT

# The objects of these packages run the training, and ftrain or its adapters save what matters.
_MACHINERY: tuple[str, ...] = ("ftrain", "accelerate", "deepspeed", "torchtitan", "megatron")
_MACHINERY += ("lightning", "pytorch_lightning", "lightning_fabric", "torch.cuda", "torch.utils")
_MACHINERY += ("torch.fx", "torch.jit", "tqdm", "tokenizers", "transformers.trainer")
_MACHINERY += ("torch.distributed", "transformer_engine")
_NOT_SEARCHED = (*(f"{one}." for one in _MACHINERY), "torch._", "transformers.tokenization")
_NO_HOLDERS = (torch.nn.Module, torch.optim.Optimizer, torch.Tensor, np.ndarray, np.generic)
_NO_HOLDER_IDS = set(map(id, (*_NO_HOLDERS, type, Enum, str, int, float, *CONTAINERS, *GENERATORS)))
_SET_BY_SAVING = {  # save_pretrained() writes them to a config
    "transformers": {"dtype", "architectures", "auto_map", "transformers_version"},
    "peft": {"base_model_name_or_path", "auto_mapping"},
}
# A wider container is read as one value.
_BUDGET = Budget(depth=4, width=64)
# The search may look at this many parts for each value of its limit, because containers and the
# script's objects add no values.
_PARTS_PER_VALUE = 4
_CLASSES_MAX = 1024


class LibraryObjects:
    """Collects the attributes of the library objects that the models' layers hold.

    The constructor notes once which attributes of the layers in ``look`` hold library objects. Each
    call of :meth:`add_to` then searches only there, and collects about ``limit`` values at most.
    """

    def __init__(self, look: Look, limit: int) -> None:
        self._limit, self._kinds = limit, dict[int, tuple[type, bool]]()
        found = [
            (weakref.ref(layer), f"layer {number}", name, self._is_holder(value))
            for number, layer in enumerate(look.layers)
            for name, value in islice(vars(layer).items(), len(MODULE_ATTRIBUTES), None)
            if self._leads_to_holder(value)
        ]
        # An object that is also in a container is named by its attribute, which can be kept.
        self._places = [one[:3] for one in sorted(found, key=lambda one: not one[3])]

    def add_to(self, look: Look) -> bool:
        """Adds the layers' library objects and the current values of their attributes to ``look``.

        They go to ``look.held_objects`` and ``look.held``. Objects that ftrain saves and restores
        are skipped. Returns False if a size limit was exceeded, so that values may be missing.
        """
        seen: set[int] = set()
        self._left = Budget(items=_PARTS_PER_VALUE * self._limit)
        for reference, label, name in self._places:
            if (layer := reference()) is None or id(value := vars(layer).get(name)) in seen:
                continue
            is_read = (id(layer), name) in look.values and defines(type(value), "state_dict")
            if not (is_read or (id(layer), name) in KEPT.names):
                path = f"{class_name(type(layer))}.{name}"
                self._add(look, f"{label}.{name}", HeldObject(value, layer, name, path), seen, 0)
        return self._has_room(look)

    def _has_room(self, look: Look) -> bool:
        return len(look.held) <= self._limit and self._left.items >= 0

    def _add(self, look: Look, label: str, one: HeldObject, seen: set[int], depth: int) -> None:
        key, kind = id(one.value), type(one.value)
        if key in seen or look.is_restored(one.value):
            return
        if not self._has_room(look):
            look.left_out.append(one.path)
            return
        seen.add(key)
        is_object = self._is_holder(one.value)
        has_entries = is_object and not (key in look.owners and is_scripts(module_of(kind)))
        look.held_objects[label] = one
        parts = list(_attributes(look, one) if is_object else _items(one.value))
        self._left.items -= len(parts)
        for step, name, part in parts:
            if (key, name) in KEPT.names or (key, name) in look.covered:
                continue
            if not is_atom(part) and depth < _BUDGET.depth and self._leads_to_holder(part):
                steps = (*one.steps, name)
                inner = HeldObject(part, one.layer, one.attribute, one.path + step, steps)
                self._add(look, label + step, inner, seen, depth + 1)
                if self._is_holder(part):  # its attributes have entries of their own
                    part = sys.intern(class_name(type(part)))
            if has_entries:
                look.held[label, name] = part

    def _leads_to_holder(self, value: Any) -> bool:
        if is_atom(value) or self._is_holder(value):
            return not is_atom(value)
        count, inside = items(value, _BUDGET.width)
        one_of_each_class = dict(zip(map(id, map(type, inside)), inside, strict=True)).values()
        return count <= _BUDGET.width and any(map(self._is_holder, one_of_each_class))

    def _is_holder(self, value: Any) -> bool:
        if id(kind := type(value)) not in self._kinds:
            if len(self._kinds) > _CLASSES_MAX:  # a script may create a class in each step
                self._kinds.clear()
            self._kinds[id(kind)] = kind, _has_plain_instances(kind)
        return self._kinds[id(kind)][1]


def _has_plain_instances(kind: type) -> bool:
    if kind is SimpleNamespace or kind is Namespace:
        return True
    modules = [module_of(one) for one in classes(kind)]
    if modules[0].partition(".")[0] in sys.stdlib_module_names or modules[0] == "torch":
        return False
    if any(f"{one}.".startswith(_NOT_SEARCHED) or one == "threading" for one in modules):
        return False
    is_other = not _NO_HOLDER_IDS.isdisjoint(map(id, classes(kind)))
    return not (is_other or is_loader(kind) or defines(kind, "__next__"))


def _attributes(look: Look, one: HeldObject) -> Iterator[tuple[str, str, Any]]:
    """Returns (".name", name, value) for each attribute of the library object ``one.value``.

    Attributes that Hugging Face's ``save_pretrained()`` writes to a config are left out. At most
    ``PARTS_MAX`` attributes are taken; if there are more, the object is noted in ``look.left_out``.
    """
    skipped = _SET_BY_SAVING.get(module_of(type(one.value)).partition(".")[0], ())
    found = look.first_parts(attributes(one.value, PARTS_MAX + 1), one.path)
    return ((f".{k}", k, part) for k, part in found.items() if k not in skipped)


def _items(value: Any) -> Iterator[tuple[str, Any, Any]]:
    """Returns (subscript, (key,), item) for the first items of the container ``value``.

    The subscript is text such as ``[0]``. Items are left out unless their key is a number, a
    string, bytes or None. The key stands where :func:`_attributes` has an attribute's name, so that
    the caller can treat both results alike.
    """
    _, pairs = keyed_items(value, _BUDGET.width)
    return ((subscript(k, at), (k,), part) for at, (k, part) in enumerate(pairs) if is_atom(k))


def modules_to_read(look: Look, changed: Iterable[Key]) -> dict[str, Mapping[str, Any]]:
    """Returns the Python modules that define the classes of changed library objects.

    ``changed`` has the look's keys of the changed values. The result maps module names to their
    globals. It covers only objects that are held by a layer of the script's own class. The caller
    analyses these modules' source, to learn whether the values are used only for logging.
    """
    found: dict[str, Mapping[str, Any]] = {}
    for held in (look.held_objects[key[0]] for key in changed if key in look.held):
        found |= (
            modules_of_class(type(held.value)) if is_scripts(module_of(type(held.layer))) else {}
        )
    return found

"""Collects the script's live variables and attributes, and notes which objects a restore sets.

The result is a *look* (``Look``), which the checks for unsaved state compare between steps. An
*owner* is an object whose attributes are in the look. The *registered* objects are the models,
optimizers and other objects that the ``Session`` saves.
"""

from __future__ import annotations

import random
import sys
from collections.abc import Container, Iterable, Iterator
from functools import cache
from itertools import filterfalse, islice
from typing import Any

import torch
from torch.nn import Module

from ftrain.runtime.script.budget import Budget
from ftrain.runtime.script.frames import (
    function_name,
    global_variables,
    is_function,
    line_of,
    local_scope,
    local_variables,
    module_name,
    script_frames,
)
from ftrain.runtime.script.look import (
    FRAMEWORKS,
    Key,
    Look,
    Loop,
    Owner,
    is_metric,
    is_plain,
    own_classes,
)
from ftrain.runtime.script.objects import (
    attributes,
    class_name,
    defines,
    is_atom,
    items,
    module_of,
)
from ftrain.runtime.script.walk import Walk
from ftrain.runtime.state.models.modules import plain_path
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.state.tensors.fsdp1 import is_gathered_weight
from ftrain.runtime.state.tensors.tensor_parts import storage_of
from ftrain.runtime.state.user.kept import KEPT
from ftrain.runtime.state.values.walker import Reading, Walker

# The restart check's inventory takes the attributes of at most this many objects of one class.
INSTANCES_MAX = 256
# Once a look has more values than this, it takes no further object's attributes.
_VALUES_MAX = 16384
_ITEMS_MAX = 256  # of one container of registered objects

# What counts as a part of the loader or of session.state.  Containers there mostly hold samples,
# so fewer items are taken from them than attributes from an object.
_INSIDE_BUDGET = Budget(depth=4, width=256, level_width=512)
_INSIDE_ITEMS_MAX = 32
# Only a tensor that is read whole can count as reset.  On a GPU, it has to fit into its sample.
_READ_BUDGET = Budget(items=512, nbytes=1 << 18, elements=1024)


def look_at(run: RunState, variables: Container[Key] | None = None, instances: int = 8) -> Look:
    """Returns a look with the calling script's variables and the attributes of its objects.

    It takes the attributes of the registered objects. It also takes those of namespaces and of
    instances of the script's own classes, if a variable holds them and they have no ``state_dict``.
    Values that ``ftrain.keep()`` saves are left out.

    Args:
        run: holds the registered objects.
        variables: the (scope, name) keys of the only variables to take, or None to take all.
        instances: the most objects of one class whose attributes are taken.
    """
    look = Look(KEPT.names, is_gathered_weight)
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


def labelled_objects(run: RunState) -> dict[str, Any]:
    """Returns the registered objects and all layers, by labels that are the same in each process.

    A layer's label is its path, which holds with and without wrappers such as DDP.
    """
    found = {}
    for name, model in run.training.models.items():
        for path, layer in model.named_modules(prefix=name):
            own = own_classes(type(layer))
            found[f"{plain_path(path)}#{class_name(own[0]) if own else ''}"] = layer
    layers = set(map(id, found.values()))
    owners = _registered(Look(), run).values()
    return found | {one.label: one.value for one in owners if id(one.value) not in layers}


def _registered(look: Look, run: RunState) -> dict[int, Owner]:
    """Returns, by id, the registered objects and layers whose attributes may be unsaved state.

    These are the models, the optimizers, the other registered objects, the layers whose class is
    not from a framework such as torch, and the objects that ``ftrain.attach`` lists for a trainer.

    It also fills in ``look``: the models' layers, the data loader, and the ids of the objects that
    a restore sets.
    """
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
    look.saved, look.loader = _saved(run, look.layers), loader_of(run)
    if is_driver(driver := training.objects.get("trainer")):
        assert driver is not None
        look.has_trainer = True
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
    for frame in script_frames():
        module = module_name(frame)
        if module.partition(".")[0] in FRAMEWORKS:
            continue
        scopes = {}
        if is_function(frame):
            scopes[local_scope(frame)] = local_variables(frame)
        if module not in look.modules:
            scopes[module] = look.first_parts(global_variables(frame), module)
        look.modules[module] = global_variables(frame)
        look.loops.append(
            Loop(local_scope(frame) if is_function(frame) else module, line_of(frame))
        )
        for scope, variables in scopes.items():
            yield from (((scope, k), v) for k, v in variables.items() if not k.startswith("__"))
        if module == "__main__" and function_name(frame) == "<module>":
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
    """Returns whether ``value`` is the object that ``ftrain.attach`` registers for a trainer."""
    kind = type(value)
    return module_of(kind).startswith("ftrain.runtime.integrations.") and defines(kind, "watched")


def loader_of(run: RunState) -> Any:
    """Returns the Session's data, or the trainer's; None if there is none, or none yet."""
    driver: Any = run.training.objects.get("trainer")
    return (driver.position and driver.position.data) if is_driver(driver) else run.data.data


def _each(objects: Iterable[Any]) -> Iterator[Any]:
    """Yields each of ``objects``, and after a container also its first ``_ITEMS_MAX`` items."""
    for one in objects:
        yield one
        yield from items(one, _ITEMS_MAX)[1]


def _saved(run: RunState, layers: list[Module]) -> set[int]:
    """Returns the ids of the objects whose state a restore sets.

    They include the registered objects, the models' ``layers`` and their parameters, the default
    random number generators, ``session.state``, and objects that ``ftrain.keep()`` saves.
    """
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
    """Returns the ids of ``root`` and of the objects inside it, or an empty set for None.

    It follows a limited number of items and attributes of each object, a few levels deep.
    """
    depths: dict[int, int] = {}
    walk = Walk([] if root is None else [root], _INSIDE_BUDGET, identify=None)
    for value in walk:
        # An object that occurs twice on its first level is opened twice.  That decides which
        # objects fit on the next level, and stored inventories depend on it.
        if depths.setdefault(id(value), walk.depth) == walk.depth:
            walk.add(filterfalse(is_atom, _first_children(value)))
    return set(depths)


def _first_children(value: object) -> Iterator[Any]:
    yield from items(value, _INSIDE_ITEMS_MAX)[1]
    kind = type(value)
    if not (issubclass(kind, type | type(sys) | torch.Tensor) or kind is list or kind is dict):
        width = _INSIDE_BUDGET.width
        yield from islice(attributes(value, width).values(), width)


def read_values(look: Look, run: RunState) -> dict[Key, Reading]:
    """Read the values, except what is saved under another name, such as a parameter's view."""
    storages = cache(lambda: set(map(storage_of, _saved_tensors(look, run))) - {0})
    restored = look.saved | look.data | look.user
    walker = Walker(
        restored,
        _READ_BUDGET,
        ignored=lambda one: storage_of(one) in storages(),
        allowance=look.allowance(),
    )
    values = {
        key: value for key, value in (look.values | look.held).items() if not is_metric(value)
    }
    return dict(zip(values, walker.of_each(values.values()), strict=True))


def _saved_tensors(look: Look, run: RunState) -> Iterator[torch.Tensor]:
    for parameter in run.training.named_parameters().values():
        yield parameter
        if parameter.grad is not None:
            yield parameter.grad
    for layer in look.layers:
        for name, buffer in layer._buffers.items():
            if buffer is not None and name not in layer._non_persistent_buffers_set:
                yield buffer
    for optimizer in run.training.optimizers.values():
        for state in items(attributes(optimizer).get("state"), sys.maxsize)[1]:
            yield from (one for one in items(state, sys.maxsize)[1] if type(one) is torch.Tensor)

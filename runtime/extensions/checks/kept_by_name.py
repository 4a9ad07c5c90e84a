"""Tells :func:`ftrain.keep` where the loop is, and applies ``recovery.keep`` and
``recovery.ignore``, the forms of the calls for a program that can't be edited."""

from __future__ import annotations

import inspect
import sys
import weakref
from collections import deque
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import islice
from types import FunctionType, ModuleType
from typing import Any

from torch.nn import Module
from torch.utils.data import DataLoader, Dataset

from ftrain.checkpoint.formats.value_types import DICTS, dict_base
from ftrain.comms.errors import ConfigError
from ftrain.configs.parser.keys import nearest
from ftrain.runtime.extensions.checks.unsaved.library_objects import LibraryObjects
from ftrain.runtime.extensions.checks.unsaved.reach import VALUES_MAX, Reach
from ftrain.runtime.extensions.checks.unsaved.values import INSTANCES_MAX, look_at
from ftrain.runtime.script.flow.program import Program
from ftrain.runtime.script.functions import closure_cells, is_set_by_class
from ftrain.runtime.script.look import Look
from ftrain.runtime.script.objects import is_atom
from ftrain.runtime.script.put_back import HeldValue
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.state.user.kept import KEPT, Place, Use
from ftrain.runtime.state.user.origin import origin_of
from ftrain.runtime.step.observers.base import Order, StepObserver, observer
from ftrain.runtime.step.observers.views import StepControl

_DEPTH_MAX = 4  # attributes between a registered object and an owner
_ITEMS_MAX = 1024  # a longer container holds samples
_NOT_SEARCHED = (type, ModuleType, FunctionType, str, bytes, int, float)


@observer(Order.STATE + 9)
class KeptByName(StepObserver):
    """Applies ``recovery.keep`` twice: start-up hooks need restored values, and may add more."""

    def __init__(self, lifecycle: StepControl) -> None:
        super().__init__(lifecycle)
        self._control = weakref.ref(lifecycle)  # a Session that is never closed may be freed
        config = self._generation.environment.config.recovery
        entries = {Use.KEEP: config.keep, Use.IGNORE: config.ignore}
        self._entries = {use: of_use for use, of_use in entries.items() if of_use}

    def before_restore(self) -> None:
        """Say which run this is."""
        KEPT.origin = origin_of(self._generation.backend.run_dir, sys.argv[1:])

    def restored(self) -> None:
        """Keep what exists already."""
        run = self._run
        KEPT.reenters = run.epoch_random is not None or run.data.index > 0 or not run.data.epoch
        KEPT.in_step = partial(_is_in_step, self._control)
        for use, entries in self._entries.items():
            keep_by_name(entries, use, _roots(run))
            KEPT.before_start = self._require_all

    def before_batch(self) -> None:
        """The code before the step has run."""
        KEPT.before_batch()

    def close(self) -> None:
        """Stop looking, unless a later Session has begun to."""
        if KEPT.before_start == self._require_all:
            KEPT.before_start = lambda: None

    def _require_all(self) -> None:
        """Apply the entries to all that the restart check can name; raise if one fails."""
        run = self._run
        reach = Reach(look := look_at(run, instances=INSTANCES_MAX))
        reach.search({**run.training.objects, **run.training.optimizers})
        LibraryObjects(look, VALUES_MAX).add_to(look)
        holders = (one.value for one in look.held_objects.values())
        further = [*(one.value for one in look.owners.values()), *reach.objects, *holders]
        look.modules |= reach.modules
        for use, entries in self._entries.items():
            if problems := keep_by_name(entries, use, _roots(run), further, look):
                rank = self._generation.environment.rank
                raise ConfigError(f"recovery.{use}, on rank {rank}: {'; '.join(problems)}")


def keep_by_name(
    entries: Sequence[str],
    use: Use,
    roots: Iterable[Any],
    further: Iterable[Any] = (),
    look: Look | None = None,
) -> list[str]:
    """Keep or ignore what the entries name; returns a message for each entry that matches nothing.

    Searches what ``roots`` lead to, the ``further`` objects, and the stack's variables in ``look``.
    """
    objects, problems = list({id(o): o for o in (*_reachable(roots), *further)}.values()), []
    for entry in entries:
        if ":" in entry:
            module, variable = entry.split(":")
            problem = _keep_variable(module, variable, objects, look or Look(), use)
        else:
            kind, attribute = entry.split(".")
            problem = _keep_attribute(kind, attribute, objects, look or Look(), use)
        problems += [f"'{entry}' {problem}"] if problem else []
    return problems


def _is_in_step(control: weakref.ref[StepControl]) -> bool:
    return (lifecycle := control()) is not None and lifecycle.in_step_body


def _keep_variable(name: str, variable: str, objects: list[Any], look: Look, use: Use) -> str:
    if (module := sys.modules.get(name)) is None:
        return (
            f"names no imported module{nearest(name, tuple(sys.modules))}: give the name that the "
            "program imports, or __main__ for the script"
        )
    if variable in vars(module):
        KEPT.add_global(name, vars(module), variable, use)
    elif not _keep_local(name, variable, objects, look, use):
        return (
            f"names no global variable of {name}{nearest(variable, tuple(vars(module)))}, and none "
            "in a closure: give one that is assigned before the first step. A variable of the "
            f"function with the loop needs ftrain.{use}()"
        )
    return ""


def _keep_local(module: str, name: str, objects: list[Any], look: Look, use: Use) -> bool:
    """Keep a local or closure variable; returns whether it was found."""
    functions = [one for one in objects if type(one) is FunctionType and one.__module__ == module]
    if closures := [one for one in functions if name in closure_cells(one)]:
        for function in closures:
            KEPT.add_closure(function, name, use)
        return True
    # A function that waits for its trainer assigns nothing, but its objects may change.
    scopes = [one.scope for one in look.loops if one.scope.startswith(f"{module}:")]
    found = [s for s in scopes if look.has_trainer and not is_atom(look.values.get((s, name)))]
    for scope in found:
        place = _in_place((scope, name), look.values[scope, name])
        KEPT.add_variable(f"{scope}.{name}", place, use)
    return bool(found) or any((scope, name) in KEPT.names for scope in scopes)


def _in_place(name: tuple[str, str], value: Any) -> Place:
    return Place(name, lambda: value, lambda saved: HeldValue(value).refill(value, saved))


def _keep_attribute(kind: str, name: str, objects: list[Any], look: Look, use: Use) -> str:
    owners = [one for one in objects if kind in _class_names(one)]
    if not owners:
        known = sorted({known for one in objects for known in _class_names(one)})
        return (
            f"names no class in use{nearest(kind, known)}: give the class of the trainer, a "
            "callback, a module, a dataset, a collator, an object passed to ftrain, or an object "
            "that one of these holds"
        )
    having = [
        one
        for one in owners  # a hook may create it, which has not run in this process
        if hasattr(one, name) or KEPT.has_restored(one, name) or is_set_by_class(type(one), name)
    ]
    if not having and (".", name) in Program(look.modules.values()).bindings:
        having = owners  # other code than the class's adds it during training
    if not having:
        return (
            f"names no attribute of {kind}{nearest(name, dir(owners[0]))}: give one that is "
            "assigned before the first step, or in a method"
        )
    for owner in having:
        found = inspect.getattr_static(owner, name, None)
        if isinstance(found, FunctionType) or (isinstance(found, property) and not found.fset):
            return "is a function or a read-only property: give the attribute that holds the value"
        KEPT.add_attributes(owner, (name,), exist=False, use=use)
    return ""


def _class_names(value: object) -> list[str]:
    return [kind.__name__ for kind in type(value).__mro__]


def _roots(run: RunState) -> list[Any]:
    training = run.training
    roots = [*training.models.values(), *training.optimizers.values(), run.data.data]
    for one in training.objects.values():
        if type(one).__module__.startswith("ftrain.") and hasattr(one, "watched"):
            roots += [*(held for held, _ in one.watched()), one.position and one.position.data]
        else:
            roots.append(one)
    return roots


def _reachable(roots: Iterable[Any]) -> list[Any]:
    """The objects, in an order that is the same in each process."""
    found: dict[int, Any] = {}
    depths: dict[int, int] = {}
    pending = deque((one, 0) for one in roots)
    while pending:
        value, depth = pending.popleft()
        kind = type(value)  # isinstance would ask a proxy
        if issubclass(kind, Module | DataLoader | Dataset):
            depth = 0  # however deep it is wrapped
        if depths.get(id(value), _DEPTH_MAX + 1) <= depth or issubclass(kind, _NOT_SEARCHED):
            continue
        found[id(value)], depths[id(value)] = value, depth
        if issubclass(kind, (*DICTS, list, tuple)):
            items = base.values(value) if (base := dict_base(value)) else value
            are_tokens = issubclass(kind, list) and value and type(value[0]) in (int, float)
            if len(items) <= _ITEMS_MAX and not are_tokens:
                pending += ((one, depth) for one in items)
        if issubclass(kind, Module):
            pending += ((one, 0) for one in value.children())
        pending += ((one, depth + 1) for one in _attributes(value))
    return list(found.values())


def _attributes(value: object) -> list[Any]:
    """The first attribute values of ``value``, read without running its code."""
    try:
        return list(islice(object.__getattribute__(value, "__dict__").values(), _ITEMS_MAX))
    except AttributeError:
        return []

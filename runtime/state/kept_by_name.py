"""``recovery.keep``: :func:`ftrain.keep` for a program that can't be edited."""

from __future__ import annotations

import inspect
import sys
from collections import deque
from collections.abc import Iterable, Sequence
from itertools import islice
from types import FunctionType, ModuleType
from typing import Any

from torch.nn import Module
from torch.utils.data import DataLoader, Dataset

from ftrain.comms.errors import ConfigError
from ftrain.runtime.config.keys import nearest
from ftrain.runtime.observers.base import Order, StepObserver, observer
from ftrain.runtime.observers.views import StepView
from ftrain.runtime.state.kept import KEPT
from ftrain.runtime.state.run_state import RunState

_DEPTH_MAX = 4  # attributes between a registered object and an owner
_ITEMS_MAX = 1024  # a longer container holds samples
_NOT_SEARCHED = (type, ModuleType, FunctionType, str, bytes, int, float)


@observer(Order.STATE + 9)
def _create(lifecycle: StepView) -> KeptByName | None:
    return KeptByName(lifecycle) if lifecycle.generation.environment.config.recovery.keep else None


class KeptByName(StepObserver):
    """Looks twice: start-up hooks must see restored values, and may create further attributes."""

    def __init__(self, lifecycle: StepView) -> None:
        super().__init__(lifecycle)
        self._entries = self._generation.environment.config.recovery.keep

    def restored(self) -> None:
        """Keep what exists already."""
        keep_by_name(self._entries, _roots(self._run))
        KEPT.before_start = self._require_all

    def close(self) -> None:
        """Stop looking."""
        KEPT.before_start = lambda: None

    def _require_all(self) -> None:
        if problems := keep_by_name(self._entries, _roots(self._run)):
            rank = self._generation.environment.rank
            raise ConfigError(f"recovery.keep, on rank {rank}: {'; '.join(problems)}")


def keep_by_name(entries: Sequence[str], roots: Iterable[Any]) -> list[str]:
    """Keep what the entries name; returns a message for each entry that matches nothing."""
    objects, problems = _reachable(roots), []
    for entry in entries:
        if ":" in entry:
            problem = _keep_global(*entry.split(":"))
        else:
            kind, attribute = entry.split(".")
            problem = _keep_attribute(kind, attribute, objects)
        problems += [f"'{entry}' {problem}"] if problem else []
    return problems


def _keep_global(name: str, variable: str) -> str:
    if (module := sys.modules.get(name)) is None:
        return (
            f"names no imported module{nearest(name, tuple(sys.modules))}: give the name that the "
            "program imports, or __main__ for the script"
        )
    if variable not in vars(module):
        return (
            f"names no global variable of {name}{nearest(variable, tuple(vars(module)))}: give "
            "one that is assigned before the first step. A function's local variable needs "
            "ftrain.keep()"
        )
    KEPT.add_global(name, vars(module), variable)
    return ""


def _keep_attribute(kind: str, name: str, objects: list[Any]) -> str:
    owners = [one for one in objects if kind in _class_names(one)]
    if not owners:
        known = sorted({known for one in objects for known in _class_names(one)})
        return (
            f"names no class in use{nearest(kind, known)}: give the class of the trainer, a "
            "callback, a module, a dataset, a collator, an object passed to ftrain, or an object "
            "that one of these holds"
        )
    for owner in owners:
        if not hasattr(owner, name) and KEPT.has_restored(owner, name):
            setattr(owner, name, None)  # the hook that creates it has not run in this process
    if not (having := [one for one in owners if hasattr(one, name)]):
        return (
            f"names no attribute of {kind}{nearest(name, dir(owners[0]))}: give one that is "
            "assigned before the first step"
        )
    for owner in having:
        found = inspect.getattr_static(owner, name, None)
        if isinstance(found, FunctionType) or (isinstance(found, property) and not found.fset):
            return "is a function or a read-only property: give the attribute that holds the value"
        KEPT.add_attributes(owner, (name,))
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
        if issubclass(kind, dict | list | tuple):
            items = dict.values(value) if issubclass(kind, dict) else value
            are_tokens = issubclass(kind, list) and value and type(value[0]) in (int, float)
            if len(items) <= _ITEMS_MAX and not are_tokens:
                pending += ((one, depth) for one in items)
        if issubclass(kind, Module):
            pending += ((one, 0) for one in value.children())
        pending += ((one, depth + 1) for one in _attributes(value))
    return list(found.values())


def _attributes(value: object) -> list[Any]:
    """Without running the object's own code."""
    try:
        return list(islice(object.__getattribute__(value, "__dict__").values(), _ITEMS_MAX))
    except AttributeError:
        return []

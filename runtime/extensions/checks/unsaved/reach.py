"""Searches for all values that can be reached from the script's variables.

The search starts from a *look* (``Look``), the collection of the script's variables and its
objects' attributes at one step boundary. It adds what they lead to: objects inside containers and
other objects, closures, class attributes, hooks, and the globals of the script's other modules.

An *owner* is an object whose attributes are in the look, and a *label* is the text that names an
object. To *visit* an object is to queue its *parts*, which are its items or attributes, for visits
of their own. A *budget* limits the number of visits and parts in one search.

A *run* is a group of consecutive visits whose results are cached. A later search *replays* the run:
it applies those results and makes no visits. The run's ``Watch`` prevents that if one of the
visited objects has changed.
"""

from __future__ import annotations

import io
import logging
import sys
import threading
from argparse import Namespace
from collections import defaultdict
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from itertools import islice
from types import FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import torch
from torch.nn import Module

from ftrain.runtime.script.budget import Budget
from ftrain.runtime.script.functions import (
    CODE,
    Globals,
    closure_scope,
    code_name,
    globals_of_function,
    parts_of_code,
    view_function,
)
from ftrain.runtime.script.look import Key, Look, Owner, own_classes
from ftrain.runtime.script.modules import globals_of, is_scripts
from ftrain.runtime.script.objects import (
    CONTAINERS,
    GENERATORS,
    PARTS_MAX,
    attributes,
    class_name,
    classes,
    defines,
    is_atom,
    items,
    keyed_items,
    module_of,
    packages_of,
    subscript,
)
from ftrain.runtime.state.user.kept import KEPT
from ftrain.runtime.state.values.walker import holds_state, view_method
from ftrain.runtime.state.values.watch import (
    DICT_VIEWS,
    Run,
    Runs,
    UnwatchableError,
    View,
    Watch,
    item_views,
    view_attributes,
    view_class,
    view_module,
)

VALUES_MAX = 8192
# A wider container is read as one value.
_BUDGET = Budget(depth=8, width=64, visits=4 * VALUES_MAX, items=1 << 17)
# A visit itself costs as much as looking at this many items.
_ITEMS_PER_VISIT = 4
_HOOKS = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks")
_HANDLES = {id(one) for one in (io.IOBase, logging.Handler, threading.Thread, BaseException)}
_WHOLE = {id(one) for one in (*GENERATORS, torch.Tensor, Enum, int, float, str)}


class _Way(Enum):
    """Says which parts of an object the search follows, such as its items or its attributes."""

    NOWHERE = auto()
    ITEMS = auto()
    ATTRIBUTES = auto()  # the attributes also become values of the look
    THROUGH = auto()  # a library's object, which may hold the script's
    LAYERS = auto()
    CODE = auto()
    GLOBALS = auto()


_Place = tuple[int, int, tuple[str, str] | None, str, tuple[int, str] | None, str]
"""An object's id, its depth, and the fields of its :class:`Owner` from ``variable`` on."""


@dataclass(frozen=True, slots=True)
class Visits:
    """Records the effects of a run of visits, so that a later search can replay them.

    The effects are the objects that were queued, and the values and owners that the look gained.
    Each object is stored as an index into ``Watch.parts()``, so that the cache keeps nothing alive.
    """

    # The visits looked up the keys ``asked`` in the set of seen objects. The keys ``known`` were
    # already in that set, and the visits put the keys ``added`` into it.
    asked: set[object]
    known: set[object]
    added: set[object]
    objects: int  # how many of the added keys are the ids of objects
    parts: int  # how many parts the visits have looked at
    places: list[_Place]
    queued: list[int]
    keys: list[Key]
    values: list[int]
    owners: list[tuple[int, tuple[Any, ...]]]  # each with its fields from ``variable`` on


class Reach:
    """Adds to ``look`` the values and owners that can be reached from the values already in it.

    :meth:`search` does the work. It has its own queue, and does not use the general traversal
    ``Walk``, because it caches and replays sections of the queue.

    Args:
        earlier: the cache of earlier searches, or None to use no cache. A cached visit is made
            again only if its objects have changed. A replayed visit adds nothing to
            :attr:`modules`, or to the look's ``modules`` and ``models``.
    """

    def __init__(self, look: Look, earlier: Runs[Visits] | None = None) -> None:
        self._look = look
        self._runs = earlier or Runs(once=True)
        self._ways: dict[int, tuple[type, _Way]] = {}

        # The results: the globals of the modules that it has added, and whether all has fit.
        self.modules: dict[str, Mapping[str, Any]] = {}
        self.complete = True

        # What is not to be visited (again): ids of objects, names of modules, and the scopes of the
        # functions on the stack, each in a tuple.
        self._seen: set[object] = {*look.owners, *KEPT.held()}
        self._left = _BUDGET.copy()
        self._left.visits -= len(self._seen)
        self._seen |= {*look.saved, *((loop.scope,) for loop in look.loops)}
        self._seen |= {loop.scope.partition(":")[0] for loop in look.loops}

        # What was looked up in that set since the last run began, with the first answer.
        self._asked: dict[object, bool] = {}

        # All objects that were or will be visited, and where each was found.
        self._queue: list[Any] = []
        self._places: list[_Place] = []

    def search(self, registered: Mapping[str, Any]) -> None:
        """Runs the search, and adds what it finds to the look.

        It starts from the look's values, the data loader, the hooks of the models' layers, and
        ``registered``, which maps names to the optimizers and other objects that ftrain saves. It
        goes breadth first, so that a limit leaves out what is farthest from the training loop. If
        the search stops at a limit, ``complete`` becomes false, and the labels of the unvisited
        objects go to ``look.left_out``.
        """
        look = self._look
        for (home, name), value in list(look.values.items()):
            if isinstance(home, str):
                self._add(value, 0, (home, name), name, None, f"{home}:{name}")
            else:
                self._add_part(look.owners[home], f".{name}", value, 0)
        for owner in list(look.owners.values()):
            self._add_class(type(owner.value))
        for name, one in {**registered, "the loader": look.loader}.items():
            self._through(Owner(one, saved=True, label=name), 0)
        for number, layer in enumerate(look.layers):
            if any(map(vars(layer).get, _HOOKS)):
                self._add_hooks(layer, f"layer {number}")
        self._runs.begin()
        start = 0
        while start < len(self._queue) and self.complete:
            if found := self._runs.find(self._places, self._queue, start, self._holds):
                start += self._replay(*found)
            else:
                start = self._visit_from(start)
        if not self.complete:
            look.left_out += (place[-1] for place in self._places[start:] if place[-1])

    @property
    def objects(self) -> list[Any]:
        """Returns all objects that the search has queued, including any that it has not visited."""
        return self._queue

    def _has_room(self, values: int = 0, objects: int = 0, parts: int = 0) -> bool:
        fits = len(self._look.values) + values <= VALUES_MAX
        return fits and parts <= self._left.items and objects <= self._left.visits

    # ---- visits of earlier searches

    def _holds(self, run: Run[Visits]) -> bool:
        then = run.result
        fits = self._has_room(len(then.keys), then.objects, then.parts)
        return fits and then.asked & self._seen == then.known

    def _replay(self, run: Run[Visits], parts: list[Any]) -> int:
        then, look = run.result, self._look
        self._seen |= then.added
        self._left.visits -= then.objects
        self._left.items -= then.parts
        self._places += then.places
        self._queue += map(parts.__getitem__, then.queued)
        look.values.update(zip(then.keys, map(parts.__getitem__, then.values), strict=True))
        for position, fields in then.owners:
            look.owners[id(parts[position])] = Owner(parts[position], False, *fields)
        return len(run.keys)

    def _visit_from(self, start: int) -> int:
        """Visits queued objects from index ``start``; returns the index at which to continue.

        If the objects from ``start`` on can be cached, it visits a whole run of them and caches the
        results. Otherwise it visits one object. If the budget is spent or the look has too many
        values, it stops early and sets ``complete`` to false.
        """
        look, queue, places = self._look, self._queue, self._places
        stop = self._runs.extent(places, start, lambda at: self._way(queue[at]) is not _Way.LAYERS)
        watch = self._watch(queue[start:stop]) if stop > start else None
        queued, values, owners, self._asked = len(queue), len(look.values), len(look.owners), {}
        items_before, left_out = self._left.items, len(look.left_out)
        for at in range(start, stop := max(stop, start + 1)):
            if not self._has_room():
                self.complete = False
                return at
            self._visit(Owner(queue[at], False, *places[at][2:]), places[at][1])
        if watch is None or len(look.left_out) > left_out:
            return stop
        if (parts := watch.parts(queue[start:stop])) is None:
            return stop
        known = {key for key, seen in self._asked.items() if seen}
        keys, where = _since(look.values, values), {id(one): at for at, one in enumerate(parts)}
        new = [look.owners[key] for key in _since(look.owners, owners)]
        with suppress(KeyError):  # another thread has changed something, and changed it back
            visits = Visits(
                asked=set(self._asked),
                known=known,
                added=(self._asked.keys() & self._seen) - known,
                objects=len(queue) - queued,
                parts=items_before - self._left.items,
                places=places[queued:],
                queued=[where[id(one)] for one in queue[queued:]],
                keys=keys,
                values=[where[id(look.values[key])] for key in keys],
                owners=[(where[id(o.value)], (o.variable, o.path, o.parent, o.label)) for o in new],
            )
            self._runs.add(Run(places[start:stop], watch, visits))
        return stop

    def _watch(self, objects: list[Any]) -> Watch | None:
        """Returns a ``Watch`` that tells whether the cached visits to ``objects`` are outdated.

        It watches what those visits read, such as a list's items or a function's closure. The
        result is None if the objects can't be watched, for example because they have too many
        parts.
        """
        views: dict[int, set[View]] = defaultdict(set)
        namespaces: set[int] = set()
        for value in objects:
            way, own, variables = self._way(value), views[id(value)], None
            if way is _Way.ITEMS:
                few = items(value, 0)[0] <= _BUDGET.width
                own.update(item_views(value) if few else [_view_many])
            elif way is _Way.GLOBALS:
                own.add(view_module)
                variables = globals_of(value)
            elif way is not _Way.CODE:
                own.add(view_attributes)
            elif type(value) is FunctionType:
                own.add(view_function)
                variables = globals_of_function(value)
            elif issubclass(type(value), type):
                for base in classes(value):
                    views[id(base)].update([view_class] * is_scripts(module_of(base)))
            else:
                own.add(_view_bound)
            if variables is None or id(variables) in namespaces:
                continue
            namespaces.add(id(variables))
            if (module := str(variables.get("__name__"))) not in self._seen and is_scripts(module):
                if len(variables) > PARTS_MAX:
                    return None
                views[id(variables)].update(DICT_VIEWS)
                for one in list(variables.values()):
                    if type(one) is MethodType:
                        views[id(one)].add(view_method)
        with suppress(UnwatchableError):
            return Watch(objects, lambda one: views.get(id(one), ()))
        return None

    # ---- one visit

    def _has_seen(self, key: object) -> bool:
        self._asked.setdefault(key, seen := key in self._seen)
        return seen

    def _add(
        self,
        value: Any,
        depth: int,
        variable: tuple[str, str] | None = None,
        path: str = "",
        parent: tuple[int, str] | None = None,
        label: str = "",
    ) -> None:
        followed = depth < _BUDGET.depth and self._way(value) is not _Way.NOWHERE
        if followed and not self._has_seen(id(value)):
            self._seen.add(id(value))
            self._left.visits -= 1
            self._places.append((id(value), depth, variable, path, parent, label))
            self._queue.append(value)

    def _add_part(self, owner: Owner, step: str, value: Any, depth: int) -> None:
        if self._way(value) is not _Way.NOWHERE:
            path, parent = owner.path and owner.path + step, (id(owner.value), step.lstrip("."))
            self._add(value, depth, owner.variable, path, parent, owner.label + step)

    def _add_class(self, kind: type) -> None:
        if not self._has_seen(id(kind)) and is_scripts(module_of(kind)):
            self._add(kind, 0)

    def _add_hooks(self, layer: Module, label: str) -> None:
        held = vars(layer)
        for key in _HOOKS:
            for number, hook in enumerate(held[key].values()) if held.get(key) else ():
                self._add(hook, 0, label=f"{label}.{key}[{number}]")

    def _way(self, value: Any) -> _Way:
        if id(kind := type(value)) not in self._ways:
            self._ways[id(kind)] = kind, _Way.NOWHERE if is_atom(value) else _way_of(kind)
        return self._ways[id(kind)][1]

    def _visit(self, owner: Owner, depth: int) -> None:
        value, way = owner.value, self._way(owner.value)
        self._left.items -= _ITEMS_PER_VISIT
        if way is _Way.ITEMS:
            count, inside = keyed_items(value, _BUDGET.width)
            inside = inside if count <= _BUDGET.width else []
            self._left.items -= len(inside)
            for position, (key, part) in enumerate(inside):
                if self._way(part) is not _Way.NOWHERE and is_atom(key):
                    self._add_part(owner, subscript(key, position), part, depth + 1)
        elif way is _Way.THROUGH:
            self._through(owner, depth + 1)
        elif way is _Way.CODE:
            self._code(owner, depth + 1)
        elif way is _Way.GLOBALS:
            self._globals(globals_of(value))
        elif way is _Way.LAYERS:
            self._add_hooks(value, owner.label)
            for name, layer in self._first(vars(value).get("_modules", {}), owner.label):
                self._add_part(owner, f".{name}", layer, depth)
        if way is _Way.ATTRIBUTES or (way is _Way.LAYERS and _is_scripts_class(type(value))):
            self._add_class(type(value))
            added = self._look.add_owner(owner)
            self._left.items -= len(added)
            for name, part in added:
                self._add_part(owner, f".{name}", part, depth + 1)

    def _first(self, parts: Mapping[str, Any], label: str) -> Collection[tuple[str, Any]]:
        """Returns the first ``PARTS_MAX`` (name, value) pairs of ``parts``.

        The pairs count against the budget. ``label`` names the object that has these parts. If it
        has more parts than that, ``label`` is added to ``look.left_out``.
        """
        first = self._look.first_parts(parts, label)
        self._left.items -= len(first)
        return first.items()

    def _through(self, owner: Owner, depth: int) -> None:
        if id(owner.value) not in self._look.owners and "ftrain" not in packages_of(
            type(owner.value)
        ):
            for name, part in self._first(attributes(owner.value, PARTS_MAX + 1), owner.label):
                self._add_part(owner, f".{name}", part, depth)

    def _code(self, owner: Owner, depth: int) -> None:
        """Visits ``owner.value``, a function, method, partial or class, and queues its parts.

        ``depth`` is the parts' distance from the search's start. Parts that are data are also added
        to the look: a class's attributes, and a function's defaults and closure variables. A
        function adds none while its enclosing function is on the stack, since the look has that
        function's variables already. Libraries' classes, and values that ``ftrain.keep()`` saves,
        are skipped.
        """
        value, look = owner.value, self._look
        is_class, is_function = issubclass(type(value), type), type(value) is FunctionType
        if is_class and not is_scripts(module_of(value)):
            return
        if is_class:
            name = class_name(value)
            owner = Owner(value, False, None, name, None, f"{module_of(value)}:class {name}")
        home = closure_scope(value) if is_function else id(value)
        for name, part in self._first(parts_of_code(value), owner.label):
            if (id(value), name) in KEPT.names or (home, name) in KEPT.names:
                continue
            if type(part) is Globals:
                self._globals(part.variables)
                continue
            self._add_part(owner, f".{name}", part, depth)
            on_stack = is_function and self._has_seen((home,))
            if (is_class or is_function) and not on_stack and not _is_code(part):
                look.owners[id(value)], look.values[id(value), name] = owner, part

    def _globals(self, variables: Mapping[str, Any]) -> None:
        module = str(variables.get("__name__"))
        if self._has_seen(module) or not is_scripts(module):
            return
        self._seen.add(module)
        self.modules[module] = variables
        homes = module, id(sys.modules.get(module))
        kept = {name for home, name in KEPT.names if home in homes}
        for name, value in self._first(variables, module):
            if not name.startswith("__") and name not in kept:
                self._add(value, 1, (module, name), name, None, f"{module}:{name}")
                if not (_is_code(value) and code_name(value) in (name, "")):
                    self._look.values[module, name] = value


def _since(grown: dict[Any, Any], length: int) -> list[Any]:
    """Returns the keys that were added to ``grown`` since it had ``length`` keys, oldest first."""
    return list(islice(reversed(grown), len(grown) - length))[::-1]


def _view_many(container: Any) -> Collection[Any]:
    return (items(container, 0)[0] > _BUDGET.width,)


def _view_bound(value: Any) -> Collection[Any]:
    return list(parts_of_code(value).values())


def _is_code(value: Any) -> bool:
    kind = type(value)
    return not is_atom(value) and (
        issubclass(kind, (*CODE, ModuleType)) or defines(kind, "__get__")
    )


def _is_scripts_class(kind: type) -> bool:
    return any(is_scripts(module_of(one)) for one in own_classes(kind))


def _way_of(kind: type) -> _Way:
    bases = set(map(id, classes(kind)))
    if bases & (_HANDLES | _WHOLE) or packages_of(kind) & {"tqdm", "torchmetrics", "ftrain"}:
        return _Way.NOWHERE
    if issubclass(kind, CONTAINERS):
        return _Way.NOWHERE if issubclass(kind, set | frozenset) else _Way.ITEMS
    if issubclass(kind, Module):
        return _Way.LAYERS
    if issubclass(kind, CODE):
        return _Way.CODE
    if issubclass(kind, ModuleType):
        return _Way.GLOBALS
    is_record = issubclass(kind, SimpleNamespace | Namespace) or defines(
        kind, "__dataclass_fields__"
    )
    if (is_record and holds_state(kind)) or _is_scripts_class(kind):
        return _Way.ATTRIBUTES
    return _Way.THROUGH if defines(kind, "state_dict") and holds_state(kind) else _Way.NOWHERE

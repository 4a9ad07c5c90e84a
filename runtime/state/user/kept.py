""":func:`keep`: saves the script's variables and attributes with every step, and restores them.

A *kept* value is a variable or attribute that was given to :func:`keep`.  Its :class:`Place` reads
and assigns it.  A snapshot stores it under a *key*: ``module:name`` for a global, ``scope.name``
for a local variable, and ``Class#number.name`` for an attribute.  The number tells the objects of
one class apart.  After a restore, each live object is *matched* with a saved one: it gets that
object's number, and so its values (``kept_instances.py``).

A restored value is *pending* until it has been assigned for the last time.  That happens when the
training loop starts, or later if the script only then calls :func:`keep` for it.

An object that a snapshot can't store whole is *kept in parts*: its attributes are saved one by one
(``kept_objects.py``).
"""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Callable, Container, Iterator, KeysView, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass
from enum import StrEnum
from functools import partial, reduce
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
import torch

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.checkpoint.formats.value_types import set_attributes
from ftrain.comms.errors import SessionError, StateError
from ftrain.runtime.script.functions import (
    closure_cells,
    closure_scope,
    globals_of_function,
    is_set_by_class,
    mentioned_names,
)
from ftrain.runtime.script.handles import is_handle
from ftrain.runtime.script.lazy_imports import is_unresolved, resolved
from ftrain.runtime.script.objects import is_atom
from ftrain.runtime.script.put_back import HeldValue
from ftrain.runtime.state.loading.resume_notes import NOTES, Note, Severity
from ftrain.runtime.state.random_state import generator_digest, is_generator
from ftrain.runtime.state.user.kept_instances import Instance, Instances, Numbering, Reference
from ftrain.runtime.state.user.kept_objects import (
    STATE_FORM,
    can_store,
    has_state,
    is_kept_in_parts,
    kept_parts,
)
from ftrain.runtime.state.user.origin import foreign_keys

_MISSING = object()
_PARTS, _HANDLE = "vars()", "handle()"  # as STATE_FORM, for other kinds of objects
_NUMBERINGS = "#"  # the key of an entry that is no value
_OF_OBJECT = re.compile(r"(.*)#(\d+)\.(.*)")


def keep(owner: Any, /, *attributes: str) -> None:
    """Save variables or attributes with every step, and set them again after a restart.

    ::

        ftrain.keep(lambda: (upcoming, updates))  # local or global variables
        ftrain.keep(trainer, "_buffered_inputs", "_step")  # attributes of any object

    Call it on every rank before the training loop, before or after creating the Session, or at the
    start of each epoch for an object of that epoch.  The values may be anything that
    :attr:`Session.state` takes, or have ``state_dict`` and ``load_state_dict``.  Of any other
    object, the attributes are saved.  Each rank saves its own.  Objects of one class are told apart
    by the order of these calls.

    Raises:
        SessionError: the arguments have neither form, or name something that does not exist.
    """
    _declare(owner, attributes, Use.KEEP)


def ignore(owner: Any, /, *attributes: str) -> None:
    """Declare variables or attributes harmless: training does not depend on their earlier values.

    ::

        ftrain.ignore(lambda: (tokens_since_log, began))
        ftrain.ignore(self, "is_profiling")

    ftrain then neither saves them nor warns of them, and the restart check does not compare them.
    A restarted script starts them anew.  Call it as you would call :func:`keep`: the lambda lists
    whole variables, and no items or attributes.

    Raises:
        SessionError: the arguments have neither form, or name something that does not exist.
    """
    _declare(owner, attributes, Use.IGNORE)


class Use(StrEnum):
    """What the script asks for.  It is the name of the call, and of the key in ``recovery``."""

    KEEP = "keep"
    IGNORE = "ignore"


def _declare(owner: Any, attributes: tuple[str, ...], use: Use) -> None:
    if attributes:
        KEPT.add_attributes(owner, attributes, use=use)
    elif isinstance(owner, FunctionType) and (closure_cells(owner) or mentioned_names(owner)):
        KEPT.add_variables(owner, use)
    else:
        raise SessionError(
            f"ftrain.{use}() needs variables in a lambda, as in ftrain.{use}(lambda: (best, "
            f'count)), or an object and names of its attributes, as in ftrain.{use}(self, "count")'
        )


@dataclass(frozen=True, slots=True)
class Place:
    """The getter and the setter of one kept variable or attribute.

    ``get`` raises AttributeError, KeyError or ValueError while the variable or attribute is unset.
    """

    name: tuple[object, str]  # as in :attr:`Kept.names`
    get: Callable[[], Any]
    set: Callable[[Any], object]


class Kept:
    """The registry of all values given to :func:`keep` in this process; saves and restores them.

    ``KEPT`` is the only instance in use.  It is cleared when the Session is closed.
    """

    def __init__(self) -> None:
        # Each kept name is paired with its object's id, or with its variable's scope.  Names whose
        # value is kept in parts are left out.
        self.names: set[tuple[object, str]] = set()
        # The names that were given to :func:`ignore`.  They are among ``names`` too, because no
        # check looks at either kind.  Each has its place, and for an attribute its object.
        self._ignored: dict[tuple[object, str], tuple[Place, Reference | None]] = {}
        self.before_start: Callable[[], None] = lambda: None  # may keep further values
        self.device: torch.device | None = None
        self.reenters = True  # the start of the restored epoch runs a second time
        self.in_step: Callable[[], bool] = lambda: False
        self.set_up_digests: dict[str, int] = {}  # of kept generators, before any restore
        self.origin: list[int] = []  # of this run, which tells a branch from it (``origin.py``)
        self._foreign: list[str] = []  # the keys of values that a branch has not inherited
        self._variables: dict[str, Place] = {}
        self._cells: dict[str, Reference] = {}  # of local variables that were kept during training
        self._objects: dict[str, Instances] = defaultdict(Instances)  # by the name of their class
        self._restored: dict[str, Any] = {}  # until the loop has started and a place has taken it
        self._loaded: dict[str, Any] = {}  # all of it, until the first batch
        self._started = False
        self._batches = 0  # since the newest restore

    @property
    def ignored(self) -> KeysView[tuple[object, str]]:
        """The names among :attr:`names` that are declared harmless, and so are not saved."""
        return self._ignored.keys()

    def add_attributes(
        self, owner: Any, names: tuple[str, ...], *, exist: bool = True, use: Use = Use.KEEP
    ) -> None:
        """Keep the attributes ``names`` of ``owner``, and assign any restored values to them.

        Raises SessionError for an attribute that ``owner`` lacks and its class never sets.  Pass
        ``exist=False`` to skip this check, for attributes that training creates later.
        """
        kind = owner.__name__ if isinstance(owner, ModuleType) else type(owner).__qualname__
        for name in names:
            if not (
                isinstance(name, str)
                and (hasattr(owner, name) or not exist or is_set_by_class(type(owner), name))
            ):
                raise SessionError(
                    f"ftrain.{use}(): this {kind} has no attribute {name!r}: pass the attribute's "
                    "name, after its first value was set"
                )
        self._drop_unused()
        if use is Use.IGNORE:
            holder = Reference(owner)
            for name in names:
                self._ignore(_attribute((id(owner), name), holder, name), holder)
            return
        batch = self._batches if self._started else None
        instance = self._objects[kind].add(owner, batch, in_step=self.in_step())
        instance.names += (name for name in names if name not in instance.names)
        for one in {instance, *self._match(kind)}:
            for key, place in _places_of(kind, one):
                self._add(key, place)

    def add_variables(self, function: FunctionType, use: Use = Use.KEEP) -> None:
        """Keep the global and closure variables that ``function`` refers to, without calling it.

        ``function`` is the lambda in ``keep(lambda: (best, count))``.  Raises SessionError if it
        uses any other name, such as an attribute or a global that is not assigned yet.
        """
        variables = globals_of_function(function)
        for name in mentioned_names(function):
            if name not in variables:
                raise SessionError(
                    f"ftrain.{use}(): there is no variable {name!r}: list only variables in the "
                    f'lambda, after their first assignment; for an attribute use {use}(obj, "name")'
                )
        for name in mentioned_names(function):
            self.add_global(str(function.__module__), variables, name, use)
        for name in closure_cells(function):
            self.add_closure(function, name, use)

    def add_global(self, module: str, variables: dict[str, Any], name: str, use: Use) -> None:
        """Keep the global ``name`` of ``module``, whose dict of globals is ``variables``."""
        if is_unresolved(variables.get(name)):
            variables[name] = resolved(variables[name])
        access = partial(variables.__getitem__, name), partial(variables.__setitem__, name)
        self.add_variable(f"{module}:{name}", Place((module, name), *access), use)

    def add_closure(self, function: FunctionType, name: str, use: Use) -> None:
        """Keep the local variable ``name``, which ``function`` has in its closure.

        If this is called after the training loop has started, the variable is forgotten again once
        nothing in the script refers to it.  An example is a sum over one epoch.
        """
        scope = f"{function.__module__}:{closure_scope(function).partition(':')[2]}"
        key = f"{scope}.{name}"
        cell = closure_cells(function)[name]
        holder: Callable[[], Any] = partial(lambda one: one, cell)
        # Such a variable ends with its function's call, as the sum over one epoch does.
        if self._started and use is Use.KEEP:
            holder = self._cells[key] = Reference(cell)
        self.add_variable(key, _attribute((scope, name), holder, "cell_contents"), use)

    def add_variable(self, key: str, place: Place, use: Use) -> None:
        """Keep the variable at ``place`` under ``key``, and assign its restored value, if any."""
        if use is Use.IGNORE:
            self._ignore(place, None)
        else:
            self._variables[key] = place
            self._add(key, place)

    def _ignore(self, place: Place, holder: Reference | None) -> None:
        self._ignored[place.name] = place, holder
        self.names.add(place.name)

    def has_objects_of(self, kind: type) -> bool:
        """Whether attributes of an object of this class are kept, or were in the saved run."""
        return kind.__qualname__ in self._objects

    def decides(self, name: tuple[object, str]) -> bool:
        """Whether ``name`` is ignored, or is kept and has a value in the restored snapshot."""
        places = self._places().items() if name in self.names else ()
        keys = (key for key, place in places if place.name == name)
        return name in self._ignored or any(key in self._loaded for key in keys)

    def has_restored(self, owner: Any, name: str) -> bool:
        """Whether a restored value is pending for attribute ``name`` of an object like ``owner``.

        The value may belong to any object of ``owner``'s class.
        """
        found = filter(None, map(_OF_OBJECT.fullmatch, self._restored))
        return any((one[1], one[3]) == (type(owner).__qualname__, name) for one in found)

    def held(self, *, arrays: bool = True) -> list[int]:
        """Return the ``id()`` of each kept value, except for those that are kept in parts.

        Callers use the ids to recognize objects that are saved already.  ``arrays=False`` also
        leaves out tensors and NumPy arrays: a restore replaces them instead of writing into them,
        so other references to them are not restored.  The ignored values count as kept.
        """
        values = [one for one in map(_value, self._places().values()) if not is_kept_in_parts(one)]
        ignored = (_value(place) for place, _ in self._ignored.values())
        values += (one for one in ignored if not is_atom(one))
        return [
            id(v) for v in values if arrays or not issubclass(type(v), torch.Tensor | np.ndarray)
        ]

    def values(self) -> dict[str, Any]:
        """Return the current kept values by key, with ``_MISSING`` for any that is unset."""
        return {key: _value(place) for key, place in self._places().items()}

    def in_parts(self) -> set[tuple[object, str]]:
        """Return the names of the values that are kept in parts, and of their saved attributes.

        The check for unsaved values skips these.  An attribute is named ``(id(its object), name)``,
        and a variable ``(its module or scope, name)``.
        """
        found: set[tuple[object, str]] = set()
        for place in self._places().values():
            if is_kept_in_parts(value := _value(place)):
                found |= {place.name, *((id(of), name) for _, of, name, _ in kept_parts(value))}
        return found

    def state(self) -> dict[str, Any]:
        """Return the kept values by key, for a snapshot.  Unset ones are left out.

        - An object with a ``state_dict`` appears as ``{"state_dict()": its state}``.
        - An object that is kept in parts appears as ``{"vars()": its attributes}``.
        - A handle, such as a future, appears as ``{"handle()": None}``.  A restore skips it.
        - Pending values that the script has not kept yet are included, so that they are not lost.
        - The extra key ``"#"``, if present, records the numbering of the objects.
        """
        values = dict(self._restored)
        for key, place in self._places().items():
            if (value := _value(place)) is _MISSING:
                continue
            if is_handle(value):
                value = {_HANDLE: None}
            elif has_state(type(value)):
                value = {STATE_FORM: value.state_dict()}
            elif is_kept_in_parts(value):
                parts = {path: part for path, _, _, part in kept_parts(value)}
                value = {_PARTS: parts} if parts else value  # else the encoder says what it is
            values[key] = value
        numberings = {k: asdict(one.numbering) for k, one in self._objects.items() if one.numbering}
        return values | {_NUMBERINGS: json.dumps(numberings)} if numberings else values

    def load(
        self, values: Mapping[str, Any], device: torch.device, origin: Sequence[int] = ()
    ) -> None:
        """Assign ``values``, a saved result of :meth:`state`, to the kept variables and attributes.

        The live objects are first matched with the saved ones.  Before the training loop, the
        values stay pending: set-up code may overwrite them, so :meth:`start` assigns them again.
        ``device`` is used to decode their tensors.  ``origin`` is the saved run's :attr:`origin`.
        """
        self._foreign = foreign_keys(values, origin, self.origin)
        self._loaded = {key: one for key, one in values.items() if key not in self._foreign}
        self.device, self._batches = device, 0
        numberings = json.loads(self._loaded.pop(_NUMBERINGS, "{}"))
        numbers: dict[str, set[int]] = defaultdict(set)
        for found in filter(None, map(_OF_OBJECT.fullmatch, self._loaded)):
            numbers[found[1]].add(int(found[2]))
        self._drop_unused()
        for kind in {*numbers, *numberings, *self._objects}:
            numbering = Numbering(**numberings[kind]) if kind in numberings else None
            self._objects[kind].load(numbers[kind], numbering)
            self._match(kind)
        self._set_all(self._loaded)

    def start(self, *, resumed: bool, found: Container[str] = ()) -> str:
        """Assign the pending values as the training loop begins, and return a warning or "".

        The warning names the kept values that the restored snapshot lacks.  The result is "" if it
        lacks none, if ``resumed`` is False (a new run), or if this process has started the loop
        before.  ``found`` has the names of the values that the saved run has saved unasked.
        """
        self.before_start()
        # If the loop has started before, this is a recovery in place.
        resumed, self._started = resumed and not self._started, True
        replaced = {o.id for of in self._objects.values() for o in of.live if of.was_replaced(o)}
        lacking = [
            place.name[1]
            for key, place in self._places().items()
            if resumed and key not in self._restored and _value(place) is not _MISSING
            if place.name[0] not in replaced and place.name[1] not in found
            if key not in self._foreign
        ]
        self._set_all(self._restored)
        NOTES.extend(Note(Severity.UNKNOWN, name) for name in lacking)
        foreign = ", ".join(p.name[1] for key, p in self._places().items() if key in self._foreign)
        warnings = {
            f"the resumed run did not save {', '.join(lacking)}, which therefore start from their "
            "initial values: for the results of an undisturbed run, use a new run "
            "directory": lacking,
            f"these kept values start anew, because they hold paths in the folder of the run that "
            f"this one was copied from: {foreign}": foreign,
        }
        return "; ".join(text for text, applies in warnings.items() if applies)

    def before_batch(self) -> None:
        """Count a batch that is about to be drawn.  The count begins again with each restore.

        The first batch ends the matching of live objects with saved ones.  It also drops pending
        values of objects that the script will not create again, such as those of a finished epoch.
        """
        self._batches += 1
        if self._batches > 1:
            return
        for kind, instances in self._objects.items():
            obsolete, in_doubt = instances.end_matching(reenters=self.reenters)
            prefixes = tuple(f"{kind}#{number}." for number in obsolete)
            self._restored = {k: v for k, v in self._restored.items() if not k.startswith(prefixes)}
            NOTES.extend([Note(Severity.UNKNOWN, f"the kept {kind}")] * in_doubt)
        self._loaded = {}

    def remember(self, undo: ExitStack, device: torch.device) -> None:
        """Copy the kept values now, and register a callback on ``undo`` that assigns the copies.

        Closing ``undo`` thus resets the values.  ``device`` is used to decode their tensors.
        """
        values = decode_tree(encode_tree(self.state()), device)
        values.pop(_NUMBERINGS, None)
        self.device = device
        undo.callback(self._set_all, values)

    def put_back(
        self, saved: Mapping[str, Any], device: torch.device, chosen: Callable[..., bool]
    ) -> None:
        """Reset some of the kept values to their entries in ``saved``, an earlier :meth:`state`.

        A value is reset if ``chosen(live value, saved entry, entry in the current state())`` is
        true.  ``device`` is used to decode tensors.
        """
        self.device, now = device, self.state()
        for key, place in self._places().items():
            if key in saved and chosen(_value(place), saved[key], now.get(key)):
                self._restored[key] = saved[key]
                self._set(key, place)

    def clear(self) -> None:
        """Forget all kept values, when the Session is closed."""
        vars(self).update(vars(Kept()))

    def _places(self) -> dict[str, Place]:
        self._drop_unused()
        places = dict(self._variables)
        for kind, instances in self._objects.items():
            places.update(pair for one in instances.live for pair in _places_of(kind, one))
        # A value may have been unset when it was kept, and only now be one that is kept in parts.
        self.names -= {one.name for one in places.values() if is_kept_in_parts(_value(one))}
        return places

    def _drop_unused(self) -> None:
        for instances in self._objects.values():
            self.names -= {(one.id, name) for one in instances.drop_unused() for name in one.names}
        for name, (_, holder) in list(self._ignored.items()):
            if holder is not None and holder() is None:  # another object may get its id
                del self._ignored[name]
                self.names.discard(name)
        for key in [key for key, cell in self._cells.items() if cell() is None]:
            del self._cells[key], self._variables[key]

    def _match(self, kind: str) -> list[Instance]:
        """Match the live objects of the class named ``kind`` with the saved ones.

        Returns the objects whose number has changed.  The values that were saved under their new
        numbers become pending again, for the caller to assign.  If a batch has been drawn since the
        restore, this does nothing and returns [].
        """
        instances = self._objects[kind]
        if self._batches:
            return []
        live = instances.live
        renumbered = instances.match([o for o in live if self.reenters or o.position is not None])
        prefixes = tuple(f"{kind}#{one.number}." for one in renumbered)
        self._restored |= {k: v for k, v in self._loaded.items() if k.startswith(prefixes)}
        return renumbered

    def _add(self, key: str, place: Place) -> None:
        if not self._started and is_generator(value := _value(place)):
            self.set_up_digests.setdefault(key, generator_digest(value))
        if not is_kept_in_parts(_value(place)):
            self.names.add(place.name)
        self._set(key, place)

    def _set_all(self, values: Mapping[str, Any]) -> None:
        self._restored = dict(values)
        for key, place in self._places().items():
            self._set(key, place)

    def _set(self, key: str, place: Place) -> None:
        if key not in self._restored:
            return
        saved = decode_tree(encode_tree(self._restored[key]), self.device)  # a copy
        live, form = _value(place), list(saved) if type(saved) is dict else []
        if form == [_HANDLE]:
            pass
        elif form == [STATE_FORM] and has_state(type(live)):
            live.load_state_dict(saved[STATE_FORM])
        elif form == [_PARTS] and is_kept_in_parts(live):
            _set_parts(key, live, saved[_PARTS], complete=self._started)
        elif form not in ([STATE_FORM], [_PARTS]):
            if (filled := _filled(live, saved)) is not live:
                place.set(filled)
        elif self._started:
            raise StateError(
                f"ftrain.keep(): {key} was saved through its {form[0]}, and is now a "
                f"{type(live).__name__}: create that object before the training loop"
            )
        if self._started:
            del self._restored[key]


KEPT = Kept()


def _attribute(name: tuple[object, str], holder: Callable[[], Any], attribute: str) -> Place:
    return Place(
        name, lambda: getattr(holder(), attribute), lambda new: setattr(holder(), attribute, new)
    )


def _places_of(kind: str, one: Instance) -> Iterator[tuple[str, Place]]:
    for name in one.names:
        yield f"{kind}#{one.number}.{name}", _attribute((one.id, name), one.reference, name)


def _value(place: Place) -> Any:
    with suppress(AttributeError, KeyError, ValueError):
        return place.get()
    return _MISSING


def _filled(live: Any, saved: Any) -> Any:
    if isinstance(live, torch.Tensor | np.ndarray):  # it may be a view of the dataset
        return saved
    return HeldValue(live, deep=False).refill(live, saved)


def _set_parts(key: str, value: Any, saved: Mapping[str, Any], *, complete: bool) -> None:
    """Restore ``value``, an object that is kept in parts, by assigning its ``saved`` attributes.

    The keys of ``saved`` are dotted paths: ``"meter.total"`` means ``value.meter.total``.  If
    ``value.meter`` is missing or None, the entry is skipped, or StateError is raised if
    ``complete`` is true.  ``key`` names ``value`` in that error.
    """
    for path, part in saved.items():
        *through, name = path.split(".")
        if (holder := reduce(lambda one, step: getattr(one, step, None), through, value)) is None:
            if complete:
                raise StateError(
                    f"ftrain.keep(): {key} was saved with {path}, and now has no "
                    f"{'.'.join(through)}: create that object before the training loop"
                )
            continue
        live = getattr(holder, name, _MISSING)
        if can_store(live) and encode_tree(live) == encode_tree(part):
            # An equal value is left alone, because it may share its tensors with a model.
            continue
        if isinstance(holder, type):
            setattr(holder, name, _filled(live, part))
        else:
            set_attributes(holder, {name: _filled(live, part)})

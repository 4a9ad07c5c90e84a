""":func:`keep`: variables and attributes that are saved with every step, wherever they live."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
import torch

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.comms.errors import SessionError, StateError
from ftrain.runtime.state.held_values import HeldValue
from ftrain.runtime.state.resume_notes import NOTES, Note, Severity


def keep(owner: Any, /, *attributes: str) -> None:
    """Save variables or attributes with every step, and set them again after a restart.

    ::

        ftrain.keep(lambda: (upcoming, updates))  # local or global variables
        ftrain.keep(trainer, "_buffered_inputs", "_step")  # attributes of any object

    Call it before the training loop, on every rank, before or after creating the Session.  The
    values may be anything that :attr:`Session.state` takes, or have ``state_dict`` and
    ``load_state_dict``.  Each rank saves its own.  Objects of one class are told apart by the
    order of these calls.

    Raises:
        SessionError: the arguments have neither form, or name something that does not exist.
    """
    if attributes:
        KEPT.add_attributes(owner, attributes)
    elif isinstance(owner, FunctionType) and (owner.__closure__ or owner.__code__.co_names):
        KEPT.add_variables(owner)
    else:
        raise SessionError(
            "ftrain.keep() needs variables in a lambda, as in ftrain.keep(lambda: (best, count)), "
            'or an object and names of its attributes, as in ftrain.keep(self, "count")'
        )


@dataclass(frozen=True, slots=True)
class _Place:
    """``get`` raises AttributeError, KeyError or ValueError while there is no value."""

    get: Callable[[], Any]
    set: Callable[[Any], None]


class Kept:
    """What :func:`keep` was given in this process, until its Session is closed."""

    def __init__(self) -> None:
        self.names: set[tuple[object, str]] = set()  # with the id of an object, or with a scope
        self.before_start: Callable[[], None] = lambda: None  # may keep further values
        self._places: dict[str, _Place] = {}
        self._owners: dict[str, list[object]] = {}  # by the name of their class
        self._restored: dict[str, Any] = {}  # until the loop has started and a place has taken it
        self.device: torch.device | None = None
        self._started = False

    def add_attributes(self, owner: Any, names: tuple[str, ...]) -> None:
        """Keep attributes of ``owner``."""
        kind = owner.__name__ if isinstance(owner, ModuleType) else type(owner).__qualname__
        for name in names:
            if not (isinstance(name, str) and hasattr(owner, name)):
                raise SessionError(
                    f"ftrain.keep(): this {kind} has no attribute {name!r}: pass the attribute's "
                    "name, after its first value was set"
                )
        owners = self._owners.setdefault(kind, [])
        if not any(one is owner for one in owners):
            owners.append(owner)
        number = next(number for number, one in enumerate(owners) if one is owner)
        for name in names:
            place = _Place(partial(getattr, owner, name), partial(setattr, owner, name))
            self._add(f"{kind}#{number}.{name}", place, (id(owner), name))

    def add_variables(self, function: FunctionType) -> None:
        """Keep the variables that ``function`` refers to.  It is never called."""
        code, found, module = function.__code__, function.__globals__, str(function.__module__)
        for name in code.co_names:
            if name not in found:
                raise SessionError(
                    f"ftrain.keep(): there is no variable {name!r}: list only variables in the "
                    'lambda, after their first assignment; for an attribute use keep(obj, "name")'
                )
        for name in code.co_names:
            self.add_global(module, found, name)
        scope = f"{module}:{code.co_qualname.rpartition('.<locals>.')[0]}"
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            content = (cell, "cell_contents")
            place = _Place(partial(getattr, *content), partial(setattr, *content))
            self._add(f"{scope}.{name}", place, (scope, name))

    def add_global(self, module: str, variables: dict[str, Any], name: str) -> None:
        """Keep one of a module's global ``variables``."""
        place = _Place(partial(variables.__getitem__, name), partial(variables.__setitem__, name))
        self._add(f"{module}:{name}", place, (module, name))

    def has_restored(self, owner: Any, name: str) -> bool:
        """Whether a restored value waits for this attribute of an object of ``owner``'s class."""
        prefix = f"{type(owner).__qualname__}#"
        waiting = self._restored.keys() - self._places.keys()
        return any(key.startswith(prefix) and key.endswith(f".{name}") for key in waiting)

    def _add(self, key: str, place: _Place, name: tuple[object, str]) -> None:
        self._places[key] = place
        self.names.add(name)
        self._set(key)

    def held(self) -> list[int]:
        """The ids of the live values."""
        return [id(_value(place)) for place in self._places.values()]

    def state(self) -> dict[str, Any]:
        """The live values, and restored ones that the script has not asked for yet."""
        values = dict(self._restored)
        for key, place in self._places.items():
            if (value := _value(place)) is not _MISSING:
                values[key] = {_STATE: value.state_dict()} if _has_state(value) else value
        return values

    def load(self, values: Mapping[str, Any], device: torch.device) -> None:
        """Set the values now, and again at :meth:`start`: set-up code may still assign them."""
        self._restored, self.device = dict(values), device
        for key in self._places:
            self._set(key)

    def start(self, *, resumed: bool) -> str:
        """The training loop begins; returns a warning about values that the run did not save."""
        self.before_start()
        resumed, self._started = resumed and not self._started, True  # else it is in place
        lacking = [
            re.split(r"[:#]", key)[-1].rpartition(".")[2]
            for key, place in self._places.items()
            if resumed and key not in self._restored and _value(place) is not _MISSING
        ]
        for key in self._places:
            self._set(key)
        NOTES.extend(Note(Severity.UNKNOWN, name) for name in lacking)
        if not lacking:
            return ""
        return (
            f"the resumed run did not save {', '.join(lacking)}, which therefore start from their "
            "initial values: for the results of an undisturbed run, use a new run directory"
        )

    def remember(self, undo: ExitStack, device: torch.device) -> None:
        """Have ``undo`` bring the present values back."""
        undo.callback(self.load, decode_tree(encode_tree(self.state()), device), device)

    def clear(self) -> None:
        """The Session is closed."""
        vars(self).update(vars(Kept()))

    def _set(self, key: str) -> None:
        if key not in self._restored:
            return
        place = self._places[key]
        saved = decode_tree(encode_tree(self._restored[key]), self.device)  # a copy
        live = _value(place)
        if type(saved) is dict and saved.keys() == {_STATE}:
            if _has_state(live):
                live.load_state_dict(saved[_STATE])
            elif self._started:
                raise StateError(
                    f"ftrain.keep(): {key} was saved through its state_dict(), and is now a "
                    f"{type(live).__name__}: create that object before the training loop"
                )
        elif isinstance(live, torch.Tensor | np.ndarray):  # it may be a view of the dataset
            place.set(saved)
        elif (filled := HeldValue(live, deep=False).refill(live, saved)) is not live:
            place.set(filled)
        if self._started:
            del self._restored[key]


_MISSING = object()
_STATE = "state_dict()"
KEPT = Kept()


def _value(place: _Place) -> Any:
    with suppress(AttributeError, KeyError, ValueError):
        return place.get()
    return _MISSING


def _has_state(value: object) -> bool:
    return all(hasattr(type(value), name) for name in ("state_dict", "load_state_dict"))

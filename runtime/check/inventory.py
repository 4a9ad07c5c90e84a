"""The inventory: a digest of every value that the loop can reach, which a snapshot carries along.

It holds no name and no value, only digests of both.  The process that restores the snapshot takes
an inventory of its own, and has the names of what differs.
"""

from __future__ import annotations

import linecache
import struct
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from itertools import islice
from types import FunctionType
from typing import Any

import torch
import xxhash

from ftrain.runtime.check.generators import find_generators, state_holder
from ftrain.runtime.state.kept import KEPT
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.unsaved.reach import VALUES_MAX, Reach
from ftrain.runtime.unsaved.values import Key, Look, is_metric, look_at
from ftrain.runtime.values.objects import class_name, is_scripts, items
from ftrain.runtime.values.walker import MODULE_ATTRIBUTES, Budget, Reading, Walker, is_atom

VERSION = 1  # of the labels and digests; an inventory of another version is not compared
_BUDGET = Budget(items=256, nbytes=1 << 18, elements=64)
_DATA_BUDGET = Budget(items=32, nbytes=1 << 16, elements=64)  # most of it is samples
_INSTANCES_MAX = 256  # of one class
_SPLIT_KEYS_MAX, _SPLIT_DEPTH_MAX = 64, 4  # such a dict has an entry for each key
_ENTRY = struct.Struct("<QII")  # digests of the label, the value, and its first value
_ABSENT = 0


class Role(Enum):
    """What an entry is of."""

    VALUE = auto()  # a variable or an attribute
    DATA = auto()  # one that belongs to the loader, which may run ahead
    STATE = auto()  # an item of session.state
    SETTING = auto()  # an attribute of all registered modules of a library's class
    STRUCTURE = auto()  # requires_grad, and the classes of the registered objects
    PROGRAM = auto()  # the command, the source files, the version of torch
    GENERATOR = auto()  # that no value leads to


@dataclass(slots=True)
class Entry:
    """A value of this process.  ``label`` identifies it in any process."""

    label: str
    role: Role
    value: Any
    key: Key = (None, "")  # in the look
    item: str = ""  # the subscripts that follow the key's name


@dataclass(frozen=True, slots=True)
class Stored:
    """An entry of another process: its digest then, and when that process began its first step."""

    digest: int
    first: int


@dataclass(slots=True)
class Taken:
    """The entries at one time.  It refers to the script's values, so it must be dropped soon."""

    look: Look
    modules: Mapping[str, Mapping[str, Any]]  # the globals of those that only the search has found
    entries: list[Entry]
    readings: list[Reading]
    complete: bool


def label_digest(label: str) -> int:
    """Under which an entry is stored."""
    return xxhash.xxh3_64_intdigest(label.encode("utf-8", "surrogatepass"))


def short_digest(reading: Reading) -> int:
    """Too short to confirm a guess of a secret with certainty.  It may wait for a GPU."""
    return reading.digest & 0xFFFFFFFF or 1


def stored_entries(entries: bytes) -> dict[int, Stored]:
    """What :meth:`Pending.entries` has returned, by the digest of the label."""
    return {label: Stored(*digests) for label, *digests in _ENTRY.iter_unpack(entries)}


@dataclass(frozen=True, slots=True)
class Pending:
    """An inventory whose samples may still be on their way from a GPU."""

    rows: list[tuple[str, Reading, Reading | None]]  # each label, its reading, and its first
    complete: bool

    @property
    def nbytes(self) -> int:
        """Of :meth:`entries`."""
        return len(self.rows) * _ENTRY.size

    @property
    def gpus(self) -> set[torch.device]:
        """Those that :meth:`entries` waits for."""
        samples = (one.sample for _, *pair in self.rows for one in pair if one is not None)
        return {gpu for sample in set(samples) if sample is not None for gpu in sample.gpus}

    def entries(self) -> bytes:
        """For a snapshot."""
        return b"".join(
            _ENTRY.pack(
                label_digest(label), short_digest(now), short_digest(first) if first else _ABSENT
            )
            for label, now, first in self.rows
        )


class Inventory:
    """Of one process, from the beginning of its first step."""

    def __init__(self) -> None:
        self._variables: set[Key] | None = None
        self._first: dict[str, Reading] = {}
        self._constants: list[tuple[Entry, Reading]] = []
        self._generators: list[Entry] = []

    def take(self, run: RunState) -> Taken:
        """Read everything now.

        Only the variables of the first call count.  One that first appears in the loop is set there
        before it is read, or a restart would fail.
        """
        with torch._C.DisableTorchFunction():
            look = look_at(run, self._variables, _INSTANCES_MAX)
            first, on_stack = self._variables is None, {k for k in look.values if type(k[0]) is str}
            reach = Reach(look)
            reach.search({**run.training.objects, **run.training.optimizers})
            found = [*_structure(look, run), *_settings(look), *_values(look)]
            entries, walker = found[: 2 * VALUES_MAX], Walker(skipped := _skipped(look), _BUDGET)
            entries.sort(key=lambda one: one.role is Role.DATA)
            data = [one.value for one in entries if one.role is Role.DATA]
            readings = walker.of_each(one.value for one in entries if one.role is not Role.DATA)
            readings += Walker(skipped, _DATA_BUDGET).of_each(data)
            complete = reach.complete and len(found) == len(entries)
            if first:
                self._variables = on_stack
                self._read_program({**look.modules, **reach.modules})
                self._find_generators(look, run, walker.generators)
            state = list(_split(Entry("session.state", Role.STATE, run.user), 0))
            states = (state_holder(one.value) for one in self._generators)
            readings += Walker((), _BUDGET).of_each([*(one.value for one in state), *states])
        entries += [*state, *self._generators, *(entry for entry, _ in self._constants)]
        readings += [reading for _, reading in self._constants]
        if first:
            self._first = {e.label: one for e, one in zip(entries, readings, strict=True)}
        return Taken(look, reach.modules, entries, readings, complete)

    def pending(self, run: RunState) -> Pending:
        """Take an inventory for a snapshot."""
        taken = self.take(run)
        pairs = zip(taken.entries, taken.readings, strict=True)
        rows = [(entry.label, now, self._first.get(entry.label)) for entry, now in pairs]
        return Pending(rows, taken.complete)

    def _read_program(self, modules: Mapping[str, Mapping[str, Any]]) -> None:
        walker = Walker((), Budget(items=1 << 16, nbytes=1 << 24))
        program: dict[str, object] = {"the command": sys.argv[1:], "torch": str(torch.__version__)}
        for name, variables in modules.items():
            if is_scripts(name):
                path = str(variables.get("__file__"))
                title = "the script" if name == "__main__" else f"the module {name}"
                program[title] = "".join(linecache.getlines(path, dict(variables)))
        self._constants = [(Entry(k, Role.PROGRAM, None), walker.of(v)) for k, v in program.items()]

    def _find_generators(self, look: Look, run: RunState, known: set[int]) -> None:
        """Each is identified by its first state, so one without a fixed seed is never compared."""
        roots = [(name, value) for (_, name), value in look.values.items()]
        roots += (*run.training.objects.items(), *run.training.optimizers.items())
        roots += ((class_name(type(one.value)), one.value) for one in look.owners.values())
        for layer in look.layers:
            held = vars(layer)
            roots += (
                (f"{class_name(type(layer))}.{k}", held[k]) for k in held.keys() - MODULE_ATTRIBUTES
            )
        walker = Walker((), _BUDGET)
        for key, (name, one) in find_generators(roots, {*known, *map(id, look.layers)}).items():
            if key not in look.data:
                label = f"generator {walker.of(state_holder(one)).host_digest}"
                self._generators.append(Entry(label, Role.GENERATOR, one, (None, name)))


def _skipped(look: Look) -> set[int]:
    """What is restored as a whole, or has entries of its own."""
    whole = torch.nn.Module | torch.optim.Optimizer | type | FunctionType
    split = (key for key, one in look.owners.items() if not issubclass(type(one.value), whole))
    return {*look.saved, *split, id(look.loader)}


def _values(look: Look) -> Iterator[Entry]:
    for key, value in look.values.items():
        if is_metric(value):
            continue
        home, name = key
        label = f"{home}:{name}" if type(home) is str else f"{look.owners[home].label}.{name}"
        is_data = home in look.data or id(value) in look.data
        entry = Entry(label, Role.DATA if is_data else Role.VALUE, value, key)
        yield from (entry,) if id(value) in look.saved else _split(entry, 0)


def _split(entry: Entry, depth: int) -> Iterator[Entry]:
    """So that a timer in a dict is told from a counter beside it."""
    value = entry.value
    if issubclass(type(value), dict) and depth < _SPLIT_DEPTH_MAX:
        count, inside = items(value, _SPLIT_KEYS_MAX)
        keys = list(dict.keys(value)) if count <= _SPLIT_KEYS_MAX else []
        if keys and all(type(key) is str for key in keys):
            yield Entry(entry.label, entry.role, sorted(keys), entry.key, entry.item)
            for key, part in zip(keys, inside, strict=False):
                step = f"[{key!r}]"
                inner = Entry(entry.label + step, entry.role, part, entry.key, entry.item + step)
                yield from _split(inner, depth + 1)
            return
    yield entry


def _settings(look: Look) -> Iterator[Entry]:
    """Such as the rates of all dropout layers, and whether they are in training mode."""
    found: dict[tuple[type, str], list[Any]] = defaultdict(list)
    for layer in look.layers:
        if id(layer) not in look.owners:  # Module.__init__ has set torch's attributes first
            for name, value in islice(vars(layer).items(), len(MODULE_ATTRIBUTES), None):
                if is_atom(value) and (id(layer), name) not in KEPT.names:
                    found[type(layer), name].append(value)
    for (kind, name), values in found.items():
        yield Entry(f"{class_name(kind)}.{name}", Role.SETTING, values, (None, name))
    modes = bytes(bool(vars(layer).get("training")) for layer in look.layers)
    yield Entry("the modules' training modes", Role.SETTING, modes, (None, "training"))


def _structure(look: Look, run: RunState) -> Iterator[Entry]:
    training = run.training
    for name, one in (
        *training.models.items(),
        *training.optimizers.items(),
        *training.objects.items(),
    ):
        yield Entry(f"the class of {name}", Role.STRUCTURE, class_name(type(one)))
    flags = bytes(one.requires_grad for one in training.named_parameters().values())
    yield Entry("requires_grad of the parameters", Role.STRUCTURE, flags)

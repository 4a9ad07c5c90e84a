"""Takes the *inventory*: a digest of every value that the training loop can reach.

Each snapshot carries an inventory, which holds no name and no value, only digests of both. The
process that restores the snapshot takes an inventory of its own and compares the two, so it can
name the values that differ.

This file uses these terms:

- An *entry* is one value of the inventory. Its *label* names it in the same way in every process.
- A *look* (``Look``) is the collection of the script's variables and its objects' attributes at one
  step boundary. Its keys are pairs of a *home* and a name. The home of a variable is its scope, and
  that of an attribute is the id of its *owner*, the object that has it.
- To *read* a value is to hash it, and the result is a *reading* (``Reading``). Of a tensor, only a
  *sample* of the elements is hashed, which may have to be copied from a GPU.
- A *row* is what a snapshot stores for an entry: the digests of its label, of its value, and of its
  value at the process's first step. A *packed* row has been converted to bytes.
- The *allowance* limits the hashing for one inventory. It is counted in *units* of work.
- A *run* (``Run``) is a group of consecutive values whose rows are cached until its ``Watch``
  notices a change. An argument ``run: RunState`` is unrelated: it is the state that ftrain saves.
"""

from __future__ import annotations

import struct
import sys
import weakref
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from itertools import islice
from types import FunctionType, GeneratorType
from typing import Any

import torch
import xxhash

from ftrain.checkpoint.formats.value_types import DICTS
from ftrain.runtime.extensions.checks.restart.generators import find_generators, state_holder
from ftrain.runtime.extensions.checks.unsaved.library_objects import LibraryObjects
from ftrain.runtime.extensions.checks.unsaved.reach import VALUES_MAX, Reach, Visits
from ftrain.runtime.extensions.checks.unsaved.values import INSTANCES_MAX, look_at
from ftrain.runtime.script.budget import ATOMS_PER_UNIT, Budget
from ftrain.runtime.script.handles import is_handle
from ftrain.runtime.script.lazy_imports import is_unresolved
from ftrain.runtime.script.look import Key, Look, is_metric, own_classes
from ftrain.runtime.script.modules import is_scripts
from ftrain.runtime.script.objects import (
    MODULE_ATTRIBUTES,
    PARTS_MAX,
    class_name,
    is_atom,
    keyed_items,
    subscript,
)
from ftrain.runtime.script.positions import position_of
from ftrain.runtime.script.source import text_of
from ftrain.runtime.state.loading.resume_notes import BUFFER
from ftrain.runtime.state.models.modules import plain_name
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.state.tensors.fp8 import is_fp8_layer
from ftrain.runtime.state.user.kept import KEPT
from ftrain.runtime.state.user.kept_objects import can_keep
from ftrain.runtime.state.values.walker import Holds, Reading, Walker
from ftrain.runtime.state.values.watch import (
    Run,
    Runs,
    UnwatchableError,
    View,
    Watch,
    addresses,
    is_watchable,
)

VERSION = 2  # of the labels and digests; an inventory of a later version is not compared
_BUDGET = Budget(items=256, nbytes=1 << 18, elements=64)
_DATA_BUDGET = Budget(items=32, nbytes=1 << 16, elements=64)  # most of it is samples
_BUFFER_BUDGET = Budget(items=1, nbytes=1 << 12, elements=64)  # each layer may have a large mask
_SPLIT_BUDGET = Budget(depth=4, width=64)  # such a dict has an entry for each key
_ENTRY = struct.Struct("<QII")  # digests of the label, the value, and the value at the first step
_LABEL = struct.Struct("<Q")
_ABSENT = 0


class Role(Enum):
    """The kind of value that an entry describes."""

    VALUE = auto()  # a variable or an attribute
    DATA = auto()  # a value that belongs to the data loader, which may run ahead
    HELD = auto()  # an attribute of a library's object that a registered model holds
    BUFFER = auto()  # a non-persistent buffer of a framework's layer
    POSITION = auto()  # the loop counters of a generator function's call
    STATE = auto()  # an item of session.state
    SETTING = auto()  # an attribute of all registered modules of a library's class
    STRUCTURE = auto()  # requires_grad, and the classes of the registered objects
    PROGRAM = auto()  # the command, the source files, the version of torch
    GENERATOR = auto()  # a random number generator that no other entry covers


class Missing(Enum):
    """Stands in an entry for a value that this process does not have yet."""

    LAZY_IMPORT = auto()


@dataclass(slots=True)
class Entry:
    """Holds one value of this process for the inventory, with the label that identifies it."""

    label: str
    role: Role
    value: Any
    key: Key = (None, "")  # the value's key in the look
    item: str = ""  # the subscripts that follow the key's name


@dataclass(frozen=True, slots=True)
class Stored:
    """Holds the digests of one entry, as the process that took the snapshot has stored them.

    ``digest`` is the value's digest at the snapshot. ``first`` is its digest when that process
    began its first step, or 0 if the entry did not exist then.
    """

    digest: int
    first: int
    unstorable: bool = False  # training had made it a value that ftrain.keep() can't save


@dataclass(slots=True)
class Taken:
    """Holds an inventory of this process: the entries, and a reading for each in the same order.

    ``complete`` is false if a limit has left values out. The object refers to the script's live
    values and keeps them alive, so it must be dropped soon.
    """

    look: Look
    # These are the globals of the script's modules that only ``Reach`` has found, by module name.
    modules: Mapping[str, Mapping[str, Any]]
    entries: list[Entry]
    readings: list[Reading]
    complete: bool
    left_out: list[str] = field(default_factory=list)  # labels, nearest to the loop first


def label_digest(label: str) -> int:
    """Returns the 64-bit hash of a label, under which a snapshot stores the label's entry."""
    return xxhash.xxh3_64_intdigest(label.encode("utf-8", "surrogatepass"))


def short_digest(reading: Reading) -> int:
    """Returns the reading's digest, cut to 32 bits. The call may wait for a GPU.

    The result is never 0, because 0 stands for an absent value. If the value is a secret, such as a
    password, 32 bits are too few to confirm a guess of it for certain.
    """
    return reading.digest & 0xFFFFFFFF or 1


def digest_of(value: Any) -> int:
    """Returns the 32-bit digest that an inventory would store for ``value``."""
    return short_digest(Walker((), _BUDGET).of(value))


def stored_entries(entries: bytes, unstorable: bytes = b"") -> dict[int, Stored]:
    """Unpacks a snapshot's inventory, and returns its entries by the digests of their labels.

    ``entries`` has the packed rows. ``unstorable`` has the digests of the labels whose values
    ``ftrain.keep()`` can't save. Both come from :class:`Pending`.
    """
    labels = {label for (label,) in _LABEL.iter_unpack(unstorable)}
    rows = _ENTRY.iter_unpack(entries)
    return {label: Stored(digest, first, label in labels) for label, digest, first in rows}


_Row = tuple[str, Reading, Reading | None]  # a label, its reading now, and its first reading


def _packed(row: _Row) -> bytes:
    label, now, first = row
    then = short_digest(first) if first else _ABSENT
    return _ENTRY.pack(label_digest(label), short_digest(now), then)


@dataclass(frozen=True, slots=True)
class Pending:
    """Holds an inventory for a snapshot, before :meth:`entries` packs it into bytes.

    The samples of its tensors may still be on their way from a GPU.
    """

    # The rows of unchanged values come from the cache, and are already packed.
    rows: list[_Row | bytes]
    complete: bool
    unstorable: bytes = b""  # the digests of the labels, as for :attr:`Stored.unstorable`

    @property
    def nbytes(self) -> int:
        """Returns the length of the result of :meth:`entries`, without waiting for a GPU."""
        return sum(len(row) if isinstance(row, bytes) else _ENTRY.size for row in self.rows)

    @property
    def gpus(self) -> set[torch.device]:
        """Returns the GPUs that this inventory's tensor samples are copied from.

        :meth:`entries` has to wait for those copies.
        """
        pairs = (row[1:] for row in self.rows if not isinstance(row, bytes))
        samples = {one.sample for pair in pairs for one in pair if one is not None}
        return {gpu for sample in samples if sample is not None for gpu in sample.gpus}

    def entries(self) -> bytes:
        """Returns all entries packed into bytes for a snapshot. It may wait for a GPU."""
        return b"".join(row if isinstance(row, bytes) else _packed(row) for row in self.rows)


@dataclass(frozen=True, slots=True)
class _Digests:
    """Caches the packed rows of a run of values, and what it cost to read those values."""

    homes: set[Any]  # the scopes and owners in the values' keys
    context: list[object]
    units: int  # the work that reading all the values took
    units_max: int  # the most work that one value took
    rows: bytes = b""


class _Entries:
    """Turns the values of a look into entries, and hashes them. The constructor does the work.

    The results are in ``entries`` and ``readings``. Values that have not changed since they were
    cached in ``earlier`` are not hashed again; their packed rows go to ``unchanged`` instead.

    The allowance may run out, so values are hashed in the order of their importance:

    1. The models' structure and settings, and ``session.state``.
    2. The first ``near`` values of the look, which belong to the loop and the registered objects.
    3. The attributes of library objects that the models hold, such as a config.
    4. The rest of the look.

    A cached value is charged to the allowance too, so the cache does not affect what is left out.
    """

    def __init__(self, look: Look, run: RunState, earlier: Runs[_Digests], near: int) -> None:
        self._look, self._runs, self.skipped = look, earlier, _skipped(look)
        self._allowance = allowance = look.allowance()
        self.walker = Walker(self.skipped, _BUDGET, allowance=allowance)
        self._data_walker = Walker(self.skipped, _DATA_BUDGET, allowance=allowance)
        self._state_walker = Walker((), _BUDGET, allowance=allowance)
        self.entries: list[Entry] = []
        self.readings: list[Reading] = []
        self.left_out: list[str] = []
        self.unchanged: dict[int, bytes] = defaultdict(bytes)  # by the entry that they precede
        self._new: list[tuple[Run[_Digests], slice]] = []  # each with its entries
        self._keys, self._values = list(look.values), list(look.values.values())
        self._keys[near:near], self._values[near:near] = look.held, look.held.values()
        self._room = 2 * VALUES_MAX
        for entry in (*_structure(look, run), *_settings(look)):
            self._add([entry])
        self._add(_split(Entry("session.state", Role.STATE, run.user), 0))
        earlier.begin()
        start = 0
        while start < len(self._keys) and self._room >= 0:
            if found := earlier.find(self._keys, self._values, start, self._holds):
                self.unchanged[len(self.entries)] += (rows := found[0].result.rows)
                self._room -= len(rows) // _ENTRY.size
                allowance.work -= found[0].result.units
                start += len(found[0].keys)
            else:
                start = self._add_from(start)
        for walker in (self.walker, self._data_walker, self._state_walker):
            walker.take_sample()

    def remember(self, rows: list[_Row]) -> None:
        """Caches the rows of the runs that were just hashed, so the next inventory can reuse them.

        ``rows[i]`` must be the row of ``self.entries[i]``; further rows are ignored. A run with
        samples of tensors is not cached.
        """
        for run, span in self._new:
            if not any(now.sample or (first and first.sample) for _, now, first in rows[span]):
                digests = replace(run.result, rows=b"".join(map(_packed, rows[span])))
                self._runs.add(replace(run, result=digests))

    def _holds(self, run: Run[_Digests]) -> bool:
        then = run.result
        fits = len(then.rows) <= self._room * _ENTRY.size
        fits = fits and then.units_max <= self._allowance.work_for_one_value(after=then.units)
        return fits and then.context == self._context(then.homes, run.watch)

    def _context(self, homes: set[Any], watch: Watch) -> list[object]:
        """Returns the facts that a run's cached rows depend on, apart from the values themselves.

        The rows are reused only while this result stays equal. It has the labels of the owners
        among ``homes``. It also says which of the objects that ``watch`` covers belong to the data
        loader, are set by a restore, or are not hashed.
        """
        look = self._look
        labels = [look.owners[home].label for home in homes if type(home) is not str]
        sets = look.data, look.saved, self.skipped
        return [labels, homes & look.data, *(watch.objects & one for one in sets)]

    def _add_from(self, start: int) -> int:
        """Hashes the look's next values, from index ``start``; returns the index to continue at.

        If the values from ``start`` on can be cached, it hashes a whole run of them, and notes the
        run for :meth:`remember`. Otherwise it hashes one value. It stops early if the inventory has
        reached its maximum number of entries.
        """
        stop, first = self._runs.extent(self._keys, start, self._fits), len(self.entries)
        watch, left_out = None, len(self.left_out)
        if stop > start:
            with suppress(UnwatchableError):  # another thread has changed something
                watch = Watch(self._values[start:stop], self._views_of)
        units = []
        for at in range(start, stop := max(stop, start + 1)):
            units.append(self._add(_entries(self._look, self._keys[at], self._values[at])))
            if self._room < 0:
                return at
        if watch is not None and len(self.left_out) == left_out:
            homes = {home for home, _ in self._keys[start:stop]}
            digests = _Digests(homes, self._context(homes, watch), sum(units), max(units))
            run = Run(self._keys[start:stop], watch, digests)
            self._new.append((run, slice(first, len(self.entries))))
        return stop

    def _add(self, entries: Iterable[Entry]) -> int:
        """Hashes the entries of one value, and returns the units of work that this took.

        It appends each entry to ``self.entries``, and its reading to ``self.readings``. An entry
        that exceeds the allowance is only noted in ``self.left_out``. So is the first entry beyond
        a limit on the number of entries or on one value's work, and the method stops there.
        """
        units, units_max = 0, self._allowance.work_for_one_value()
        for count, entry in enumerate(entries):
            self._room -= 1
            if self._room < 0 or count == PARTS_MAX or units > units_max:
                self.left_out.append(entry.label)
                break
            walker = self._data_walker if entry.role is Role.DATA else self.walker
            walker = self._state_walker if entry.role is Role.STATE else walker
            if (reading := walker.start(entry.value)).left_out:
                self.left_out.append(entry.label)
            else:
                self.entries.append(entry)
                self.readings.append(reading)
            units += reading.units
        return units

    def _fits(self, at: int) -> bool:
        value = self._values[at]
        is_data = _is_data(self._look, self._keys[at], value)
        parts = self._allowance.work_for_one_value() * ATOMS_PER_UNIT
        return not is_data and is_watchable(value, self._views_of, _BUDGET.items, parts)

    def _views_of(self, value: Any) -> tuple[View, ...]:
        views = self.walker.views_of(value)
        if issubclass(type(value), DICTS) and not views:  # _split() looks into it all the same
            raise UnwatchableError
        return views


class Inventory:
    """Takes the inventories of one process, and caches digests between them.

    The first inventory is taken when the first step begins. Its digests are kept, so that later
    inventories also say what each value was at first.
    """

    def __init__(self) -> None:
        self._variables: set[Key] | None = None
        self._first: dict[str, Reading] = {}
        self._constants: list[tuple[Entry, Reading]] = []
        self._generators: list[Entry] = []
        self._visits, self._digests = Runs[Visits](), Runs[_Digests]()
        self._libraries: LibraryObjects | None = None
        self._buffered: list[tuple[str, weakref.ref[torch.nn.Module]]] = []
        self._unstorable: set[str] = set()  # labels
        self._kept: list[object] = []
        self._modules: dict[str, int] = {}  # the ids of the imported modules, by name
        self._modules_digest = 0

    def take(self, run: RunState) -> Taken:
        """Returns an inventory with the live values, to be compared with a snapshot's inventory.

        It hashes all values now, and uses no cached digests. Variables that the script has created
        since this process's first inventory are left out. They hold no state, because a restarted
        loop has to assign them before it reads them.
        """
        return self._take(run, anew=self._variables is not None)[0]

    def pending(self, run: RunState) -> Pending:
        """Takes an inventory to store in a snapshot.

        It has the same entries and digests as :meth:`take` would give, but searches and reads only
        what may have changed since the last call.
        """
        return self._take(run, anew=False)[1]

    def _take(self, run: RunState, *, anew: bool) -> tuple[Taken, Pending]:
        """Takes an inventory, and returns it twice: with live values, and as a snapshot's rows.

        If ``anew`` is true, every value is hashed again. If it is false, unchanged values come from
        the cache, and are missing from the :class:`Taken`.

        The first call also decides which variables, random number generators and layers' buffers
        all later inventories include. It alone hashes the command line and the source files.
        """
        with torch._C.DisableTorchFunction():
            look = look_at(run, self._variables, INSTANCES_MAX)
            first, on_stack = self._variables is None, {k for k in look.values if type(k[0]) is str}
            self._forget_if_outdated(look)
            near = len(look.values)
            reach = Reach(look, None if anew else self._visits)
            reach.search({**run.training.objects, **run.training.optimizers})
            self._libraries = self._libraries or LibraryObjects(look, VALUES_MAX)
            has_all = self._libraries.add_to(look)
            found = _Entries(look, run, Runs(once=True) if anew else self._digests, near)
            if first:
                self._variables = on_stack
                self._read_program({**look.modules, **reach.modules})
                self._find_generators(look, run, found.walker.generators)
                self._buffered = list(_layers_with_buffers(run))
            states = (state_holder(one.value) for one in self._generators)
            readings = [*found.readings, *Walker((), _BUDGET).of_each(states)]
            # Buffers have an allowance of their own, so that they take no other value's room.
            buffers = list(self._buffers())
            readings += Walker((), _BUFFER_BUDGET).of_each(one.value for one in buffers)
        entries = [*found.entries, *self._generators, *buffers]
        entries += [entry for entry, _ in self._constants]
        readings += [reading for _, reading in self._constants]
        labelled = [(entry.label, now) for entry, now in zip(entries, readings, strict=True)]
        if first:
            self._first = dict(labelled)
        read = [(label, now, self._first.get(label)) for label, now in labelled]
        found.remember(read)
        rows: list[_Row | bytes] = list(read)
        for position, packed in reversed(found.unchanged.items()):
            rows.insert(position, packed)
        left_out = [*found.left_out, *look.left_out]
        complete = reach.complete and has_all and not left_out
        taken = Taken(look, reach.modules, entries, readings, complete, left_out)
        self._note_unstorable(found)
        unstorable = b"".join(_LABEL.pack(label_digest(one)) for one in sorted(self._unstorable))
        return taken, Pending(rows, complete, unstorable)

    def _buffers(self) -> Iterator[Entry]:
        for path, reference in self._buffered:
            if (layer := reference()) is None:
                continue
            for name in sorted(layer._non_persistent_buffers_set):
                if (key := (id(layer), name)) not in KEPT.names:
                    value = layer._buffers.get(name)
                    yield Entry(f"{BUFFER}{path}.{name}", Role.BUFFER, value, key)

    def _note_unstorable(self, found: _Entries) -> None:
        """Notes the labels of values that have changed into something ``ftrain.keep()`` can't save.

        Each snapshot carries these labels, because a restarted process sees only a value's initial
        form, and could not tell that ``ftrain.keep()`` would fail for it later.
        """
        for entry, now in zip(found.entries, found.readings, strict=True):
            first = self._first.get(entry.label)
            has_changed = first is None or first.host_digest != now.host_digest
            # Of a value that was read whole, this looks at little more than the reading has.
            if has_changed and not now.holds & Holds.UNREAD and not can_keep(entry.value):
                self._unstorable |= {entry.label, entry.label.removesuffix(entry.item)}
            else:
                self._unstorable.discard(entry.label)

    def _forget_if_outdated(self, look: Look) -> None:
        """Drops the cached search results and digests if they may no longer be valid.

        That is so if either of these has changed since the last inventory:

        - Which variables and attributes ftrain saves, through ``ftrain.keep()`` or for a trainer.
        - ``sys.modules``, in any way other than by the import of a new library module.
        """
        kept, before = [set(KEPT.names), look.covered], self._modules
        outdated, self._kept = kept != self._kept, list(kept)
        if (digest := addresses((*sys.modules, *sys.modules.values()))) != self._modules_digest:
            self._modules = {name: id(one) for name, one in sys.modules.copy().items()}
            self._modules_digest, changed = digest, before.items() ^ self._modules.items()
            outdated = outdated or any(
                name in before or is_scripts(str(name)) for name, _ in changed
            )
        if outdated:
            self._visits, self._digests = Runs(), Runs()

    def _read_program(self, modules: Mapping[str, Mapping[str, Any]]) -> None:
        walker = Walker((), Budget(items=1 << 16, nbytes=1 << 24))
        program: dict[str, object] = {"the command": sys.argv[1:], "torch": str(torch.__version__)}
        for name, variables in modules.items():
            if is_scripts(name):
                path = str(variables.get("__file__"))
                title = "the script" if name == "__main__" else f"the module {name}"
                program[title] = text_of(path, variables)
        self._constants = [(Entry(k, Role.PROGRAM, None), walker.of(v)) for k, v in program.items()]

    def _find_generators(self, look: Look, run: RunState, known: set[int]) -> None:
        """Searches for random number generators, and makes an entry in ``_generators`` for each.

        It runs once, at the first inventory. It skips the data loader's generators, and those whose
        ids are in ``known`` because another entry covers them. The label is a digest of the
        generator's state now. So an unseeded generator has a different label in each process, and
        is never compared.
        """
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
    """Returns the ids of the objects that are not hashed when another value refers to them.

    These are the objects that a restore sets, the data loader, and owners such as a config object,
    whose attributes have entries of their own.
    """
    whole = torch.nn.Module | torch.optim.Optimizer | type | FunctionType
    split = (key for key, one in look.owners.items() if not issubclass(type(one.value), whole))
    return {*look.saved, *split, id(look.loader)}


def _layers_with_buffers(run: RunState) -> Iterator[tuple[str, weakref.ref[torch.nn.Module]]]:
    """Yields (path, weak reference) for the models' layers that have non-persistent buffers.

    Only layers whose class is from a framework, such as torch or transformers, are yielded. The
    buffers of all other layers are already in the look.
    """
    for name, model in run.training.models.items():
        for path, layer in model.named_modules(prefix=name):
            if layer._non_persistent_buffers_set and not own_classes(type(layer)):
                yield plain_name(f"{path}.").removesuffix("."), weakref.ref(layer)


def _entries(look: Look, key: Key, value: Any) -> Iterable[Entry]:
    if is_metric(value) or is_handle(value):
        return ()
    home, name = key
    value = Missing.LAZY_IMPORT if is_unresolved(value) else value
    if key in look.held:
        return (Entry(f"{home}.{name} of a library", Role.HELD, value, key),)
    label = f"{home}:{name}" if type(home) is str else f"{look.owners[home].label}.{name}"
    entry = Entry(label, Role.DATA if _is_data(look, key, value) else Role.VALUE, value, key)
    if type(value) is GeneratorType and entry.role is Role.VALUE:
        return entry, Entry(f"the position of {label}", Role.POSITION, position_of(value), key)
    return (entry,) if id(value) in look.saved else _split(entry, 0)


def _is_data(look: Look, key: Key, value: Any) -> bool:
    return key[0] in look.data or id(value) in look.data


def _split(entry: Entry, depth: int) -> Iterator[Entry]:
    """Yields ``entry`` itself, or several entries if its value is a small dict with string keys.

    Such a dict gets one entry for its sorted keys, and is split recursively into an entry for each
    item. So a timer that differs can be told from a counter in the same dict.
    """
    value = entry.value
    if issubclass(type(value), DICTS) and depth < _SPLIT_BUDGET.depth:
        count, pairs = keyed_items(value, _SPLIT_BUDGET.width)
        keys = [key for key, _ in pairs] if count <= _SPLIT_BUDGET.width else []
        if keys and all(type(key) is str for key in keys):
            yield Entry(entry.label, entry.role, sorted(keys), entry.key, entry.item)
            for position, (key, part) in enumerate(pairs):
                step = subscript(key, position)
                inner = Entry(entry.label + step, entry.role, part, entry.key, entry.item + step)
                yield from _split(inner, depth + 1)
            return
    yield entry


def _settings(look: Look) -> Iterator[Entry]:
    """Yields entries for the layers' attributes that are numbers, strings, bytes or None.

    There is one entry for each class and attribute: for example, ``Dropout.p`` lists the rates of
    all dropout layers. Layers whose attributes are already in the look are left out. A last entry
    holds the ``training`` flags of all layers.
    """
    found: dict[tuple[type, str], list[Any]] = defaultdict(list)
    for layer in look.layers:
        if id(layer) not in look.owners:  # Module.__init__ has set torch's attributes first
            for name, value in islice(vars(layer).items(), len(MODULE_ATTRIBUTES), None):
                if name.startswith("fp8") and is_fp8_layer(layer):  # each forward pass sets it
                    continue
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

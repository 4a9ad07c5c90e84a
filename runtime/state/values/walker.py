"""Fingerprints any Python value, to tell later whether it is the same, changed or unknown.

A :class:`Walker` *reads* a value: it walks through the value's parts and returns a
:class:`Reading`, which has their hash (the *digest*).  A tensor contributes a *sample*, a few of
its elements, which may arrive from a GPU later.

There are two limits.  The *budget* applies to each value, and a value that exceeds it is read only
in part.  The *allowance* limits the work for all values together.  One value may use half of what
remains of it, and a value that needs more is *left out*: its reading says nothing about it.

The walker runs none of the script's code, such as ``__eq__``, ``__len__`` or a property.  It
advances no iterator, keeps no tensor alive, and waits for no GPU.
"""

from __future__ import annotations

import array
import io
import itertools
import marshal
import sys
from argparse import Namespace
from collections import UserDict, UserList
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from enum import Enum, Flag, auto
from pathlib import PurePath
from types import FunctionType, GeneratorType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
import xxhash
from torch.nn import Module

from ftrain.checkpoint.formats.codec import is_plain
from ftrain.checkpoint.formats.value_types import DICTS, dict_base
from ftrain.checkpoint.scatter import memory_at
from ftrain.runtime.script.budget import (
    ATOMS_PER_UNIT,
    BYTES_PER_UNIT,
    TENSOR_UNITS,
    Budget,
)
from ftrain.runtime.script.functions import CODE, Globals, closure_scope, code_name, parts_of_code
from ftrain.runtime.script.lazy_imports import is_unresolved
from ftrain.runtime.script.modules import globals_of, is_scripts
from ftrain.runtime.script.objects import (
    ATOMS,
    CONTAINERS,
    GENERATORS,
    MODULE_ATTRIBUTES,
    Identity,
    attributes,
    class_name,
    classes,
    defines,
    generator_state,
    is_atom,
    is_loader,
    items,
    module_of,
    packages_of,
    source_of,
)
from ftrain.runtime.script.positions import COUNTED, is_waiting
from ftrain.runtime.state.values.samples import Sample, has_memory, is_sampled_whole
from ftrain.runtime.state.values.watch import (
    UnwatchableError,
    View,
    item_views,
    view_attributes,
    view_module,
)

_RESTORED = ("TrainerState", "TrainerControl")  # of Trainer and Lightning, by their adapters
_STEPS_MODULE = "ftrain.runtime.step.shared_steps"
_NUMBERS = ATOMS - {str, bytes}
_ATOMS_PER_ITEM = 16  # they are read in C
_BUDGET = Budget(items=512, nbytes=1 << 18)
_UNITS = 1 << 20  # for the values of one call, unless the caller has an allowance
_DEPTH_MAX = 32  # whatever the budget allows, since reading is recursive
_ADDRESS_MIN = 1 << 40
_CLASSES_MAX = 1024
_readers: dict[int, tuple[type, Callable[[Walker, Any, int], None]]] = {}  # by the class's id
_ARRAY_SAMPLE = 1024  # elements of an array that is over the budget
_File = io.IOBase.__mro__[1]  # a check against the abstract class would call a metaclass
_SCALARS: dict[type, Callable[[Any], Any]] = {
    int: int.__index__,
    float: float.hex,
    complex: complex.__repr__,
    str: str.__str__,
    bytes: bytes.__bytes__,
    range: repr,
    torch.dtype: str,
    itertools.count: itertools.count.__repr__,
    PurePath: PurePath.__str__,
    np.generic: np.generic.tobytes,
}


class _TooLargeError(Exception):
    """Aborts the reading of a value that needs too much of the allowance, so it is left out."""


class Change(Enum):
    """How a value compares with an earlier reading of it."""

    SAME = auto()
    CHANGED = auto()
    UNKNOWN = auto()  # what was read is the same, but that was not all


class Holds(Flag):
    """Flags for the kinds of content that a reading found, and for what it could not read."""

    NOTHING = 0
    FLOATS = auto()
    TEXT = auto()
    ARRAYS = auto()  # or tensors
    GENERATORS = auto()  # of random numbers
    SAMPLED = auto()  # an array or a tensor of which it has only some elements
    UNREAD = auto()  # more than the budget allows
    ITERATORS = auto()  # whose position can't be read
    INTEGERS = auto()  # or booleans
    LAZY_IMPORT = auto()  # one that is not resolved yet


@dataclass(slots=True, eq=False)
class Reading:
    """The fingerprint of a value at one time.

    Two readings are equal (``==``) if :meth:`compare` returns SAME.
    """

    host_digest: int = 0  # of all but the tensors' samples
    holds: Holds = Holds.NOTHING
    marks: list[object] = field(default_factory=list)  # identities, and torch's counts of writes
    # The marks of the tensors that were read whole, whose digest shows any change of their values.
    writes: list[object] = field(default_factory=list)
    sample: Sample | None = None
    span: slice | None = None  # its tensors in the sample
    units: int = 0  # of work that it took
    left_out: bool = False  # the allowance did not suffice, so nothing is known
    has_objects: bool = False  # its digest depends on whose they are, and on which are skipped

    @property
    def digest(self) -> int:
        """The hash of all that was read, including the tensors' samples.  It may wait for a GPU.

        Equal values have equal digests in any process.
        """
        if self.sample is None or self.span is None:
            return self.host_digest
        return xxhash.xxh3_64_intdigest(self.sample.of(self.span), self.host_digest)

    @property
    def ready(self) -> bool:
        """Whether :attr:`digest` can be read without waiting for a GPU."""
        return self.sample is None or self.sample.ready

    def compare(self, later: Reading, *, wait: bool = True, by_value: bool = False) -> Change:
        """Return whether the value has changed between this reading and a ``later`` one.

        Writing to a tensor or replacing it counts as a change.  With ``by_value`` it does not, if
        the tensor was read whole, has the same elements, and is not trained.

        Both readings must come from the same process.  The result is UNKNOWN in these cases:

        - Either reading was left out, or this one is of an unresolved lazy import.
        - No difference was found, but a part was over the budget or is an unreadable iterator.
        - No difference was found so far, ``wait`` is False, and a sample is still on a GPU.
        """
        if self.left_out or later.left_out or self.holds is Holds.LAZY_IMPORT:
            return Change.UNKNOWN
        if self.host_digest != later.host_digest or self.marks != later.marks:
            return Change.CHANGED
        if not by_value and self.writes != later.writes:
            return Change.CHANGED
        if not (wait or (self.ready and later.ready)):
            return Change.UNKNOWN
        if self.digest != later.digest:
            return Change.CHANGED
        unread = (self.holds | later.holds) & (Holds.UNREAD | Holds.ITERATORS)
        return Change.UNKNOWN if unread else Change.SAME

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Reading) and self.compare(other) is Change.SAME


class Walker:
    """Reads values, and returns a :class:`Reading` (a fingerprint) of each.

    It looks into containers, torch modules, optimizers, dataclasses, namespaces, objects with a
    ``state_dict``, and the script's own objects, functions, classes and Python modules.  For any
    other object, such as a file or a logger, it records only the class and the identity.

    Args:
        skipped: the ids of objects that are not read, such as those that a restore writes to.
        budget: the limits on ``items``, ``nbytes``, ``elements`` and ``depth`` for each value.
        ignored: returns True for a tensor that should not be read.
        by_identity: replacing a tensor with an equal one counts as a change.  Turn it off for a
            ``state_dict``, which may make new tensors at each call.
        follows_code: also read the script's closures and globals, and the plain attributes of its
            classes and torch modules.
        kept: the attributes and variables that are not read, because ``ftrain.keep`` saves them.
            Each is ``(id(its object), name)`` or ``(its scope, name)``.
        allowance: the walker subtracts the cost of each reading from ``allowance.work``.  With
            None, each call of :meth:`of` or :meth:`of_each` gets a fresh default allowance.
    """

    def __init__(
        self,
        skipped: Collection[int],
        budget: Budget = _BUDGET,
        *,
        ignored: Callable[[torch.Tensor], bool] = lambda _: False,
        by_identity: bool = True,
        follows_code: bool = False,
        kept: Collection[tuple[object, str]] = (),
        allowance: Budget | None = None,
    ) -> None:
        self._skipped, self._budget, self._ignored = skipped, budget, ignored
        self._by_identity, self._follows_code, self._kept = by_identity, follows_code, kept
        self.generators: set[int] = set()  # the ids of those that it has read; see source_of()
        self.unresolved: set[tuple[object, str]] = set()  # the lazy imports that it has passed over
        self._depth_max = min(budget.depth, _DEPTH_MAX)
        self._is_shared = allowance is not None
        self._allowance = allowance or Budget(work=_UNITS)
        self._tensors: list[torch.Tensor] = []
        self._readings: dict[int, tuple[Any, Reading]] = {}  # since the last sample, by id

    def of(self, value: Any) -> Reading:
        """Return the reading of one value."""
        return self.of_each([value])[0]

    def of_each(self, values: Iterable[Any]) -> list[Reading]:
        """Return a reading of each value.

        Each value has its own budget.  The tensors of all values are sampled together.
        """
        self._tensors, self._readings = [], {}
        if not self._is_shared:
            self._allowance.work = _UNITS
        with torch._C.DisableTorchFunction():
            readings = list(map(self.start, list(values)))
        self.take_sample()
        return readings

    def start(self, value: Any) -> Reading:
        """Read ``value`` and return its reading, but put off sampling its tensors.

        Call :meth:`take_sample` afterwards, which completes all such readings at once.  The work is
        subtracted from the allowance, and a value that needs too much is left out.  Call this
        method under ``torch._C.DisableTorchFunction()``.
        """
        self._units_max = self._allowance.work_for_one_value()
        if id(value) not in self._readings:
            self._readings[id(value)] = value, self._read(value)
        reading = self._readings[id(value)][1]
        if reading.units > self._units_max:
            reading = Reading(holds=Holds.UNREAD, units=self._units_max, left_out=True)
        self._allowance.work -= reading.units
        return reading

    def take_sample(self) -> None:
        """Complete the readings that :meth:`start` has returned since the previous call.

        This samples all of their tensors together, and attaches the sample to the readings.
        """
        tensors, self._tensors, self._seen = self._tensors, [], dict[int, object]()
        readings, self._readings = self._readings, {}
        sample = Sample(tensors, self._budget.elements) if tensors else None
        for _, reading in readings.values():
            reading.sample = sample if reading.span is not None else None

    def views_of(self, value: Any) -> tuple[View, ...]:
        """Return *views* for ``value``: functions that list its direct items or attributes.

        A ``Watch`` (``watch.py``) calls them to notice that a part was replaced, which is cheaper
        than a new reading.  The views do not list closures or a function's globals.

        Returns () if ``value`` is in the walker's ``skipped`` ids, or has no parts, like a file.
        Raises UnwatchableError if views would not show a change, as for a tensor.
        """
        if id(value) in self._skipped:
            return ()
        reader = _known_reader(kind := type(value))
        if reader is Walker._container:
            return item_views(value) + (view_attributes,) * _has_own_attributes(kind)
        if reader is Walker._code:
            return (view_method,) if kind is MethodType else ()
        if reader not in _VIEWS:
            raise UnwatchableError
        return _VIEWS[reader]

    def _read(self, value: Any) -> Reading:
        self._reading, self._parts, self._seen = (reading := Reading()), list[Any](), {}
        self._items, self._bytes = self._budget.items, self._budget.nbytes
        first = len(self._tensors)
        try:
            self._add(value, 0)
        except _TooLargeError:
            del self._tensors[first:]
            return reading
        # Version 2 writes equal values as equal bytes, whichever of them are the same object.
        reading.host_digest = xxhash.xxh3_64_intdigest(marshal.dumps(self._parts, 2))
        reading.span = slice(first, len(self._tensors)) if first < len(self._tensors) else None
        return reading

    def _spend(self, units: int) -> None:
        self._reading.units += units
        if self._reading.units > self._units_max:
            raise _TooLargeError

    def _affordable(self) -> int:
        """Return the most items or attributes that the walker should fetch from one object.

        Reading that many already exceeds the work that the current value may still use.  The value
        is then left out, so fetching more would be wasted.
        """
        return (self._units_max - self._reading.units + 1) * ATOMS_PER_UNIT

    def _attributes(self, value: Any) -> dict[str, Any]:
        held = attributes(value, self._affordable())
        self._spend(len(held) // ATOMS_PER_UNIT)
        return held

    def _add(self, value: Any, depth: int) -> None:
        kind = type(value)
        self._spend(1)
        self._items -= 1
        if value is None:
            self._parts.append(value)
        elif kind is int or kind is bool or kind is float:
            self._parts.append(value)
            self._reading.holds |= Holds.FLOATS if kind is float else Holds.INTEGERS
        elif kind is str or kind is bytes:
            self._text(value)
        elif id(value) in self._skipped or id(value) in self._seen:
            self._parts.append(...)
            self._reading.has_objects = True
        elif depth > self._depth_max:
            self._reading.holds |= Holds.UNREAD
        else:
            _known_reader(kind)(self, value, depth + 1)

    def _open(self, value: Any, parts: Any, depth: int) -> None:
        """Add ``parts``, the contents of ``value``, to the reading.

        ``value`` is first marked as seen, so that a part that refers back to it causes no cycle.
        """
        self._seen[id(value)] = value
        self._add(parts, depth)

    def _all(self, values: list[Any], depth: int) -> None:
        kinds = set(map(id, map(type, values if values and is_atom(values[0]) else values[:1])))
        is_text = kinds == {id(str)} and sum(map(len, values)) <= self._bytes
        if is_text or kinds <= _NUMBER_IDS:
            self._items -= len(values) // _ATOMS_PER_ITEM
            if is_text:
                self._take_bytes(sum(map(len, values)))
            for kind in kinds:
                self._reading.holds |= _HOLDS[kind]
            self._parts.append(values)
            return
        for value in values:
            if self._items <= 0:
                self._reading.holds |= Holds.UNREAD
                return
            self._add(value, depth)

    def _take_bytes(self, nbytes: int) -> None:
        self._bytes -= nbytes
        self._spend(nbytes // BYTES_PER_UNIT)

    def _container(self, value: Any, depth: int) -> None:
        count, shown = items(value, min(max(1, self._items) * _ATOMS_PER_ITEM, self._affordable()))
        self._spend(len(shown) // ATOMS_PER_UNIT)
        self._reading.has_objects |= id(type(value)) not in _CONTAINER_IDS
        self._parts.append(count)
        if count > len(shown):
            self._reading.holds |= Holds.UNREAD
        # The order of a set's members depends on the process.
        if issubclass(type(value), set | frozenset):
            plain = count == len(shown) and set(map(id, map(type, shown))) <= _ATOM_IDS
            if plain:  # each member is encoded whole, and sorted
                self._spend(count // 4 + sum(map(sys.getsizeof, shown)) // BYTES_PER_UNIT)
            self._parts.append(plain and sorted(marshal.dumps(one, 2) for one in shown))
            self._reading.marks += () if plain else map(id, shown)
            return
        self._seen[id(value)] = value
        if issubclass(type(value), DICTS) and (base := dict_base(value)):
            holds = self._reading.holds
            keys = list(itertools.islice(base.keys(value), len(shown)))
            if keys and all(type(key) is int and key > _ADDRESS_MIN for key in keys):
                # These keys seem to come from id(), so another process has different ones.
                self._reading.marks += keys
            else:
                self._all(keys, depth)
            self._reading.holds = holds | (self._reading.holds & _OF_KEYS)
        self._all(shown, depth)
        if _has_own_attributes(type(value)) and (held := self._attributes(value)):
            self._add(self._unkept(id(value), held), depth)
        # A container is read wherever it occurs, since a restored copy may not be shared as it was.
        del self._seen[id(value)]

    def _text(self, value: str | bytes) -> None:
        self._reading.holds |= Holds.TEXT
        shown = value[: max(self._bytes, _ARRAY_SAMPLE)]
        self._take_bytes(len(shown))
        self._parts += (len(value), shown)
        # A string can't change, only be replaced, so its id stands for the unread rest.
        if len(shown) < len(value):
            self._reading.holds |= Holds.SAMPLED
            self._reading.marks.append(id(value))

    def _scalar(self, value: Any, depth: int) -> None:
        base = next(one for one in _SCALARS if issubclass(type(value), one))
        if base is str or base is bytes:  # of a subclass, which is read whole
            self._spend(vars(base)["__len__"](value) // BYTES_PER_UNIT)
        self._parts.append(_SCALARS[base](value))
        if issubclass(type(value), float | np.floating):
            self._reading.holds |= Holds.FLOATS
        elif issubclass(type(value), int | np.integer):
            self._reading.holds |= Holds.INTEGERS

    def _member(self, value: Any, depth: int) -> None:
        self._parts.append(str(attributes(value).get("_name_")))

    def _tensor(self, tensor: torch.Tensor, depth: int) -> None:
        if self._ignored(tensor):
            return
        reading = self._reading
        self._spend(TENSOR_UNITS)
        self._tensors.append(tensor)
        self._parts.append(type(tensor) is not torch.Tensor and tensor.requires_grad)
        reading.holds |= Holds.ARRAYS
        is_whole = self._add_elements(tensor) or is_sampled_whole(tensor, self._budget.elements)
        version = 0 if tensor.is_inference() else tensor._version
        marks = (version, self._by_identity and Identity(tensor))
        if is_whole and not (tensor.requires_grad or type(tensor) is torch.nn.Parameter):
            reading.writes += marks
            reading.marks.append(tensor.dtype)  # zeros of two types may have the same bytes
        else:
            reading.marks += marks

    def _add_elements(self, tensor: torch.Tensor) -> bool:
        """Hash a tensor that is too large for its sample, if possible.  Returns whether it did."""
        reading = self._reading
        plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) and is_plain(tensor)
        partly = Holds.NOTHING if tensor.is_meta else Holds.SAMPLED  # a meta tensor has no values
        if not (plain and not tensor.is_mkldnn and tensor.is_contiguous()):
            reading.holds |= partly
            return False
        self._parts.append(tuple(tensor.shape))
        if tensor.numel() <= self._budget.elements:
            return False
        if tensor.is_cpu and tensor.nbytes <= self._bytes and has_memory(tensor):
            self._take_bytes(tensor.nbytes)
            self._parts.append(xxhash.xxh3_64_digest(memory_at(tensor.data_ptr(), tensor.nbytes)))
            return True
        reading.holds |= partly
        return False

    def _array(self, value: Any, depth: int) -> None:
        array = np.asarray(value)
        self._reading.holds |= Holds.ARRAYS
        self._parts.append(array.shape)
        # The bytes of these arrays are addresses or include arbitrary padding, so items are read.
        if array.dtype.hasobject or array.dtype.isalignedstruct:
            self._add(array.flat[: max(1, self._items) + 1].tolist(), depth)
        elif not array.flags.writeable and issubclass(type(value), np.memmap):
            self._reading.marks.append(Identity(value))  # reading it would wait for a disk
        elif array.nbytes <= self._bytes:
            self._take_bytes(array.nbytes)
            self._parts.append(xxhash.xxh3_64_digest(array.tobytes()))
        else:
            self._reading.holds |= Holds.UNREAD if array.flags.writeable else Holds.SAMPLED
            self._reading.marks.append(Identity(value))
            if not issubclass(type(value), np.memmap):
                sampled = min(array.size, 2 * _ARRAY_SAMPLE)
                self._spend(sampled // ATOMS_PER_UNIT + sampled * array.itemsize // BYTES_PER_UNIT)
                self._parts.append(array.flat[:: array.size // _ARRAY_SAMPLE | 1].tobytes())

    def _buffer(self, value: Any, depth: int) -> None:
        self._array(np.frombuffer(value, np.uint8), depth)

    def _generator(self, value: Any, depth: int) -> None:
        self._spend(TENSOR_UNITS)
        self._reading.holds |= Holds.GENERATORS
        self.generators.add(id(source_of(value)))
        self._parts.append(generator_state(value))

    def _iterator(self, value: Any, depth: int) -> None:
        if module_of(type(value)) == _STEPS_MODULE:  # session.steps() stands for its generator
            value = value._steps
        kind = type(value)
        self._reading.has_objects = True
        if any(kind is one for one in COUNTED):
            self._parts.append(value.__length_hint__())
        elif kind is not GeneratorType or is_waiting(value):
            self._reading.holds |= Holds.ITERATORS

    def _module(self, module: Module, depth: int) -> None:
        """Add a torch module's parameters, buffers and submodules to the current reading.

        These don't count against the budget's limit on items, because a model has too many.  Plain
        attributes are read only if the walker was created with ``follows_code=True`` and the
        module's class comes from the script or from torchmetrics.
        """
        held, kind = self._unkept(id(module), self._attributes(module)), type(module)
        self._seen[id(module)] = module
        self._items += 1
        for key in ("_parameters", "_buffers", "_modules"):
            parts = held.get(key, {})  # TorchScript has wrappers of its own
            for _, part in dict.items(parts) if issubclass(type(parts), dict) else parts.items():
                self._items += 1
                self._add(part, depth)
        if self._follows_code and (
            is_scripts(module_of(kind)) or "torchmetrics" in packages_of(kind)
        ):
            self._all(
                [value for name, value in held.items() if name not in MODULE_ATTRIBUTES], depth
            )

    def _optimizer(self, optimizer: Any, depth: int) -> None:
        held = self._attributes(optimizer)
        if (inner := held.get("optimizer", held.get("_optimizer"))) is not None:  # a wrapper
            self._open(optimizer, inner, depth)
        else:
            state = items(held.get("state"), self._budget.items)[1]
            self._open(optimizer, (held.get("param_groups"), state), depth)

    def _object(self, value: Any, depth: int) -> None:
        self._reading.has_objects = True
        held = self._unkept(id(value), self._attributes(value))
        held.pop("_opt_called", None)  # a scheduler's mark on a framework's wrapped optimizer
        self._parts.append(class_name(type(value)))
        self._open(value, (held, type(value)) if self._follows_code else held, depth)

    def _code(self, value: Any, depth: int) -> None:
        self._parts.append(code_name(value))
        if self._follows_code and (parts := parts_of_code(value)):
            self._spend(len(parts) // ATOMS_PER_UNIT)
            owner = closure_scope(value) if type(value) is FunctionType else id(value)
            self._open(value, list(self._unkept(owner, parts).values()), depth)

    def _globals(self, value: Any, depth: int) -> None:
        self._parts.append(name := str(globals_of(value).get("__name__")))
        if self._follows_code and is_scripts(name):
            self._add(Globals(globals_of(value)), depth)

    def _namespace(self, value: Globals, depth: int) -> None:
        """Add the global variables in ``value`` to the current reading, unless it has them already.

        Names that begin with ``_``, unresolved lazy imports, and variables that ``ftrain.keep``
        saves are not read.
        """
        if id(held := value.variables) not in self._skipped and id(held) not in self._seen:
            self._spend(len(held) // ATOMS_PER_UNIT)
            public = {name: part for name, part in list(held.items()) if name[:1] != "_"}
            module = held.get("__name__")
            for name in [name for name, part in public.items() if is_unresolved(part)]:
                self.unresolved.add((module, name))
                del public[name]
            self._open(held, self._unkept(module, public), depth)

    def _unkept(self, owner: object, parts: dict[str, Any]) -> dict[str, Any]:
        kept = self._kept
        return {k: v for k, v in parts.items() if (owner, k) not in kept} if kept else parts

    def _handle(self, value: Any, depth: int) -> None:
        self._reading.has_objects = True
        self._parts.append(class_name(type(value)))
        if is_unresolved(value):
            self._reading.holds |= Holds.LAZY_IMPORT
        try:
            self._reading.marks.append(Identity(value))
        except TypeError:  # it has no weak references; keep a number, or another may get its id
            is_number = module_of(type(value)) in ("datetime", "decimal", "fractions")
            self._reading.marks.append((id(value), is_number and value))


_NUMBER_IDS, _ATOM_IDS = set(map(id, _NUMBERS)), set(map(id, ATOMS))
_CONTAINER_IDS = set(map(id, CONTAINERS))
_HOLDS = {id(type(None)): Holds.NOTHING, id(float): Holds.FLOATS, id(str): Holds.TEXT}
_HOLDS |= {id(int): Holds.INTEGERS, id(bool): Holds.INTEGERS}
_OF_KEYS = ~(Holds.TEXT | Holds.INTEGERS)
_VIEWS: dict[object, tuple[View, ...]] = {
    Walker._object: (view_attributes,),
    Walker._globals: (view_module,),
    Walker._member: (),  # it lives as long as its class
    Walker._handle: (),
}


def _known_reader(kind: type) -> Callable[[Walker, Any, int], None]:
    if (known := _readers.get(id(kind))) is None:
        if len(_readers) > _CLASSES_MAX:  # a script may create a class in each step
            _readers.clear()
        known = _readers[id(kind)] = kind, _reader(kind)
    return known[1]


def _reader(kind: type) -> Callable[[Walker, Any, int], None]:
    readers: tuple[tuple[Any, Callable[[Walker, Any, int], None]], ...] = (
        (Enum, Walker._member),
        (tuple(_SCALARS), Walker._scalar),
        (CONTAINERS, Walker._container),
        (torch.Tensor, Walker._tensor),
        (np.ndarray, Walker._array),
        ((bytearray, array.array), Walker._buffer),
        (GENERATORS, Walker._generator),
        (Module, Walker._module),
        (torch.optim.Optimizer, Walker._optimizer),
        (CODE, Walker._code),
        (ModuleType, Walker._globals),
        (Globals, Walker._namespace),
        (_File, Walker._handle),
    )
    bases = set(map(id, classes(kind)))  # issubclass() would ask the metaclass of an abstract base
    for listed, reader in readers:
        if not bases.isdisjoint(map(id, listed if type(listed) is tuple else [listed])):
            return reader
    if holds_state(kind):
        return Walker._object
    return Walker._iterator if defines(kind, "__next__") else Walker._handle


def _has_own_attributes(container: type) -> bool:
    return id(container) not in _CONTAINER_IDS and is_scripts(module_of(container))


def holds_state(kind: type, is_own: Callable[[str], bool] = is_scripts) -> bool:
    """Whether the walker should read the attributes of instances of the class ``kind``.

    False for ftrain's and tqdm's classes, and for a data loader, whose position is in its iterator.
    Otherwise True for:

    - Namespaces, ``UserDict``, ``UserList``, most dataclasses, and classes with a ``state_dict``.
    - Classes for which ``is_own(module name)`` is true: by default, the script's own classes.
    """
    bases = set(map(id, classes(kind)))
    if is_loader(kind) or not packages_of(kind).isdisjoint({"ftrain", "tqdm"}):
        return False
    if not bases.isdisjoint(map(id, (SimpleNamespace, Namespace, UserDict, UserList))):
        return True
    is_record = defines(kind, "__dataclass_fields__") and class_name(kind) not in _RESTORED
    return is_record or defines(kind, "state_dict") or is_own(module_of(kind))


def view_method(method: MethodType) -> Collection[Any]:
    """Return ``(method.__func__,)``, or () if that is not a Python function.

    A ``Watch`` (``watch.py``) calls this to notice that a bound method now has another function.
    The method's digest depends on that function's name.
    """
    return (method.__func__,) if type(method.__func__) is FunctionType else ()

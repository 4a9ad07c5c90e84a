"""Finds the *parts* of a script's data, and saves and restores their state.

The parts are the object given to ``Session(data=...)`` and the loaders, samplers, datasets and
transforms nested in it.  Each is named by its attribute path, such as ``data.sampler``.  A part's
*own generators* are the random number generators among its attributes.  The *global generators* are
those of torch, NumPy and ``random``.  A *cursor* is a saved state that says how far an iteration
has come.  A part from a streaming library, such as LitData, is saved through an adapter, its
``LibraryState`` (``libraries/``).  *Encoded* values are serialized to bytes.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from types import ModuleType
from typing import Any, Literal

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, Sampler

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.checkpoint.formats.value_types import DICTS
from ftrain.comms.errors import StateError
from ftrain.runtime.script.budget import Budget
from ftrain.runtime.script.guesses import Rules
from ftrain.runtime.script.put_back import put_back
from ftrain.runtime.script.walk import Walk, id_of_value
from ftrain.runtime.state.data.kept_attributes import KeptAttributes
from ftrain.runtime.state.data.libraries import library_state
from ftrain.runtime.state.data.libraries.base import LibraryState
from ftrain.runtime.state.data.sampling import from_torchdata
from ftrain.runtime.state.random_state import (
    GENERATORS,
    encoded_random_state,
    generator_state,
    is_generator,
    mix,
    random_state,
    seed_generator,
    set_generator_state,
    set_random_state,
)

Encoded = dict[str, bytes]
"""Values by name.  Encoding copies them and makes them comparable."""

# A changed attribute is part of every snapshot, so it must be small.
_ATTRIBUTE_BUDGET = Budget(items=100_000)


class DataParts:
    """The parts of ``data`` by attribute path, with methods that save and restore their state.

    A part's ``state_dict`` is assumed to include the parts inside it, so their ``state_dict``
    methods are not called.  The parts inside torchdata's StatefulDataLoader are saved separately
    all the same, because that loader's state is not used between epochs.  With
    ``root_state=False``, the ``state_dict`` of ``data`` itself is ignored.
    """

    def __init__(self, data: Any, *, root_state: bool = True) -> None:
        self.parts = _find_parts(data)  # outermost first
        self.libraries = {
            name: state for name, part in self.parts.items() if (state := library_state(part))
        }
        self._find_states(set() if root_state else {"data"})
        self.kept = KeptAttributes(self.parts)
        self._generators: dict[str, tuple[Any, str]] = {}
        self.find_generators()
        self._attributes = {
            f"{name}.{key}": (part, key, encode_tree(value))
            for name, part in self.parts.items()
            if _decides_order(part) and not has_state(part)
            if not (name in self.libraries and hasattr(part, "state_dict"))
            for key, value in _vars(part).items()
            if _is_counter_or_indices(value)
        }

    def _find_states(self, ignored: set[str]) -> None:
        self.stateful: dict[str, Any] = {}  # saved through their own state_dict
        self._saved_libraries: dict[str, LibraryState] = {}
        self.has_stateful_loader = False
        owners: tuple[str, ...] = ()
        for name, part in self.parts.items():
            library = self.libraries.get(name)
            if name in ignored or not (library or has_state(part)):
                continue
            self.has_stateful_loader |= isinstance(part, DataLoader)
            own = getattr(part, "state_dict", None)
            if own is not None and name.startswith(owners):
                continue
            if library is None:
                self.stateful[name] = part
            else:
                self._saved_libraries[name] = library
            if own is not None and not (isinstance(part, DataLoader) and from_torchdata(own)):
                owners += (f"{name}.",)
        self.stateful_loaders = [
            k for k, one in self.stateful.items() if isinstance(one, DataLoader)
        ]

    def ignore_loader_states(self) -> None:
        """Stops saving and loading the ``state_dict`` of the parts that are DataLoaders.

        The samplers and datasets inside those loaders are saved directly instead.
        """
        self._find_states({k for k, one in self.parts.items() if isinstance(one, DataLoader)})

    def own_states(self) -> list[str]:
        """Returns the attribute paths of the parts that are saved by calling their ``state_dict``.

        It omits streaming libraries' parts, and torchdata's loader and samplers.  (That loader only
        collects the states of the parts inside it.)
        """
        return [name for name, one in self.stateful.items() if not from_torchdata(one.state_dict)]

    def can_reread(self) -> bool:
        """Returns whether iterating the data again would start from the beginning of the epoch.

        It is False if a part may remember how far it was read: the part is an iterator, holds one,
        or has a ``state_dict`` that may be a cursor.
        """
        for name, part in self.parts.items():
            library = self.libraries.get(name)
            if library is not None and hasattr(part, "state_dict") and not library.rereads:
                return False
            held = () if isinstance(part, DataLoader) else _vars(part).values()
            if any(isinstance(one, Iterator) for one in (part, *held)):
                return False
        return not self.own_states()

    def set_epoch(self, epoch: int, *, libraries: bool = True) -> None:
        """Calls ``set_epoch(epoch)`` on the parts that have that method, innermost first.

        A wrapper is called later, so it can override the epoch of the part inside it.  The dataset
        of a streaming library's own loader is skipped, because that loader sets its epoch.  With
        ``libraries=False``, all parts from streaming libraries are skipped.
        """
        # A library's own loader counts the epochs of its dataset, and LitData's begins with 1.
        counted = {f"{k}.dataset" for k in self.libraries if isinstance(self.parts[k], DataLoader)}
        for name, part in reversed(self.parts.items()):
            wanted = name not in self.libraries or (libraries and name not in counted)
            if wanted and callable(getattr(part, "set_epoch", None)):
                part.set_epoch(epoch)

    def save(self, *, loaders: bool = True) -> dict[str, Encoded]:
        """Returns the encoded state that decides what a new iterator yields, for :meth:`restore`.

        - ``random``: the states of the global generators and of the parts' own.
        - ``states``: the parts' ``state_dict`` results.  With ``loaders=False``, DataLoaders and
          streaming libraries are left out.
        - ``attributes``: the counters and index lists that have changed in samplers and streams.
        - ``kept``: the attributes that the script has marked with ``ftrain.keep``, if any.
        """
        generators, states = self.random(), self.states(loaders=False)
        for name in self.stateful_loaders if loaders else ():
            loader = self.stateful[name]
            states[name] = encode_tree({} if _starts_afresh(loader) else loader.state_dict())
        for name, library in self._saved_libraries.items() if loaders else ():
            states[name] = encode_tree(library.start())
        saved = {"random": generators, "states": states, "attributes": self.attributes()}
        return saved | {"kept": kept} if (kept := self.kept.save()) else saved

    def restore(self, saved: Mapping[str, Encoded]) -> None:
        """Restores the parts and the global generators from ``saved``, a :meth:`save` result."""
        self.set_attributes(saved["attributes"])
        self.kept.restore(saved.get("kept", {}))
        self.set_states(saved["states"])
        self.set_random(saved["random"])

    # ---- state_dict

    def states(self, *, loaders: bool = True) -> Encoded:
        """Returns the encoded ``state_dict`` of the parts, by attribute path.

        A streaming library's part gives its cursor, if it has one.  ``loaders=False`` leaves out
        DataLoaders and streaming libraries, because a loader's ``state_dict()`` may start an
        iterator.  Raises StateError if a state can't be encoded.
        """
        found = {}
        for name, part in self.stateful.items():
            if loaders or name not in self.stateful_loaders:
                try:
                    found[name] = encode_tree(part.state_dict())
                except StateError as error:
                    where = f"{type(part).__name__}.state_dict() ({name})"
                    raise StateError(f"{where} can't be saved: {error}") from None
        for name, library in self._saved_libraries.items() if loaders else ():
            if library.has_cursor:
                found[name] = encode_tree(library.state())
        return found

    def set_states(self, states: Encoded) -> None:
        """Loads each encoded ``state_dict`` in ``states`` into its part, innermost part first.

        ``states`` is keyed by attribute path, as :meth:`states` returns it.
        """
        for name, part in reversed(self.parts.items()):
            if name not in states:
                continue
            if name in self._saved_libraries:
                self._saved_libraries[name].load(decode_tree(states[name]))
            elif name in self.stateful:
                part.load_state_dict(decode_tree(states[name]))

    # ---- streaming libraries

    def after_draw(self) -> None:
        """Tells each streaming library's adapter that the training loop has drawn a batch.

        From then on the adapter saves the running iterator's cursor, and not its starting state.
        """
        for library in self._saved_libraries.values():
            library.after_draw()

    def use_stand_in(self, part: Any, stand_in: Any) -> None:
        """Makes the streaming dataset ``part`` save and load the cursor of ``stand_in``.

        ``stand_in`` is a stream of the samples that were unread at a resize.  The loader reads it
        for the rest of that epoch.  Passing None goes back to the cursor of ``part`` itself.
        """
        for library in self.libraries.values():
            if library.part is part:
                library.stand_in = stand_in

    def seed_libraries(self, seed: int, epoch: int) -> None:
        """Seeds the generators that streaming libraries would otherwise seed from the clock."""
        for number, library in enumerate(self.libraries.values()):
            library.seed(mix(seed, number), epoch)

    @property
    def collective(self) -> bool:
        """Whether a streaming library's new iterator waits for other ranks to create theirs.

        All ranks must then create the same iterators.
        """
        return any(library.collective for library in self.libraries.values())

    def reason(self, kind: Literal["slow", "inexact", "unrepeatable"]) -> str:
        """Returns the text for a warning that a streaming library resumes slowly or inexactly.

        The text is from the first library that has the problem ``kind``, or "" if none has it:

        - "slow": a restart has to read the epoch again from its start.
        - "inexact": the library's cursor does not resume at exactly the next sample.
        - "unrepeatable": even reading the epoch again does not give the same samples.
        """
        return next(filter(None, (getattr(one, kind) for one in self.libraries.values())), "")

    # ---- samplers and streams without state_dict

    def attributes(self) -> Encoded:
        """Returns the encoded counters and index lists of samplers and iterable datasets, by path.

        They are saved because they decide the order in a part that has no ``state_dict``.  An
        example is a list that a sampler shuffles in place.  Only those that have changed since this
        ``DataParts`` was created are returned.
        """
        return {
            name: encoded
            for name, (part, key, initial) in self._attributes.items()
            if _is_counter_or_indices(value := getattr(part, key, None))
            and (encoded := encode_tree(value)) != initial
        }

    def set_attributes(self, changed: Encoded) -> None:
        """Restores the counters and index lists of samplers and streams from ``changed``.

        ``changed`` is a result of :meth:`attributes`.  An attribute that is not in it goes back to
        the value that it had when this ``DataParts`` was created.
        """
        for name in (changed.keys() | self.attributes().keys()) & self._attributes.keys():
            part, key, initial = self._attributes[name]
            live, value = getattr(part, key, None), decode_tree(changed.get(name, initial))
            if isinstance(live, list):
                put_back(live, value)
            else:
                setattr(part, key, value)

    # ---- random number generators

    def find_generators(self) -> None:
        """Updates the stored list of the parts' own generators; ``set_epoch`` may create some."""
        self._generators = {
            f"{name}.{key}": (part, key)
            for name, part in self.parts.items()
            for key, value in _vars(part).items()
            if is_generator(value)
        }

    def generators(self) -> Encoded:
        """Returns the encoded states of the parts' own generators, by attribute path."""
        return {name: encode_tree(generator_state(one)) for name, one in self._live_generators()}

    def random(self) -> Encoded:
        """Returns the encoded states of the global generators and of the parts' own, by name."""
        return encoded_random_state() | self.generators()

    def set_random(self, states: Encoded) -> None:
        """Restores the global and the parts' own generators from ``states``.

        ``states`` is a result of :meth:`random`, or a subset.  Generators not in it stay unchanged.
        """
        if shared := {name: decode_tree(one) for name, one in states.items() if "." not in name}:
            set_random_state(random_state() | shared)
        for name, generator in self._live_generators():
            if name in states:
                set_generator_state(generator, decode_tree(states[name]))

    @contextmanager
    def keeping_random(self) -> Iterator[None]:
        """Restores the global generators and the parts' own generators when the block ends."""
        before = self.random()
        try:
            yield
        finally:
            self.set_random(before)

    def seed_generators(self, seed: int) -> None:
        """Seeds each of the parts' own generators with a different seed derived from ``seed``."""
        for number, (_, generator) in enumerate(self._live_generators()):
            seed_generator(generator, mix(seed, number))

    def seeded_generators(self, seeds: Mapping[str, int]) -> Encoded:
        """Returns the states that the parts' own generators would have if seeded with ``seeds``.

        Both mappings are keyed by the generator's name.  The generators themselves stay unchanged.
        """
        with self.keeping_random():
            for name, generator in self._live_generators():
                if name in seeds:
                    seed_generator(generator, seeds[name])
            return {name: one for name, one in self.generators().items() if name in seeds}

    def names_of(self, generator: Any) -> list[str]:
        """Returns the attribute paths at which the parts hold ``generator``; [] if none holds it.

        There may be several, because a loader and its sampler may share a generator.
        """
        return [name for name, one in self._live_generators() if one is generator]

    def _live_generators(self) -> Iterator[tuple[str, Any]]:
        for name, (part, key) in self._generators.items():
            if isinstance(generator := getattr(part, key, None), GENERATORS):
                yield name, generator


def has_state(part: Any) -> bool:
    """Whether ``part`` can be saved and loaded with ``state_dict()`` and ``load_state_dict``.

    It is False for an ``nn.Module``, whose state is not the data's, and for a ``state_dict`` that
    needs arguments.
    """
    if isinstance(part, torch.nn.Module):
        return False
    # The ``state_dict`` of Accelerate's loader raises if this option is off.
    if getattr(part, "use_stateful_dataloader", None) is False:
        return False
    if not all(callable(getattr(part, name, None)) for name in ("state_dict", "load_state_dict")):
        return False
    try:
        inspect.signature(part.state_dict).bind()
    except TypeError:
        # This ``state_dict`` must be told the position, which only the part's own loader knows.
        return False
    except ValueError:  # a method written in C may have no signature
        pass
    return True


def _starts_afresh(loader: Any) -> bool:
    """Returns whether ``loader`` is a StatefulDataLoader whose next iterator starts from scratch.

    An empty state can then be saved for it.  It is False for a loader that is not torchdata's, if a
    loaded state awaits the next iterator, or if running persistent workers hold a dataset that has
    a ``state_dict`` and is not from a streaming library.
    """
    if not from_torchdata(loader.state_dict) or loader.next_iter_state is not None:
        return False
    running = loader.persistent_workers and loader._iterator is not None
    return not (running and has_state(loader.dataset) and not library_state(loader.dataset))


def _vars(part: Any) -> Mapping[str, Any]:
    return {} if isinstance(part, type | ModuleType) else getattr(part, "__dict__", {})


def _find_parts(data: Any) -> dict[str, Any]:
    """Returns ``data`` and all parts nested in it by attribute path, parents first."""
    parts = {}
    walk = Walk([("data", data)], Budget(), identify=id_of_value, depth_first=True)
    for path, part in walk:
        if part is not None and not isinstance(part, type):
            parts[path] = part
            walk.add(_inner_parts(path, part))
    return parts


def _inner_parts(path: str, part: Any) -> Iterator[tuple[str, Any]]:
    """Yields ``(attribute path, object)`` for each part directly inside ``part``.

    These are attributes of ``part``, or items of its lists, tuples and dicts.  ``path`` is the
    attribute path of ``part`` itself.
    """
    is_librarys = library_state(part) is not None
    for name, value in _vars(part).items():
        if is_librarys and name.startswith("_"):
            continue
        if isinstance(part, DataLoader) and name == "_iterator":
            continue
        if type(value) in (list, tuple, *DICTS):
            items = value.values() if isinstance(value, DICTS) else value
            # Only the first item is examined: the container may hold millions of samples.
            if name in Rules.DATA_PART_LISTS or _is_part(next(iter(items), None)):
                yield from ((f"{path}.{name}.{number}", item) for number, item in enumerate(items))
        elif name in Rules.DATA_PARTS or _is_part(value):
            yield f"{path}.{name}", value


def _is_part(value: Any) -> bool:
    kind = type(value)
    if isinstance(value, torch.nn.Module):
        return False
    if isinstance(value, DataLoader | Dataset | Sampler) or hasattr(kind, "set_epoch"):
        return True
    yields = hasattr(kind, "__iter__") or hasattr(kind, "__getitem__")
    return yields and (hasattr(kind, "state_dict") or bool(Rules.DATA_PARTS & _vars(value).keys()))


def _decides_order(part: Any) -> bool:
    if isinstance(part, DataLoader) or not isinstance(part, Iterable):
        return False
    return isinstance(part, IterableDataset) or not hasattr(part, "__getitem__")


def _is_counter_or_indices(value: Any) -> bool:
    """Returns whether an attribute's ``value`` looks like a counter or a list of indices.

    Such attributes of a sampler or stream are saved.  It is True for an ``int``, and for a small
    container, array or CPU tensor of numbers or strings.  It is False for a bool, None and an empty
    container, because scripts often use those to mark a file as not yet opened.
    """
    pending, items = [value], 0
    while pending and items <= _ATTRIBUTE_BUDGET.items:
        one = pending.pop()
        if type(one) in (list, tuple, *DICTS):
            items += len(one)
            if items <= _ATTRIBUTE_BUDGET.items:
                pending.extend(one.items() if isinstance(one, DICTS) else one)
        elif type(one) is np.ndarray and one.dtype.kind in "iuf":
            items += one.size
        elif type(one) is torch.Tensor and one.is_cpu and one.layout is torch.strided:
            items += one.numel()
        elif type(one) is str:
            items += len(one) // 8
        elif type(one) not in (int, float, np.int64):
            return False
    return type(value) is int or (type(value) is not str and 0 < items <= _ATTRIBUTE_BUDGET.items)

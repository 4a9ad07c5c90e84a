"""The objects that a script's data is made of (loaders, samplers, datasets) and their state."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, Sampler

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.comms.errors import StateError
from ftrain.runtime.data.sampling import from_torchdata
from ftrain.runtime.state.random_state import mix, random_state, set_random_state

Encoded = dict[str, bytes]
"""Values by name.  Encoding copies them and makes them comparable."""

_GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)
_PART_NAMES = {"sampler", "batch_sampler", "dataset", "collate_fn", "transform", "transforms"}
_PART_NAMES |= {"data_collator"}  # inside the collate function of Hugging Face's Trainer
_ATTRIBUTE_ITEMS_MAX = 100_000  # a changed attribute is part of every snapshot


class DataParts:
    """Everything nested in ``data``, named by attribute path.

    Args:
        root_state: whether to use the ``state_dict`` of ``data`` itself.
    """

    def __init__(self, data: Any, *, root_state: bool = True) -> None:
        self.parts = dict(_walk("data", data, set()))  # outermost first
        self.stateful = {
            name: part
            for name, part in self.parts.items()
            if has_state(part) and (root_state or part is not data)
        }
        self.stateful_loaders = [
            k for k, one in self.stateful.items() if isinstance(one, DataLoader)
        ]
        self._generators: dict[str, tuple[Any, str]] = {}
        self.find_generators()
        self._attributes = {
            f"{name}.{key}": (part, key, encode_tree(value))
            for name, part in self.parts.items()
            if _decides_order(part) and not has_state(part)
            for key, value in _vars(part).items()
            if _is_counter_or_indices(value)
        }

    def ignore_loader_states(self) -> None:
        """Neither save nor load the ``state_dict`` of any DataLoader."""
        for name in self.stateful_loaders:
            del self.stateful[name]
        self.stateful_loaders = []

    def set_epoch(self, epoch: int) -> None:
        """Call every ``set_epoch``, innermost first: what a wrapper passes on takes precedence."""
        for part in reversed(self.parts.values()):
            if callable(getattr(part, "set_epoch", None)):
                part.set_epoch(epoch)

    def save(self, *, loaders: bool = True) -> dict[str, Encoded]:
        """All that decides what a new iterator yields."""
        generators, states = self.random(), self.states(loaders=False)
        for name in self.stateful_loaders if loaders else ():
            loader = self.stateful[name]
            states[name] = encode_tree({} if _starts_afresh(loader) else loader.state_dict())
        return {"random": generators, "states": states, "attributes": self.attributes()}

    def restore(self, saved: Mapping[str, Encoded]) -> None:
        """Load what :meth:`save` returned."""
        self.set_attributes(saved["attributes"])
        self.set_states(saved["states"])
        self.set_random(saved["random"])

    # ---- state_dict

    def states(self, *, loaders: bool = True) -> Encoded:
        """Each ``state_dict``.  Asking a stateful loader starts its iterator if it has none."""
        found = {}
        for name, part in self.stateful.items():
            if loaders or name not in self.stateful_loaders:
                try:
                    found[name] = encode_tree(part.state_dict())
                except StateError as error:
                    where = f"{type(part).__name__}.state_dict() ({name})"
                    raise StateError(f"{where} can't be saved: {error}") from None
        return found

    def set_states(self, states: Encoded) -> None:
        """Call ``load_state_dict``, innermost first."""
        for name, part in reversed(self.stateful.items()):
            if name in states:
                part.load_state_dict(decode_tree(states[name]))

    # ---- samplers and streams without state_dict

    def attributes(self) -> Encoded:
        """Counters and index lists that have changed, such as a list that is shuffled in place."""
        return {
            name: encoded
            for name, (part, key, initial) in self._attributes.items()
            if _is_counter_or_indices(value := getattr(part, key, None))
            and (encoded := encode_tree(value)) != initial
        }

    def set_attributes(self, changed: Encoded) -> None:
        """Load what :meth:`attributes` returned."""
        for name in (changed.keys() | self.attributes().keys()) & self._attributes.keys():
            part, key, initial = self._attributes[name]
            live, value = getattr(part, key, None), decode_tree(changed.get(name, initial))
            if isinstance(live, list):
                live[:] = value
            else:
                setattr(part, key, value)

    # ---- random number generators

    def find_generators(self) -> None:
        """Look for generators among the attributes again: ``set_epoch`` may have created some."""
        self._generators = {
            f"{name}.{key}": (part, key)
            for name, part in self.parts.items()
            for key, value in _vars(part).items()
            if isinstance(value, _GENERATORS)
            and not isinstance(value, random.SystemRandom)
            and value is not torch.default_generator
        }

    def generators(self) -> Encoded:
        """The state of the parts' own generators."""
        return {name: encode_tree(_get_state(one)) for name, one in self._live_generators()}

    def random(self) -> Encoded:
        """The state of the global generators and of the parts' own."""
        return {name: encode_tree(one) for name, one in random_state().items()} | self.generators()

    def set_random(self, states: Encoded) -> None:
        """Load any subset of :meth:`random`."""
        if shared := {name: decode_tree(one) for name, one in states.items() if "." not in name}:
            set_random_state(random_state() | shared)
        for name, generator in self._live_generators():
            if name in states:
                _set_state(generator, decode_tree(states[name]))

    @contextmanager
    def keeping_random(self) -> Iterator[None]:
        """Undo what the block draws from any generator."""
        before = self.random()
        try:
            yield
        finally:
            self.set_random(before)

    def seed_generators(self, seed: int) -> None:
        """Seed each of the parts' own generators differently."""
        for number, (_, generator) in enumerate(self._live_generators()):
            own = mix(seed, number)
            if isinstance(generator, torch.Generator):
                generator.manual_seed(own)
            elif isinstance(generator, np.random.Generator):
                generator.bit_generator.state = type(generator.bit_generator)(own).state
            else:
                generator.seed(own % 2**32)

    def _live_generators(self) -> Iterator[tuple[str, Any]]:
        for name, (part, key) in self._generators.items():
            if isinstance(generator := getattr(part, key, None), _GENERATORS):
                yield name, generator


def has_state(part: Any) -> bool:
    """Whether ``part`` has a ``state_dict`` that belongs to the data."""
    if isinstance(part, torch.nn.Module):
        return False
    if getattr(part, "use_stateful_dataloader", None) is False:  # Accelerate's would raise
        return False
    return all(callable(getattr(part, name, None)) for name in ("state_dict", "load_state_dict"))


def _starts_afresh(loader: Any) -> bool:
    """Whether a stateful loader's next iterator is independent of its state; torchdata's loader
    takes an empty state to mean that."""
    if not from_torchdata(loader.state_dict) or loader.next_iter_state is not None:
        return False
    running = loader.persistent_workers and loader._iterator is not None
    return not (running and has_state(loader.dataset))


def _vars(part: Any) -> Mapping[str, Any]:
    return {} if isinstance(part, type | ModuleType) else getattr(part, "__dict__", {})


def _walk(name: str, part: Any, seen: set[int]) -> Iterator[tuple[str, Any]]:
    if part is None or isinstance(part, type) or id(part) in seen:
        return
    seen.add(id(part))
    yield name, part
    for key, value in _vars(part).items():
        if isinstance(part, DataLoader) and key == "_iterator":
            continue
        if type(value) in (list, tuple, dict):
            items = value.values() if isinstance(value, dict) else value
            # Only the first item is examined: the container may hold millions of samples.
            if key == "transforms" or _is_part(next(iter(items), None)) or key == "datasets":
                for number, item in enumerate(items):
                    yield from _walk(f"{name}.{key}.{number}", item, seen)
        elif key in _PART_NAMES or _is_part(value):
            yield from _walk(f"{name}.{key}", value, seen)


def _is_part(value: Any) -> bool:
    kind = type(value)
    if isinstance(value, torch.nn.Module):
        return False
    if isinstance(value, DataLoader | Dataset | Sampler) or hasattr(kind, "set_epoch"):
        return True
    yields = hasattr(kind, "__iter__") or hasattr(kind, "__getitem__")
    return yields and (hasattr(kind, "state_dict") or bool(_PART_NAMES & _vars(value).keys()))


def _decides_order(part: Any) -> bool:
    if isinstance(part, DataLoader) or not isinstance(part, Iterable):
        return False
    return isinstance(part, IterableDataset) or not hasattr(part, "__getitem__")


def _is_counter_or_indices(value: Any) -> bool:
    """Flags, None and empty containers are not: they often guard lazily opened resources."""
    pending, items = [value], 0
    while pending and items <= _ATTRIBUTE_ITEMS_MAX:
        one = pending.pop()
        if type(one) in (list, tuple, dict):
            items += len(one)
            if items <= _ATTRIBUTE_ITEMS_MAX:
                pending.extend(one.items() if isinstance(one, dict) else one)
        elif type(one) is np.ndarray and one.dtype.kind in "iuf":
            items += one.size
        elif type(one) is torch.Tensor and one.is_cpu and one.layout is torch.strided:
            items += one.numel()
        elif type(one) is str:
            items += len(one) // 8
        elif type(one) not in (int, float, np.int64):
            return False
    return type(value) is int or (type(value) is not str and 0 < items <= _ATTRIBUTE_ITEMS_MAX)


def _get_state(generator: Any) -> Any:
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    if isinstance(generator, np.random.RandomState):
        return generator.get_state(legacy=False)
    if isinstance(generator, random.Random):
        version, words, gauss = generator.getstate()
        return version, np.array(words, np.uint32), gauss
    return generator.get_state()


def _set_state(generator: Any, state: Any) -> None:
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif isinstance(generator, random.Random):
        generator.setstate((state[0], tuple(state[1].tolist()), state[2]))
    else:
        generator.set_state(state)

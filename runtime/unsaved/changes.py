"""Notices that a value is no longer what it was, at a small cost and without waiting for a GPU."""

from __future__ import annotations

from collections import UserDict, defaultdict, deque
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any

import numpy as np
import torch
import xxhash

from ftrain.checkpoint.device import StreamEvents, copy_to_host
from ftrain.checkpoint.formats.codec import is_plain
from ftrain.runtime.state.summaries import Identity, attributes, generator_state, writes
from ftrain.runtime.state.tensor_parts import is_wrapper, shard_of
from ftrain.runtime.unsaved.storable import ATOMS, is_record
from ftrain.runtime.unsaved.values import is_plain as is_scripts_object

_ITEMS_MAX = {False: 512, True: 1 << 15}  # of one value, by whether the look is thorough
_ATOMS_PER_ITEM = 16  # they are compared in C
_ARRAY_BYTES_PER_ITEM = 1024
_DEPTH_MAX = 8
_SAMPLE = 16  # elements of a tensor


class Tensors(dict[str, torch.Tensor]):
    """A module's tensors by name.  All of them are looked at."""


class ChangeWatch:
    """Compares a value with the one that it was created with, which may wait for a GPU.

    Torch does not count writes through ``.data``, so a few elements of each tensor are compared
    too.  On a GPU such a write shows one call later.

    Args:
        ignored: whether a tensor is saved anyway.
        by_identity: another tensor is a change.  A ``state_dict`` may make new ones at each call.
    """

    def __init__(
        self, value: Any, ignored: Callable[[torch.Tensor], bool], *, by_identity: bool
    ) -> None:
        self._ignored, self._by_identity = ignored, by_identity
        self._outlines = {True: self._outline(value, thorough=True).parts}
        outline = self._outline(value, thorough=False)
        self._outlines[False] = outline.parts
        self.sample = sample_tensors(outline.tensors)
        """Of the newest value; it may be on a GPU."""
        self.first_digest = sample_digest(self.sample)
        self._pending: tuple[list[torch.Tensor], StreamEvents] | None = None

    def changed(self, value: Any, *, thorough: bool) -> bool:
        """``thorough``: look at much more of a large value."""
        outline = self._outline(value, thorough=False)
        if outline.parts != self._outlines[False]:
            return True
        partial = thorough and outline.left <= 0
        if partial and self._outline(value, thorough=True).parts != self._outlines[True]:
            return True
        self.sample = sample_tensors(outline.tensors)
        if not (gpus := {one.device for one in self.sample if one.is_cuda}):
            return sample_digest(self.sample) != self.first_digest
        if self._pending is not None:
            copies, arrived = self._pending
            if not arrived.query():
                return False
            if sample_digest(copies) != self.first_digest:
                return True
        self._pending = [copy_to_host(one) for one in self.sample], StreamEvents(gpus)
        return False

    def _outline(self, value: Any, *, thorough: bool) -> _Outline:
        outline = _Outline(_ITEMS_MAX[thorough], self._ignored, self._by_identity)
        outline.add(value, 0)
        return outline


class _Outline:
    """All of a value but its tensors' elements, up to ``left`` items."""

    def __init__(
        self, left: int, ignored: Callable[[torch.Tensor], bool], by_identity: bool
    ) -> None:
        self.left, self._ignored, self._by_identity = left, ignored, by_identity
        self.tensors: list[torch.Tensor] = []
        self.parts: list[object] = []

    def add(self, value: Any, depth: int) -> None:
        kind, parts = type(value), self.parts
        self.left -= 1
        if kind in ATOMS:
            parts.append(value)  # in a list, a NaN equals itself
        elif isinstance(value, torch.Tensor):
            self._add_tensor(value)
        elif kind is Tensors:
            for tensor in value.values():
                self._add_tensor(tensor)
        elif isinstance(value, np.ndarray | np.generic) and not value.dtype.hasobject:
            count = max(0, self.left) * _ARRAY_BYTES_PER_ITEM // max(1, value.itemsize)
            self.left -= value.nbytes // _ARRAY_BYTES_PER_ITEM
            shown = value.flat[:count] if value.size > count else value
            parts += (value.shape, xxhash.xxh3_64_intdigest(shown.tobytes()))
        elif depth >= _DEPTH_MAX:
            parts.append(kind)
        elif isinstance(value, dict):
            self._add_all(dict.keys(value), len(value), depth)
            self._add_all(dict.values(value), len(value), depth)
        elif isinstance(value, list | tuple | set | frozenset | deque):
            self._add_all(value, len(value), depth)
        elif (state := generator_state(value)) is not None:
            parts.append(state)
        elif isinstance(value, torch.nn.Module):
            parts.append(id(value))
            self.add(Tensors(value.named_parameters()), depth)
        elif is_record(kind) or isinstance(value, UserDict) or is_scripts_object(value):
            self.add(attributes(value), depth + 1)
        else:
            parts.append(_Same(value))

    def _add_all(self, values: Iterable[Any], count: int, depth: int) -> None:
        self.parts.append(count)
        shown = list(islice(values, max(0, self.left) * _ATOMS_PER_ITEM))
        if set(map(type, shown)) <= ATOMS:
            self.left -= len(shown) // _ATOMS_PER_ITEM
            self.parts.append(shown)
            return
        for value in shown:
            if self.left <= 0:
                return
            self.add(value, depth + 1)

    def _add_tensor(self, tensor: torch.Tensor) -> None:
        if not self._ignored(tensor):
            self.tensors.append(tensor)
            self.parts += (writes(tensor), self._by_identity and Identity(tensor))


class _Same:
    """Equal for the same object, whose own ``__eq__`` is not called."""

    def __init__(self, value: object) -> None:
        self._value = value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Same) and self._value is other._value


def sample_tensors(tensors: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """The bytes of a few elements of each, joined by device and type."""
    groups: dict[object, list[torch.Tensor]] = defaultdict(list)
    with torch.no_grad(), torch._C.DisableTorchFunction():
        for tensor in map(shard_of, tensors):
            if is_wrapper(tensor) or not is_plain(tensor) or not tensor.data_ptr():
                continue
            if not (count := tensor.numel()):
                continue
            if tensor.is_contiguous():
                stride = count // _SAMPLE | 1  # odd: an even one may see a single column
                shown = tensor.as_strided((min(_SAMPLE, -(-count // stride)),), (stride,))
            else:
                shown = tensor[(0,) * (tensor.dim() - 1)][:_SAMPLE]
            groups[tensor.device, tensor.dtype].append(shown)
        return [torch.cat(group).view(torch.uint8) for group in groups.values()]


def sample_digest(sample: Iterable[torch.Tensor]) -> int:
    """A digest of 63 bits; it waits for a GPU if the sample is on one."""
    return xxhash.xxh3_64_intdigest(b"".join(one.cpu().numpy().tobytes() for one in sample)) >> 1

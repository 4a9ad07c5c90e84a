"""The tensors of a version, and which part of them each rank captures."""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum
from math import prod
from typing import Any

import torch

from ftrain.checkpoint.boxes import Placement, Region
from ftrain.checkpoint.formats.dtypes import item_bytes
from ftrain.checkpoint.formats.frozen_block import aligned_for_block
from ftrain.checkpoint.formats.image_plan import ImagePlan, Segment, lay_out
from ftrain.checkpoint.weak_tensor import TensorGoneError, WeakTensor
from ftrain.comms.protocol.messages import Share

GRADIENT_PREFIX = "gradient:"  # before its parameter's name, in the name of a pending gradient
_PART_ALIGNMENT_BYTES = 4096
_SMALL_CHUNK_BYTES = 1024 * 1024
_MOSTLY_FROZEN = 8  # times as many bytes as the other tensors have
_FROZEN_CHUNKS_MIN = 128  # so that a chunk of padding is under 1 % of them


class Changes(Enum):
    """When a tensor changes, as far as the Session knows."""

    IN_STEP = "inside the step of a registered optimizer"
    ANYTIME = "whenever the script writes to it"
    NEVER = "it is frozen"


@dataclass(frozen=True, slots=True)
class StateTensor:
    """A tensor that is part of every version.

    ``tensor`` is the rank's local shard (any device), which lies at ``place`` in the global tensor;
    ``share`` names the ranks that hold the same bytes (see
    :class:`~ftrain.comms.protocol.messages.Share`).
    """

    name: str
    tensor: torch.Tensor
    share: str
    place: Placement
    changes: Changes = Changes.IN_STEP
    # Has the same version counter, type and device, but maybe no elements.  Every step reads it.
    counter: torch.Tensor = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "counter", self.tensor)

    @staticmethod
    def whole(
        name: str, tensor: torch.Tensor, share: str, changes: Changes = Changes.IN_STEP
    ) -> StateTensor:
        """Create a state tensor that is not sharded."""
        return StateTensor(name, tensor, share, Placement.whole(tuple(tensor.shape)), changes)

    @property
    def dtype(self) -> str:
        """Type of the elements, as files name it."""
        return str(self.counter.dtype).removeprefix("torch.")

    @property
    def device(self) -> torch.device:
        """The tensor's device."""
        return self.counter.device

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the local shard."""
        return tuple(self.tensor.shape)

    @property
    def weak(self) -> WeakTensor:
        """A reference that keeps no GPU memory allocated."""
        return WeakTensor(self.tensor, self.name)

    @property
    def gone(self) -> bool:
        """Whether the script has freed its memory."""
        return False

    @property
    def box(self) -> Region:
        """The part of the global tensor that ``tensor`` is."""
        return self.place.region(self.shape)


class _WeakStateTensor(StateTensor):
    """Each use of ``tensor`` makes a new view, or raises TensorGoneError."""

    __slots__ = ("weak",)
    __eq__, __hash__ = object.__eq__, object.__hash__

    def __post_init__(self) -> None:
        """The setter of ``tensor`` has made a counter without elements."""

    @property
    def tensor(self) -> torch.Tensor:
        with torch.inference_mode(False):
            alias = self.counter.detach()
            alias.data = self.weak.get()
        return alias

    @tensor.setter
    def tensor(self, tensor: torch.Tensor) -> None:
        with torch.inference_mode(False):
            counter = empty = torch.empty(0, dtype=tensor.dtype, device=tensor.device)
            if not tensor.is_inference():
                counter = tensor.as_subclass(torch.Tensor).detach()
                counter.data = empty
        object.__setattr__(self, "counter", counter)
        object.__setattr__(self, "weak", WeakTensor(tensor, self.name))

    @property
    def shape(self) -> tuple[int, ...]:
        return tuple(self.weak.shape)

    @property
    def gone(self) -> bool:
        return not self.weak.storage()


def weakened(tensors: Iterable[StateTensor]) -> list[StateTensor]:
    """Replace the GPU tensors with references that don't keep their memory allocated."""
    return [
        _WeakStateTensor(one.name, one.tensor, one.share, one.place, one.changes)
        if one.counter.is_cuda and one.counter.numel()
        else one
        for one in tensors
    ]


def storages_of(tensors: Iterable[StateTensor]) -> list[Callable[[], torch.UntypedStorage | None]]:
    """:attr:`WeakTensor.storage` of those that are :func:`weakened`."""
    return [one.weak.storage for one in tensors if type(one) is _WeakStateTensor]


def tensor_bytes(tensor: torch.Tensor) -> int:
    """Size of a tensor's elements."""
    return tensor.numel() * tensor.element_size()


def tensor_view(tensor: torch.Tensor) -> memoryview:
    """The bytes of a tensor's elements in order: in place on the CPU, else of a copy."""
    plain = tensor.detach().resolve_conj().resolve_neg().cpu().contiguous().reshape(-1)
    if not plain.numel():
        return memoryview(b"")
    if not plain.untyped_storage().data_ptr():
        raise TensorGoneError("a part of the state")
    # By address: after Tensor.numpy() the script could no longer resize the storage.
    memory: Any = (ctypes.c_char * plain.nbytes).from_address(plain.data_ptr())
    memory.owner = plain
    return memoryview(memory).cast("B")


def tensor_in(
    memory: memoryview, dtype: str, shape: tuple[int, ...], offset: int = 0
) -> torch.Tensor:
    """A tensor whose elements, and no others, are the bytes of ``memory`` from ``offset`` on."""
    kind = getattr(torch, dtype)
    if not prod(shape):
        return torch.empty(shape, dtype=kind)  # torch.frombuffer wants elements
    return torch.frombuffer(memory, dtype=kind, count=prod(shape), offset=offset).reshape(shape)


def plan_image(
    tensors: Sequence[StateTensor],
    share_of: Callable[[str], Share],
    small_bytes_max: int,
    chunk_bytes: int,
) -> ImagePlan:
    """What this rank captures: of every share, its part of the concatenated bytes (REFT).

    Frozen tensors come last, in chunks of their own. If they are most of the state, chunks may be
    smaller than ``chunk_bytes``, because every snapshot holds and hashes the padding before them.
    """
    by_key: dict[tuple[str, Changes], list[StateTensor]] = {}
    for kind in Changes:
        for tensor in tensors:
            if tensor.changes is kind:
                by_key.setdefault((tensor.share, kind), []).append(tensor)
    moving: list[Segment] = []
    frozen: list[Segment] = []
    shares = {key: share_of(key) for key, _ in by_key}
    for (key, kind), members in by_key.items():
        found = _segments_of(members, shares[key])
        (frozen if kind is Changes.NEVER else moving).extend(found)
    placed = lay_out(moving)
    if not frozen:
        return ImagePlan(placed, tuple(shares.values()), small_bytes_max, chunk_bytes)
    end = placed[-1].offset + placed[-1].nbytes if placed else 0
    frozen_bytes = sum(segment.nbytes for segment in frozen)
    if frozen_bytes > _MOSTLY_FROZEN * end:
        units = max(1, frozen_bytes // _FROZEN_CHUNKS_MIN // _SMALL_CHUNK_BYTES)
        chunk_bytes = min(chunk_bytes, units * _SMALL_CHUNK_BYTES)
    first = -(-end // chunk_bytes) * chunk_bytes
    placed += lay_out(frozen, first)
    plan = ImagePlan(placed, tuple(shares.values()), small_bytes_max, chunk_bytes)
    return aligned_for_block(plan, first)


def _segments_of(members: Sequence[StateTensor], share: Share) -> Iterator[Segment]:
    """One rank's part of these tensors, one behind the other."""
    sizes = [prod(member.shape) * item_bytes(member.dtype) for member in members]
    total = sum(sizes)
    first, last = (_bound(total, part, share.parts) for part in (share.part, share.part + 1))
    at = 0
    for member, size in zip(members, sizes, strict=True):
        item = item_bytes(member.dtype)
        # No element is cut in two, wherever the bound lies.
        start, stop = (min(max(bound - at, 0), size) // item * item for bound in (first, last))
        # One without elements has no bytes to restore, and is there for those who read it by name.
        empty = 0 in member.place.shape and share.part == 0
        if start < stop or empty:
            shape, nbytes, place = member.shape, stop - start, member.place
            yield Segment(member.name, member.dtype, shape, share.key, start, nbytes, place)
        at += size


def _bound(total: int, part: int, parts: int) -> int:
    if part == parts:
        return total
    return total * part // parts // _PART_ALIGNMENT_BYTES * _PART_ALIGNMENT_BYTES

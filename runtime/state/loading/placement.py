"""Copies bytes of an image to where they belong in live tensors, however those are laid out."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

import numpy as np
import torch

from ftrain.checkpoint.boxes import Copy, Region, copies, covers, hull, received_boxes
from ftrain.checkpoint.device import pinned_bytes
from ftrain.checkpoint.formats.digest import digest_of
from ftrain.checkpoint.formats.dtypes import item_bytes
from ftrain.checkpoint.formats.image_plan import Piece
from ftrain.checkpoint.scatter import Home, memory_at
from ftrain.checkpoint.tensors import StateTensor

Span = tuple[int, int]
"""First byte of a shard, and the one behind the last."""

_NUMPY = {1: np.uint8, 2: np.uint16, 4: np.uint32, 8: np.uint64, 16: np.complex128}


class Staging:
    """One thread's pinned memory for blocking copies to and from GPUs, at the link's full speed."""

    def __init__(self) -> None:
        self._bytes = torch.empty(0, dtype=torch.uint8, device="cpu")

    def like(self, tensor: torch.Tensor) -> torch.Tensor:
        """A contiguous host tensor of that shape and type, valid until the next call."""
        if len(self._bytes) < tensor.nbytes:
            self._bytes = pinned_bytes(tensor.nbytes)
        return self._bytes[: tensor.nbytes].view(tensor.dtype).view(tensor.shape)


@dataclass(slots=True)
class Target:
    """A live tensor that is being filled, and what it still lacks.

    It may come from one shard, as it was laid out when it was saved, or from several; ``gaps`` are
    what is missing of each shard met so far, in bytes of that shard, and not being read.
    """

    tensor: StateTensor
    item: int
    gaps: dict[Region, list[Span]] = field(default_factory=dict)
    broken: dict[Region, list[Span]] = field(default_factory=dict)  # found damaged somewhere
    written: list[tuple[Copy, bytes]] = field(default_factory=list)  # digests, for readback.py
    overlaps: bool = False  # another target's memory, so a file is not read straight into it
    live: torch.Tensor = field(init=False)  # contiguous; the tensor itself wherever that is
    box: Region = field(init=False)  # the part of the global tensor that is wanted
    memory: memoryview | None = field(init=False)  # of ``live``; None: on a device

    def __post_init__(self) -> None:
        """A tensor that is not contiguous is filled through a copy that is."""
        self.live = self.tensor.tensor.contiguous()
        self.box = self.tensor.box
        nbytes = self.live.numel() * self.item
        self.memory = memory_at(self.live.data_ptr(), nbytes) if self.live.is_cpu else None

    @staticmethod
    def of(tensor: StateTensor) -> Target:
        """Create an unfilled target for ``tensor``."""
        return Target(tensor, item_bytes(tensor.dtype))

    @property
    def whole(self) -> bool:
        """Whether no byte of the tensor is missing."""
        if len(self.gaps) == 1 and self.box in self.gaps:  # the common case: laid out as it was
            return not self.gaps[self.box]
        return self.covered and not any(self.gaps.values())

    @property
    def covered(self) -> bool:
        """Whether the shards met so far make up all of it."""
        return covers(self.gaps, self.box)

    @property
    def missing_bytes(self) -> int:
        """The bytes that are missing: gaps in the known shards, and what no such shard covers."""
        known = sum(box.volume for box in received_boxes(self.gaps, self.box))
        gaps = sum(stop - start for spans in self.gaps.values() for start, stop in spans)
        return (self.box.volume - known) * self.item + gaps

    def lacks(self, piece: Piece) -> bool:
        """Whether some of a piece's bytes are missing here."""
        span = (piece.start, piece.start + piece.nbytes)
        return bool(_common(self._gaps_in(piece.segment.box), span))

    def _gaps_in(self, box: Region) -> list[Span]:
        gaps = self.gaps.get(box)
        if gaps is None:
            first, last = hull(box, self.box)
            gaps = [(first * self.item, last * self.item)] if first < last else []
        return gaps

    def claim(self, piece: Piece) -> list[Span]:
        """Reserve and return a piece's missing bytes, so verified bytes are never rewritten."""
        box = piece.segment.box
        gaps = self._gaps_in(box)
        wanted = (piece.start, piece.start + piece.nbytes)
        if gaps == [wanted]:  # the common case: all of it, for the first time
            self.gaps[box] = []
            return [wanted]
        self.gaps[box] = _without(gaps, wanted)
        return _common(gaps, wanted)

    def give_back(self, box: Region, span: Span) -> None:
        """Mark a claimed span as damaged, and as missing again."""
        self.gaps[box].append(span)
        self.broken.setdefault(box, []).append(span)

    def was_broken(self, box: Region, span: Span) -> bool:
        """Whether some of these bytes were damaged somewhere else."""
        return bool(self.broken) and bool(_common(self.broken.get(box, ()), span))

    def copies(self, box: Region, span: Span) -> list[Copy]:
        """The strided copies that bring the bytes ``span`` of a shard into this tensor."""
        return copies(box, span[0] // self.item, span[1] // self.item, self.box)

    def home(self, copy: Copy, first: int) -> Home | None:
        """The memory to read a copy straight into, or None; ``first`` as for :meth:`put`."""
        if self.memory is None or self.overlaps:
            return None
        if copy.source_strides != (1,) or copy.target_strides != (1,):
            return None
        start = copy.target * self.item
        memory = self.memory[start : start + copy.shape[0] * self.item]
        return Home(copy.source * self.item - first, memory)

    def put(
        self, source: memoryview, first: int, copy: Copy, staging: Staging | None = None
    ) -> None:
        """Copy from a chunk, whose first byte is byte ``first`` of the shard, what has no home."""
        values = self._strided(source, first, copy)
        if self.memory is not None:
            strides = tuple(stride * self.item for stride in copy.target_strides)
            offset = copy.target * self.item
            np.ndarray(copy.shape, values.dtype, self.memory, offset, strides)[...] = values
            return
        start = self.live.storage_offset() + copy.target  # as_strided counts from the storage
        region = self.live.detach().as_strided(copy.shape, copy.target_strides, start)
        host = (staging or Staging()).like(region)
        np.ndarray(copy.shape, values.dtype, memory_at(host.data_ptr(), host.nbytes))[...] = values
        region.copy_(host)

    def expect(self, copy: Copy, source: memoryview, first: int, home: Home | None) -> None:
        """Note what the target of a copy has to hold in the end; arguments as for :meth:`put`.

        ``home``: the bytes are not in ``source``, but were read straight there and verified there.
        """
        if home is not None:
            self.written.append((copy, digest_of(home.memory)))
        else:
            values = np.ascontiguousarray(self._strided(source, first, copy))
            self.written.append((copy, digest_of(values.data)))

    def finish(self) -> None:
        """Write the contiguous copy, if one was needed, back to the live tensor."""
        if self.live.data_ptr() != self.tensor.tensor.data_ptr():
            with torch.no_grad():
                self.tensor.tensor.copy_(self.live)
            self.live, self.memory = self.tensor.tensor, None

    def _strided(self, source: memoryview, first: int, copy: Copy) -> np.ndarray:
        return np.ndarray(
            copy.shape,
            _NUMPY[self.item],
            source,
            copy.source * self.item - first,
            tuple(stride * self.item for stride in copy.source_strides),
        )


def targets_of(tensors: Iterable[StateTensor]) -> list[Target]:
    """An empty target for each tensor."""
    targets = [Target.of(tensor) for tensor in tensors]
    furthest, end = None, 0
    for target in sorted((t for t in targets if t.memory), key=lambda t: t.live.data_ptr()):
        start = target.live.data_ptr()
        if furthest is not None and start < end:
            target.overlaps = furthest.overlaps = True
        if start + target.live.nbytes > end:
            furthest, end = target, start + target.live.nbytes
    return targets


def _common(spans: Iterable[Span], with_: Span) -> list[Span]:
    start, stop = with_
    found = [(max(first, start), min(last, stop)) for first, last in spans]
    return [(first, last) for first, last in found if first < last]


def _without(spans: Iterable[Span], taken: Span) -> list[Span]:
    start, stop = taken
    rest = []
    for first, last in spans:
        rest += [(first, min(last, start)), (max(first, stop), last)]
    return [(first, last) for first, last in rest if first < last]

"""Where the shard of a DTensor with a ``_StridedShard`` placement lies in the global tensor.

Such a placement cuts a dimension into ``split_factor`` groups, and gives each rank one chunk of
each group.  It has two uses:

- A *packed* weight, such as a fused gate/up or q/k/v projection under tensor parallelism, has one
  group for each projection.  A rank's shard then consists of several boxes.
- FSDP2 uses it to say that it shards a dimension after the later mesh dimensions have done so.

torch's own ``compute_local_shape_and_global_offset`` gives only the first element of a shard.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import prod
from typing import Any

from ftrain.checkpoint.boxes import Placement

_Ranges = list[range]  # the indices of one dimension that a rank holds, in their order


@dataclass(frozen=True, slots=True)
class _Cut:
    """What one mesh dimension does: of each of ``groups`` groups, it keeps one of ``chunks``."""

    groups: int
    chunks: int
    kept: int


def is_strided(placement: Any) -> bool:
    """Whether it is a ``_StridedShard``."""
    return hasattr(placement, "split_factor")


def strided_shard(
    shape: tuple[int, ...],
    placements: Sequence[Any],
    mesh_shape: Sequence[int],
    coordinate: Sequence[int],
) -> tuple[tuple[int, ...], Placement]:
    """The shape and the place of the shard of the rank at ``coordinate`` of the mesh."""
    cuts: list[list[_Cut]] = [[] for _ in shape]
    for placement, size, index in zip(placements, mesh_shape, coordinate, strict=True):
        if is_strided(placement):
            cuts[placement.dim].append(_Cut(int(placement.split_factor), size, index))
        elif placement.is_shard():
            cuts[placement.dim].append(_Cut(1, size, index))
    local_shape = []
    origin = []
    skips = []
    for dim, size in enumerate(shape):
        ranges = [range(size)]
        for cut in _in_order(cuts[dim]):
            ranges = _apply(cut, ranges)
        local_shape.append(sum(map(len, ranges)))
        # As in torch, an empty shard lies behind the tensor's end.
        origin.append(ranges[0].start if ranges else size)
        index = 0
        for before, after in pairwise(ranges):
            index += len(before)
            if after.start > before.stop:
                skips.append((dim, index, after.start - before.stop))
    is_empty = 0 in local_shape
    return tuple(local_shape), Placement(shape, tuple(origin), "", () if is_empty else tuple(skips))


def _in_order(cuts: list[_Cut]) -> list[_Cut]:
    """The cuts of one dimension in the order in which they were made: normally that of the mesh.

    FSDP2 cuts the tensor-parallel shard, but its placement comes first.  Its groups stand for the
    tensor-parallel ranks, which gives the same result unless the weight is packed.
    """
    if not cuts:
        return []
    first, *later = cuts
    is_packed_later = any(cut.groups > 1 for cut in later)
    if is_packed_later and first.groups == prod(cut.chunks for cut in later):
        return [*_in_order(later), _Cut(1, first.chunks, first.kept)]
    return [first, *_in_order(later)]


def _apply(cut: _Cut, ranges: _Ranges) -> _Ranges:
    groups = (_chunk(ranges, cut.groups, number) for number in range(cut.groups))
    return [one for group in groups for one in _chunk(group, cut.chunks, cut.kept)]


def _chunk(ranges: _Ranges, chunks: int, number: int) -> _Ranges:
    """One of the ``chunks`` parts into which ``torch.chunk`` would divide these indices."""
    size = -(-sum(map(len, ranges)) // chunks)
    start = number * size
    found = []
    for one in ranges:
        part = one[max(start, 0) : max(start + size, 0)]
        if part:
            found.append(part)
        start -= len(one)
    return found

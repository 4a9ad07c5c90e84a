"""Which bytes of one shard of a tensor are which bytes of another: arithmetic of boxes.

A *box* is a hyper-rectangle of a global tensor.  A shard's *region* is the part of that tensor
which it holds, in row-major order.  That is one box, or several for a *packed* shard, such as a
rank's rows of both halves of a fused gate/up weight.  A file holds a run of a shard's elements.
Any change of the number of ranks, or of the way that tensors are laid over them, is an intersection
of boxes.  Nothing here touches memory.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import product
from math import prod

Skips = tuple[tuple[int, int, int], ...]
"""What a packed shard leaves out, as sorted ``(dimension, index, count)``: before its own ``index``
in that dimension, it skips ``count`` indices of the global tensor."""


@dataclass(frozen=True, slots=True)
class Box:
    """The elements ``[origin, origin + shape)`` of a tensor, in every dimension."""

    origin: tuple[int, ...]
    shape: tuple[int, ...]

    @property
    def volume(self) -> int:
        """Number of elements; 1 for a scalar."""
        return prod(self.shape)

    def parts(self) -> list[tuple[Box, Box]]:
        """See :meth:`PackedBoxes.parts`; a box has one."""
        return [(Box((0,) * len(self.shape), self.shape), self)]

    def intersection(self, other: Box) -> Box | None:
        """What both have in common; None when that is nothing, or the dimensions differ."""
        if len(self.shape) != len(other.shape):
            return None
        first = tuple(map(max, self.origin, other.origin, strict=False))
        last = [
            min(a + n, b + m)
            for a, n, b, m in zip(self.origin, self.shape, other.origin, other.shape, strict=True)
        ]
        shape = tuple(stop - start for start, stop in zip(first, last, strict=True))
        return Box(first, shape) if all(size > 0 for size in shape) else None

    def strides(self) -> tuple[int, ...]:
        """Elements from one index to the next, by dimension, in row-major order."""
        strides = [1] * len(self.shape)
        for dim in range(len(self.shape) - 2, -1, -1):
            strides[dim] = strides[dim + 1] * self.shape[dim + 1]
        return tuple(strides)

    def position(self, point: tuple[int, ...]) -> int:
        """Number of the element at ``point`` (of the global tensor) in row-major order."""
        return sum(
            (at - start) * stride
            for at, start, stride in zip(point, self.origin, self.strides(), strict=True)
        )

    def runs(self, start: int, stop: int) -> Iterator[Box]:
        """The elements numbered ``[start, stop)`` as boxes, in order: at most 2 x dimensions - 1.

        Each of them is contiguous in this box.
        """
        if start >= stop:
            return
        if not self.shape:
            yield self
            return
        yield from self._runs(start, stop, 0, self.origin)

    def _runs(self, start: int, stop: int, dim: int, corner: tuple[int, ...]) -> Iterator[Box]:
        """Runs within one index of all dimensions before ``dim``."""
        rows = prod(self.shape[dim + 1 :])  # elements of one index of this dimension
        first, last = -(-start // rows), stop // rows
        origin = self.origin[dim]
        if first > last:  # inside one index
            at = start // rows
            inner = (*corner[:dim], origin + at, *corner[dim + 1 :])
            yield from self._runs(start - at * rows, stop - at * rows, dim + 1, inner)
            return
        if start < first * rows:
            inner = (*corner[:dim], origin + first - 1, *corner[dim + 1 :])
            yield from self._runs(start - (first - 1) * rows, rows, dim + 1, inner)
        if first < last:
            ones = (1,) * dim
            begin = (*corner[:dim], origin + first, *corner[dim + 1 :])
            yield Box(begin, (*ones, last - first, *self.shape[dim + 1 :]))
        if last * rows < stop:
            inner = (*corner[:dim], origin + last, *corner[dim + 1 :])
            yield from self._runs(0, stop - last * rows, dim + 1, inner)


@dataclass(frozen=True, slots=True)
class PackedBoxes:
    """The region of a packed shard, which has ``shape`` and whose first element is ``origin``."""

    origin: tuple[int, ...]
    shape: tuple[int, ...]
    skips: Skips

    @property
    def volume(self) -> int:
        """Number of elements."""
        return prod(self.shape)

    def parts(self) -> list[tuple[Box, Box]]:
        """Each of its boxes twice: where it lies in the shard, and where in the global tensor."""
        found = []
        for ranges in product(*map(self._ranges, range(len(self.shape)))):
            in_shard, in_tensor, shape = zip(*ranges, strict=True)
            found.append((Box(in_shard, shape), Box(in_tensor, shape)))
        return found

    def _ranges(self, dim: int) -> Iterator[tuple[int, int, int]]:
        """Each unbroken range of a dimension: its start in the shard and the tensor, its size."""
        start = 0
        offset = self.origin[dim]
        for skip_dim, index, count in self.skips:
            if skip_dim == dim:
                yield start, start + offset, index - start
                start = index
                offset += count
        yield start, start + offset, self.shape[dim] - start


Region = Box | PackedBoxes


@dataclass(frozen=True, slots=True)
class Placement:
    """Where a rank's tensor lies in the job's.

    ``shape`` is the global one, ``origin`` where the rank's begins.  ``owner`` is empty for what
    is the same tensor on all ranks; otherwise it names the ranks (as ``Share.key`` does) whose
    own it is: another rank's tensor of the same name is another one.  Only a packed shard has
    ``skips``.
    """

    shape: tuple[int, ...]
    origin: tuple[int, ...]
    owner: str = ""
    skips: Skips = ()

    def region(self, local_shape: tuple[int, ...]) -> Region:
        """The part of the global tensor that a shard of ``local_shape`` holds at this place."""
        if self.skips:
            return PackedBoxes(self.origin, local_shape, self.skips)
        return Box(self.origin, local_shape)

    @staticmethod
    def whole(shape: tuple[int, ...], owner: str = "") -> Placement:
        """The placement of an unsharded tensor."""
        return Placement(shape, (0,) * len(shape), owner)


@dataclass(frozen=True, slots=True)
class Copy:
    """One strided copy between two shards, in elements of their row-major orders.

    ``shape`` elements are taken at ``source`` with ``source_strides``, and put at ``target`` with
    ``target_strides``.
    """

    shape: tuple[int, ...]
    source: int
    source_strides: tuple[int, ...]
    target: int
    target_strides: tuple[int, ...]

    @property
    def volume(self) -> int:
        """Number of elements."""
        return prod(self.shape)


def copies(source: Region, start: int, stop: int, target: Region) -> list[Copy]:
    """What the elements ``[start, stop)`` of ``source`` give to ``target``; contiguous where it
    can be, so that equal regions need one copy in one dimension."""
    if source == target:
        return [Copy((stop - start,), start, (1,), start, (1,))] if start < stop else []
    source_shard = _from_zero(source)
    target_shard = _from_zero(target)
    found = []
    for in_source, in_target in shared_boxes(source, target):
        for run in source_shard.runs(start, stop):
            common = run.intersection(in_source)
            if common is not None:
                found.append(
                    _merged(
                        common.shape,
                        source_shard.position(common.origin),
                        source_shard.strides(),
                        target_shard.position(_moved(common, in_source, in_target).origin),
                        target_shard.strides(),
                    )
                )
    return found


def hull(source: Region, target: Region) -> tuple[int, int]:
    """First element of ``source`` that ``target`` needs, and the one behind the last; (0, 0) if
    it needs none."""
    if source == target:
        return 0, source.volume
    needed = [in_source for in_source, _ in shared_boxes(source, target)]
    if not needed:
        return 0, 0
    shard = _from_zero(source)
    first = min(shard.position(box.origin) for box in needed)
    last = max(shard.position(_last_element(box)) for box in needed)
    return first, last + 1


def shared_boxes(source: Region, target: Region) -> Iterator[tuple[Box, Box]]:
    """Each box that both shards hold: where it lies in the first shard, and where in the second."""
    # A restore compares each shard with those of thousands of files, and most share nothing.
    if type(source) is Box and type(target) is Box and source.intersection(target) is None:
        return
    target_parts = target.parts()
    for in_source, source_box in source.parts():
        for in_target, target_box in target_parts:
            common = source_box.intersection(target_box)
            if common is not None:
                yield _moved(common, source_box, in_source), _moved(common, target_box, in_target)


def received_boxes(sources: Iterable[Region], target: Region) -> list[Box]:
    """The boxes that the shards ``sources`` give to ``target``, as they lie in that shard."""
    return [in_target for source in sources for _, in_target in shared_boxes(source, target)]


def covers(sources: Iterable[Region], target: Region) -> bool:
    """Whether each element of ``target`` is in exactly one of the ``sources``."""
    received = received_boxes(sources, target)
    return sum(box.volume for box in received) == target.volume and disjoint(received)


def boxes_of(regions: Iterable[Region]) -> list[Box]:
    """All boxes of the regions, as they lie in the global tensor."""
    return [box for region in regions for _, box in region.parts()]


def disjoint(boxes: list[Box]) -> bool:
    """Whether no two of the boxes share an element."""
    boxes = [box for box in boxes if box.volume]
    if len(boxes) < 2:
        return True
    if not boxes[0].shape:
        return False
    # A sweep along the dimension that is cut most often compares each box with only a few others.
    dim = max(range(len(boxes[0].shape)), key=lambda dim: len({box.origin[dim] for box in boxes}))
    reaching: list[Box] = []
    for box in sorted(boxes, key=lambda box: box.origin[dim]):
        reaching = [one for one in reaching if one.origin[dim] + one.shape[dim] > box.origin[dim]]
        if any(map(box.intersection, reaching)):
            return False
        reaching.append(box)
    return True


def _from_zero(region: Region) -> Box:
    """The whole shard, in its own indices."""
    return Box((0,) * len(region.shape), region.shape)


def _moved(box: Box, old: Box, new: Box) -> Box:
    """Where ``box``, which lies in ``old``, is once that has moved to ``new``."""
    starts = zip(box.origin, old.origin, new.origin, strict=True)
    return Box(tuple(at - before + after for at, before, after in starts), box.shape)


def _last_element(box: Box) -> tuple[int, ...]:
    return tuple(at + size - 1 for at, size in zip(box.origin, box.shape, strict=True))


def _merged(
    shape: tuple[int, ...],
    source: int,
    source_strides: tuple[int, ...],
    target: int,
    target_strides: tuple[int, ...],
) -> Copy:
    """Build a :class:`Copy` with as few dimensions as possible."""
    dims: list[tuple[int, int, int]] = []  # size, source stride, target stride; innermost first
    for size, a, b in zip(
        reversed(shape), reversed(source_strides), reversed(target_strides), strict=True
    ):
        if size == 1:
            continue
        if dims:
            inner, inner_a, inner_b = dims[-1]
            if (a, b) == (inner * inner_a, inner * inner_b):
                dims[-1] = (inner * size, inner_a, inner_b)
                continue
        dims.append((size, a, b))
    dims = dims[::-1] or [(1, 1, 1)]
    sizes, first, second = zip(*dims, strict=True)
    return Copy(sizes, source, first, target, second)

"""The manifest's index: which files of a checkpoint may hold which part of which tensor.

It is the blocks of all files' summaries (summary.py), grouped by tensor shape.  It only says where
to look: what a file holds is always taken from its footer.
"""

from __future__ import annotations

import base64
import zlib
from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence

import msgspec

from ftrain.checkpoint.formats.summary import Natural, Shape, Summary
from ftrain.comms.errors import CorruptionError
from ftrain.comms.wire import BAD_INPUT

_ENCODED_BYTES_MAX = 8 * 1024 * 1024  # half of a manifest
_DECODED_BYTES_MAX = 256 * 1024 * 1024


class Holder(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A block in the file of ``rank``; the other fields are those of ``BlockRow``."""

    rank: Natural
    origin: Shape
    box: Shape
    start: Natural
    stop: Natural
    names: tuple[int, ...]


class _Stored(msgspec.Struct, frozen=True):
    topologies: list[str]
    names: list[int]  # by rank; equal numbers: the same topology and tensor names
    smalls: list[int]  # by rank; equal numbers: the same non-sharded state
    shapes: list[tuple[str, Shape, msgspec.Raw]]  # owner, global shape, list of Holder


def encode_index(files: Sequence[tuple[str, Summary]]) -> str | None:
    """The index of files with these topologies and summaries, by rank; None if it is too large."""
    shapes: dict[tuple[str, Shape], list[Holder]] = defaultdict(list)
    for rank, (_, summary) in enumerate(files):
        for b in summary.blocks:
            shapes[b.owner, b.shape].append(Holder(rank, b.origin, b.box, b.start, b.stop, b.names))
    stored = _Stored(
        sorted({topology for topology, _ in files}),
        _numbered((topology, summary.names) for topology, summary in files),
        _numbered(summary.small for _, summary in files),
        [(*key, msgspec.Raw(msgspec.msgpack.encode(found))) for key, found in shapes.items()],
    )
    plain = msgspec.msgpack.encode(stored)
    text = base64.b64encode(zlib.compress(plain, 1)).decode()
    return text if len(text) <= _ENCODED_BYTES_MAX and len(plain) <= _DECODED_BYTES_MAX else None


class FileIndex:
    """A decoded index.  Everything raises ``CorruptionError`` for one that makes no sense."""

    def __init__(self, text: str, world_size: int, where: str) -> None:
        self._world_size = world_size
        self._where = where
        try:
            plain = zlib.decompressobj().decompress(base64.b64decode(text), _DECODED_BYTES_MAX)
            self._stored = stored = msgspec.msgpack.decode(plain, type=_Stored)
        except (*BAD_INPUT, zlib.error) as error:
            raise self._impossible(str(error)) from None
        if not len(stored.names) == len(stored.smalls) == world_size:
            raise self._impossible("it is of another number of ranks")
        self._shapes = {(owner, shape): holders for owner, shape, holders in stored.shapes}

    @property
    def topologies(self) -> frozenset[str]:
        """The topology digests of the ranks' models; with pipeline stages there are several."""
        return frozenset(self._stored.topologies)

    def holders(self, owner: str, shape: tuple[int, ...]) -> list[Holder]:
        """Where tensors of this owner and global shape lie, by rank."""
        raw = self._shapes.get((owner, shape))
        try:
            found = [] if raw is None else msgspec.msgpack.decode(raw, type=list[Holder])
        except BAD_INPUT as error:
            raise self._impossible(str(error)) from None
        for holder in found:
            if holder.rank >= self._world_size or len(holder.origin) != len(holder.box):
                raise self._impossible(f"it has {holder}")
        return found

    def alike(self, *, small: bool = False) -> list[list[int]]:
        """The ranks, grouped by the names of their files' tensors; with ``small``, also by their
        non-sharded state.  One file of each group names every tensor of the checkpoint."""
        groups: dict[tuple[int, int], list[int]] = defaultdict(list)
        for rank, names in enumerate(self._stored.names):
            groups[names, self._stored.smalls[rank] if small else 0].append(rank)
        return list(groups.values())

    def _impossible(self, why: str) -> CorruptionError:
        return CorruptionError(f"{self._where} has an impossible index: {why}")


def _numbered(values: Iterable[Hashable]) -> list[int]:
    numbers: dict[Hashable, int] = {}
    return [numbers.setdefault(value, len(numbers)) for value in values]

"""A durable version as whole tensors on the CPU, whatever ranks and layout it was saved by."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Any

import torch

from ftrain.checkpoint.boxes import Placement
from ftrain.checkpoint.catalogue import SavedTensor, catalogue
from ftrain.checkpoint.file_io.files import page_buffer
from ftrain.checkpoint.formats.codec import decode_tree
from ftrain.checkpoint.formats.segment_reader import SegmentReader
from ftrain.checkpoint.storage.versions import Files, all_readable
from ftrain.checkpoint.tensors import StateTensor, tensor_in
from ftrain.comms.errors import CorruptionError
from ftrain.runtime.step.restore.restoration import Restoration

_BATCH_BYTES = 64 * 1024 * 1024  # read together, so that a chunk of small tensors is read once
_READERS = 2
_ALIGNMENT = 64  # of a tensor in memory, as torch's own allocator has it


@dataclass(slots=True)
class WholeVersion:
    """The tensors of a version and the small states of its ranks."""

    files: Sequence[SegmentReader]  # of all ranks; for names and shapes only, representatives do
    tensors: tuple[SavedTensor, ...] = field(init=False)  # in the order in which they lie in files
    repaired: list[str] = field(default_factory=list)  # what was damaged, in words

    def __post_init__(self) -> None:
        """Read the footers; raises CorruptionError if they contradict each other."""
        self.tensors = catalogue(self.files)

    def small(self, rank: int) -> dict[str, Any]:
        """A rank's non-sharded state, verified; raises CorruptionError."""
        reader = self.files[rank]
        tree = decode_tree(reader.small, plain=True)
        if not isinstance(tree, dict):
            raise CorruptionError(f"{reader.where} holds no training state")
        return tree

    def read(self, wanted: Iterable[SavedTensor]) -> Iterator[torch.Tensor]:
        """Yield these tensors, verified; fastest in the order of :attr:`tensors`.

        Each is valid only until the next: they are read ahead into one buffer of 64 MiB, or of the
        largest tensor.  Raises CorruptionError for damaged bytes that have no other copy.
        """
        tensors = list(wanted)
        rooms = [_aligned(tensor.nbytes) for tensor in tensors]
        memory = page_buffer(min(sum(rooms), max(_BATCH_BYTES, *rooms)) if rooms else 0)
        batch: list[StateTensor] = []
        end = 0
        for tensor, room in zip(tensors, rooms, strict=True):
            if batch and end + room > _BATCH_BYTES:
                yield from self._filled(batch)
                batch, end = [], 0
            place = Placement.whole(tensor.shape, tensor.owner)
            live = tensor_in(memory, tensor.dtype, tensor.shape, end)
            batch.append(StateTensor(tensor.name, live, "all", place))
            end += room
        yield from self._filled(batch)

    def fill(self, targets: Sequence[StateTensor]) -> None:
        """Fill these tensors, or parts of tensors; raises as :meth:`read`."""
        restoration = Restoration(self.files, readers=_READERS)
        fill_tied(restoration, targets)
        self.repaired += [text for text in restoration.damage if text not in self.repaired]

    def _filled(self, batch: Sequence[StateTensor]) -> Iterator[torch.Tensor]:
        self.fill(batch)
        for target in batch:
            yield target.tensor


def fill_tied(restoration: Restoration, targets: Sequence[StateTensor]) -> None:
    """:meth:`Restoration.fill` for targets that may name a tensor twice, as tied weights do."""
    same: dict[tuple[str, str], list[StateTensor]] = {}
    for target in targets:
        same.setdefault((target.name, target.place.owner), []).append(target)
    for distinct in zip_longest(*same.values()):
        restoration.fill([target for target in distinct if target is not None])


@contextmanager
def whole_version(opened: AbstractContextManager[Files]) -> Iterator[WholeVersion]:
    """Open a checkpoint as whole tensors; raises CorruptionError if any file is unreadable."""
    with opened as files:
        yield WholeVersion(all_readable(files))


def _aligned(nbytes: int) -> int:
    return -(-nbytes // _ALIGNMENT) * _ALIGNMENT

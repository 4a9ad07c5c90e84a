"""Restores from a checkpoint's files, and opens only those that hold missing bytes."""

from __future__ import annotations

import shutil
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

import torch

from ftrain.checkpoint.boxes import Box, Region, hull
from ftrain.checkpoint.formats.file_index import Holder
from ftrain.checkpoint.formats.manifest import DurableVersion
from ftrain.checkpoint.formats.summary import name_hash
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.lazy_files import LazyFiles
from ftrain.checkpoint.tensors import StateTensor, tensor_bytes
from ftrain.comms.errors import CorruptionError
from ftrain.runtime.state.loading.placement import Target
from ftrain.runtime.state.loading.progress import RestoreProgress
from ftrain.runtime.state.tensors.sharding import ranks_of
from ftrain.runtime.state.training_state import TrainingState
from ftrain.runtime.step.restore.restoration import Found, Restoration
from ftrain.runtime.step.restore.saved_ranks import SavedRanks

# Less replicated state than this is not worth passing all downloads through the disk.
_REPLICATED_SHARE_MIN = 0.05


@contextmanager
def shared_downloads(store: DurableStore, state: TrainingState, local_ranks: int) -> Iterator[None]:
    """While the block restores from a bucket, a host downloads replicated state only once."""
    if store.is_local or not _has_local_replicas(state, local_ranks):
        yield
        return
    store.download_cache = store.directory / "downloads"
    try:
        yield
    finally:
        # A restore returns only once all ranks have filled their tensors.
        shutil.rmtree(store.download_cache, ignore_errors=True)
        store.download_cache = None  # nothing would delete what a rank reads again later


def _has_local_replicas(state: TrainingState, local_ranks: int) -> bool:
    nbytes: dict[str, int] = defaultdict(int)
    for one in state.layout().tensors:
        nbytes[one.share] += tensor_bytes(one.tensor)
    replicated = 0
    for share, size in nbytes.items():
        nodes = [rank // local_ranks for rank in ranks_of(share)]
        if nodes.count(state.rank // local_ranks) > 1:
            replicated += size
    return replicated > _REPLICATED_SHARE_MIN * sum(nbytes.values())


@contextmanager
def _reopened(
    version: DurableVersion, rank: int, verify: str, readers: int
) -> Iterator[Restoration]:
    with closing(LazyFiles(version)) as files:
        yield FileRestoration(files, rank, verify=verify, readers=readers)


class FileRestoration(Restoration):
    """A :class:`Restoration` that asks the manifest's index which file to open next.

    It tries the file of ``rank`` (in a world of any size), those that the index names for what is
    missing, then ``copies(ranks)`` of damaged ones.  If tensors are still missing, or there is no
    index, it opens all files, to reassign rank-local tensors or to say what does not fit.
    """

    is_checkpoint = True

    def __init__(
        self,
        files: LazyFiles,
        rank: int,
        copies: Callable[[Sequence[int]], Found] = lambda ranks: (),
        *,
        verify: str = "always",
        readers: int = 1,
        progress: RestoreProgress | None = None,
    ) -> None:
        super().__init__((), self._next_files, verify=verify, readers=readers, progress=progress)
        self._files = files
        self.reopen = partial(_reopened, files.version, rank, verify, readers)
        self._index = files.index
        self._first = rank % files.version.world_size
        self._copies = copies
        self._taken: set[int] = set()  # ranks whose files this restoration knows
        self._copied: set[int] = set()
        self._candidates: Iterator[int] | None = None  # while tensors are being filled

    @property
    def world_size(self) -> int:
        """Number of ranks that wrote the checkpoint."""
        return self._files.version.world_size

    @property
    def topologies(self) -> frozenset[str]:
        """The topology hashes of the saved ranks' models."""
        index = self._index
        return super().topologies if index is None else index.topologies

    @property
    def names(self) -> frozenset[str]:
        """The names of the checkpoint's tensors."""
        if self._index is not None:
            self._take(self._open(self._files.representatives()))
        return super().names

    def survey(self, *, each_rank: bool = False) -> list[SavedRanks]:
        """See :meth:`Restoration.survey`.  Raises CorruptionError if a file can't be read."""
        ranks = range(self.world_size)
        alike = [[rank] for rank in ranks] if each_rank or not self._index else self._index.alike()
        self._take(self._open(self._files.representatives() if len(alike) < len(ranks) else ranks))
        self._take(self._repairs())
        images = {image.identity.rank: image for image in self._images}
        found = []
        for group in alike:
            image = next((images[rank] for rank in group if rank in images), None)
            if image is None:
                raise self._lack(f"rank {group[0]}'s file is missing")
            found.append(SavedRanks(image.identity.topology, group, image.plan.segments))
        return found

    def small(self, rank: int, device: torch.device | None = None) -> dict[str, Any]:
        """See :meth:`Restoration.small`."""
        ranks = range(self.world_size) if self._index is None else [rank % self.world_size]
        self._take(self._open(ranks))
        return super().small(rank, device)

    def fill(self, tensors: Sequence[StateTensor], topology: str = "") -> None:
        """See :meth:`Restoration.fill`."""
        self._candidates = self._holders_of_missing()
        try:
            super().fill(tensors, topology)
        finally:
            self._candidates = None

    def _next_files(self) -> Found:
        if self._candidates is None:
            return self._repairs()
        if (rank := next(self._candidates, None)) is not None:
            return self._open([rank])
        if repairs := self._repairs():
            return repairs
        return () if self._lost_to_damage() else self._open(range(self.world_size))

    def _open(self, ranks: Sequence[int]) -> Found:
        found = [self._files.get(rank) for rank in ranks if rank not in self._taken]
        self._taken.update(ranks)
        self._nearest.update(map(id, found))
        return found

    def _repairs(self) -> Found:
        files = {rank: self._files.get(rank) for rank in sorted(self._taken - self._copied)}
        ranks = [
            rank
            for rank, file in files.items()
            if isinstance(file, CorruptionError) or id(file) in self._damaged
        ]
        self._copied.update(ranks)
        return self._copies(ranks) if ranks else ()

    def _lost_to_damage(self) -> bool:
        """Whether all files that hold the missing tensors were tried, and some are damaged."""
        index = self._index
        if index is None or not self.damage:
            return False
        return all(index.holders(owner, shape) for owner, shape in self._missing_by_shape())

    def _missing_by_shape(self) -> dict[tuple[str, tuple[int, ...]], list[Target]]:
        found = defaultdict(list)
        for target in self._targets.values():
            found[target.tensor.place.owner, target.tensor.place.shape].append(target)
        return found

    def _holders_of_missing(self) -> Iterator[int]:
        """The next rank to open, decided by what is missing once the previous one was read."""
        index = self._index
        if index is None:
            return
        # Small tensors such as step counts are in many files, and come along with the large ones.
        groups = sorted(self._missing_by_shape().items(), key=lambda one: -one[1][0].box.volume)
        for (owner, shape), targets in groups:
            wanted = _Wanted(targets)
            holders = deque(index.holders(owner, shape))
            holders.rotate(-sum(holder.rank < self._first for holder in holders))  # spreads readers
            for holder in holders:
                if holder.rank not in self._taken and wanted.is_in(holder):
                    yield holder.rank


class _Wanted:
    """Live tensors of one owner and global shape."""

    def __init__(self, targets: Sequence[Target]) -> None:
        self._by_box: dict[Region, dict[int, list[Target]]] = {}
        for target in targets:
            by_name = self._by_box.setdefault(target.box, {})
            by_name.setdefault(name_hash(target.tensor.name), []).append(target)

    def is_in(self, holder: Holder) -> bool:
        """Whether the block may have bytes that one of them still lacks."""
        stored = Box(holder.origin, holder.box)
        for box, by_name in self._by_box.items():
            first, last = hull(stored, box)
            start, stop = max(first, holder.start), min(last, holder.stop)
            if start < stop and any(
                _lacks(target, stored, start, stop)
                for name in holder.names or by_name
                for target in by_name.get(name, ())
            ):
                return True
        return False


def _lacks(target: Target, box: Box, start: int, stop: int) -> bool:
    gaps = target.gaps.get(box)
    if gaps is None:
        return not target.whole
    return any(first < stop * target.item and start * target.item < last for first, last in gaps)

"""Reshards the epoch of a map-style DataLoader, after a resize or over replica groups.

``resharding.py`` has the base class.  The *layout* of an epoch is its number of ranks and its batch
size.  The sampler's order is *known* if ftrain can compute it, as for torch's sequential and
distributed samplers, and its random sampler without replacement.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from torch.utils.data import DataLoader, SubsetRandomSampler

from ftrain.runtime.state.data.old_epoch import has_old_own_state
from ftrain.runtime.state.data.parts import DataParts
from ftrain.runtime.state.data.resharding import Progress, Resharder, length_of
from ftrain.runtime.state.data.sampling import ResumableSampler, Stretch
from ftrain.runtime.state.data.stream_turns import Reader
from ftrain.runtime.state.data.workers import Workers


class LoaderResharder(Resharder):
    """The resharder for a map-style DataLoader.

    If the sampler's order is known, a resharded epoch continues at exactly the next sample.
    """

    def __init__(
        self,
        loader: DataLoader[Any],
        parts: DataParts,
        workers: Sequence[Workers],
        rank: int,
        world_size: int,
        seed: int,
    ) -> None:
        super().__init__(loader, parts, workers, rank, world_size)

        # The stand-in for the script's sampler, and the loader's attribute that it replaces.
        batched = loader.batch_sampler is not None
        self.sampler_attribute = "batch_sampler" if batched else "sampler"
        script_sampler = getattr(loader, self.sampler_attribute)
        self.sampler = ResumableSampler(script_sampler, seed, batched, world_size)

        # How the script shards the data inside one replica group.  Ranks that share a batch, as
        # with tensor parallelism, have the same shard.
        self._group_ranks = world_size
        self.group_shards, self.group_shard = self.sampler.seat or (world_size, rank)

        # How the epoch is sharded over all replica groups: the arguments of the last
        # :meth:`reseat`, or None before the first.
        self.seat: tuple[int, int, int] | None = None

        # If this is set, it decides the shuffle in place of the sampler's own seed.
        self.order_seed: int | None = None

    def fresh(self, epoch: int) -> Stretch:
        """Returns the stretch of a whole epoch, in the order that the sampler would draw now."""
        fresh = self.sampler.fresh()
        if self.order_seed is None or fresh.order is None or fresh.order.shuffle is None:
            return fresh
        return replace(fresh, order=replace(fresh.order, shuffle=self.order_seed + epoch))

    def consumed(self, index: int) -> int:
        """Returns how many samples of the epoch all ranks have consumed at batch ``index``."""
        return self.sampler.consumed(self.stretch, index)

    def _reshard(self, progress: Progress) -> Stretch:
        if has_old_own_state(progress.state, self._data):
            if progress.stretch.world != self.world_size:
                self._warn(f"{type(self._data).__name__} keeps one rank's state")
            return Stretch(self.world_size, 1)
        stretch, reason = self.sampler.resume(progress.stretch, progress.index, progress.consumed)
        if reason:
            self._warn(reason)
        return stretch

    # ---- sharding over replica groups

    def reseat(
        self, seat: tuple[int, int, int], epoch: int, index: int, *, by_sample: bool
    ) -> None:
        """Shards the rest of ``epoch``, from batch ``index`` on, over all replica groups.

        ``seat`` holds the number of shards in all replica groups, this rank's shard, and the number
        of batches in a round.  A round is one or more draws by each shard, which together take that
        many batches.  With ``by_sample``, all three count samples, because batch sizes may differ.
        """
        consumed = self.consumed(index)
        self.seat = seat
        self.remainder = None
        self.world_size, self.rank, _ = seat
        self.sampler.reseat(*seat, by_sample=by_sample)
        if index:
            self.stretch = self._reshard(Progress(self.stretch, epoch, index, consumed))

    def give_back(self, drawn: Sequence[tuple[int, int]], index: int) -> bool:
        """Requeues batches that were not trained on, to be drawn again from batch ``index`` on.

        ``drawn`` has a pair for each batch: the replica group that drew it, and how many batches
        ago (0 is the newest).  Returns False, and changes nothing, if the sampler's order is
        unknown.
        """
        shards = self.group_shards
        by_shard = [
            (group * shards + shard, age) for group, age in drawn for shard in range(shards)
        ]
        before = self.stretch
        self.stretch = self.sampler.give_back(before, index, by_shard)
        return self.stretch is not before

    # ---- what is known about the order of the samples

    @property
    def shard_source(self) -> Any:
        """The dataset, or a SubsetRandomSampler's indices, that the script may have split by rank.

        It is None if the sampler itself shards the dataset over several ranks.
        """
        sampler_shards = self.sampler.seat is not None and self.group_shards == self._group_ranks
        if sampler_shards and self._group_ranks > 1:
            return None
        source = self.sampler.source
        return source.indices if isinstance(source, SubsetRandomSampler) else self._data.dataset

    def has_local_order(self, layout: Stretch) -> bool:
        """Returns whether this rank reads all of its :attr:`shard_source` in a known order.

        ``layout`` is the stretch of a whole epoch.
        """
        if layout.order is None or layout.world != 1:
            return False
        return layout.order.length == length_of(self.shard_source)

    def can_reread(self, layout: Stretch) -> bool:
        """Returns whether the order in the stretch ``layout`` is unknown, but can be drawn again.

        For that, each new iterator must begin at the epoch's start.
        """
        return layout.order is None and self._parts.can_reread()

    def loader_of_unknown_order(self) -> Any:
        """Returns the loader if its sampler's order is unknown, and else None."""
        return self._data if self.sampler.seat is None else None

    def reader(self, before: Stretch) -> Reader:
        """Returns a ``Reader`` of this rank's sample indices in the epoch, which loads no samples.

        It groups the indices into batches of the size in ``before``, the stretch before a resize.
        If the sampler can only yield whole batches, the reader yields those.
        """
        sampler = self.sampler
        source = sampler.source
        if source is None:
            return Reader(type(sampler.inner).__name__, partial(iter, sampler.inner))
        name = type(source).__name__
        same_size = before.batch == sampler.batch_size
        # After a start inside a batch, drop_last would leave out the epoch's last samples.
        skips_samples = not sampler.drops_last
        items = partial(iter, source)
        return Reader(name, items, before.batch, sampler.entry, same_size, skips_samples)

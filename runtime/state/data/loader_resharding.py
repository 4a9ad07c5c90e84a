"""Reshards the epoch of a map-style DataLoader, after a resize or over replica groups."""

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
    """The resharder for a map-style DataLoader.  It is exact if the sampler's order is known."""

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
        """See :meth:`Resharder.consumed`."""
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
        """Shards ``epoch`` anew from batch ``index`` on.

        ``seat`` holds the number of shards in all replica groups, this rank's shard, and the
        batches that all shards take in a round.  With ``by_sample``, all three count samples.
        """
        consumed = self.consumed(index)
        self.seat = seat
        self.remainder = None
        self.world_size, self.rank, _ = seat
        self.sampler.reseat(*seat, by_sample=by_sample)
        if index:
            self.stretch = self._reshard(Progress(self.stretch, epoch, index, consumed))

    def give_back(self, drawn: Sequence[tuple[int, int]], index: int) -> bool:
        """Puts batches back into the epoch at ``index``, and returns False if they are unknown.

        ``drawn`` tells for each batch which group drew it, and how many batches before the newest.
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
        """See :attr:`Resharder.shard_source`."""
        sampler_shards = self.sampler.seat is not None and self.group_shards == self._group_ranks
        if sampler_shards and self._group_ranks > 1:
            return None
        source = self.sampler.source
        return source.indices if isinstance(source, SubsetRandomSampler) else self._data.dataset

    def has_local_order(self, layout: Stretch) -> bool:
        """See :meth:`Resharder.has_local_order`."""
        if layout.order is None or layout.world != 1:
            return False
        return layout.order.length == length_of(self.shard_source)

    def can_reread(self, layout: Stretch) -> bool:
        """See :meth:`Resharder.can_reread`."""
        return layout.order is None and self._parts.can_reread()

    def loader_of_unknown_order(self) -> Any:
        """See :meth:`Resharder.loader_of_unknown_order`."""
        return self._data if self.sampler.seat is None else None

    def reader(self, before: Stretch) -> Reader:
        """See :meth:`Resharder.reader`."""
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

"""Reshards the epoch of a map-style DataLoader, after a resize or over replica groups.

To *reshard* an epoch is to divide its unread samples among the ranks anew.  ``resharding.py`` has
the base class.  A ``Stretch`` describes the epoch since its last resharding: the number of ranks,
the batch size and the sample order.  An ``index`` is the number of batches that each rank has
consumed in the epoch.  The sampler's order is *known* if ftrain can compute it, as for torch's
sequential and distributed samplers, and its random sampler without replacement.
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
    ) -> None:
        super().__init__(loader, parts, workers, rank, world_size)

        # The stand-in for the script's sampler, and the loader's attribute that it replaces.
        batched = loader.batch_sampler is not None
        self.sampler_attribute = "batch_sampler" if batched else "sampler"
        script_sampler = getattr(loader, self.sampler_attribute)
        self.sampler = ResumableSampler(script_sampler, batched, world_size)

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
        """Returns a ``Stretch`` for all of ``epoch``, with the order that the sampler would yield.

        If replica groups have agreed on a common shuffle seed (``self.order_seed``), and the
        sampler shuffles in a known order, the shuffle uses that seed plus ``epoch`` instead.
        """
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
        """Divides the rest of ``epoch``, from batch ``index`` on, among all replica groups.

        ``seat`` says which share this rank gets.  It has one of two forms:

        - Normally ``(shards, shard, batches)``.  With ``(4, 1, 8)``, all groups together have 4
          data-parallel shards, and this rank reads shard 1.  It draws 2 of every 8 batches.
        - With ``by_sample``, for groups whose batch sizes differ, ``(total, offset, total)``.  With
          ``(48, 16, 48)``, this rank's batch starts at sample 16 of every 48.
        """
        consumed = self.consumed(index)
        self.seat = seat
        self.remainder = None
        self.world_size, self.rank, _ = seat
        self.sampler.reseat(*seat, by_sample=by_sample)
        if index:
            self.stretch = self._reshard(Progress(self.stretch, epoch, index, consumed))

    def give_back(self, drawn: Sequence[tuple[int, int]], index: int) -> bool:
        """Requeues batches that were drawn but not trained on, and returns whether it could.

        Their samples come next after the ``index`` consumed batches.  ``drawn`` has a pair
        ``(replica group, age)`` for each batch, where age 0 is that group's newest batch.  If the
        sampler's order is unknown, nothing changes and the result is False.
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
        """The collection that the script may have split by rank, as in ``data[rank::world_size]``.

        It is the loader's dataset, or the indices of its SubsetRandomSampler if it has one.  It is
        None if a DistributedSampler already divides the dataset among several ranks.
        """
        sampler_shards = self.sampler.seat is not None and self.group_shards == self._group_ranks
        if sampler_shards and self._group_ranks > 1:
            return None
        source = self.sampler.source
        return source.indices if isinstance(source, SubsetRandomSampler) else self._data.dataset

    def has_local_order(self, layout: Stretch) -> bool:
        """Returns whether this rank's sampler covers its whole dataset, in a known order.

        It is False if the sampler yields only a share, as a DistributedSampler for several ranks
        does.  ``layout`` describes the whole epoch, as :meth:`fresh` returns it.
        """
        if layout.order is None or layout.world != 1:
            return False
        return layout.order.length == length_of(self.shard_source)

    def can_reread(self, layout: Stretch) -> bool:
        """Returns whether the sampler's order is unknown, but can be found by iterating it again.

        That requires that no sampler or dataset remembers how far it was read.  ``layout``
        describes the whole epoch, as :meth:`fresh` returns it.  A known order gives False.
        """
        return layout.order is None and self._parts.can_reread()

    def loader_of_unknown_order(self) -> Any:
        """Returns the loader if its sampler's order is unknown, and else None."""
        return self._data if self.sampler.seat is None else None

    def reader(self, before: Stretch) -> Reader:
        """Returns a ``Reader`` that iterates this rank's sampler, without loading any samples.

        After a resize, ``stream_turns.py`` uses it to rebuild the index lists of the old ranks'
        last batches.  So the reader groups indices by the old batch size, ``before.batch``.  The
        batches of a custom batch sampler are left as they are.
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

"""Tracks and restores the position in a map-style DataLoader: its epoch and consumed batches.

To *draw* is to take the next batch.  A resume replays only the loader's sampler, so no skipped
sample is loaded.

The sampler's order is *known* if ftrain can compute it, as for torch's sequential and distributed
samplers, and its random sampler without replacement.  An epoch in a known order can be sharded
over the replica groups, so that each group gets different samples.  If the groups don't all
train in every step, a *turn* says which samples a group gets in one draw, if any.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import starmap
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset, RandomSampler

from ftrain.comms.errors import SessionError
from ftrain.runtime.state.data.loader_generators import LoaderGenerators
from ftrain.runtime.state.data.loader_resharding import LoaderResharder
from ftrain.runtime.state.data.old_epoch import draw_unused_order
from ftrain.runtime.state.data.parts import has_state
from ftrain.runtime.state.data.position import DataPosition
from ftrain.runtime.state.data.replay import RecordedIterator
from ftrain.runtime.state.data.sampling import from_torchdata
from ftrain.runtime.state.data.saved_generators import NOW, SEED
from ftrain.runtime.state.data.turns import Turn, Turns
from ftrain.runtime.state.data.workers import BatchIndices, Workers, replaced
from ftrain.runtime.state.data.wrap_around import wrap_around
from ftrain.runtime.state.random_state import mix


def follows_its_sampler(data: Any) -> bool:
    """Returns whether ``data`` is a map-style DataLoader that can be resumed from its sampler.

    A DataLoader does not qualify if:

    - its ``__iter__`` is a generator, which may drop, merge or prefetch batches;
    - it has a ``state_dict`` other than torchdata's;
    - it is torchdata's, and has a loaded state that it has not applied yet, or has both workers and
      a dataset with a ``state_dict``.
    """
    if not isinstance(data, DataLoader) or isinstance(data.dataset, IterableDataset):
        return False
    loader: Any = data
    # A subclass that yields the batches itself may drop, merge or prefetch them.
    if inspect.isgeneratorfunction(loader.__iter__):
        return False
    if not has_state(loader):
        return True
    if not from_torchdata(loader.state_dict) or loader.next_iter_state is not None:
        return False
    return not (loader.num_workers and has_state(loader.dataset))


class LoaderPosition(DataPosition):
    """The position in a map-style :class:`torch.utils.data.DataLoader`."""

    _uses_root_state = False
    resharder: LoaderResharder

    def __init__(
        self,
        loader: DataLoader[Any],
        seed: int | None,
        rank_pid: int,
        rank: int = 0,
        world_size: int = 1,
    ) -> None:
        super().__init__(loader, seed, rank, world_size, rank_pid)
        self.loader = loader
        self._sampler = self.resharder.sampler
        self._carry(loader)

        # With a seed from the Session, the loader's generators are seeded anew for each epoch.
        self._seed_given = seed is not None and not has_state(loader)
        self._generators = LoaderGenerators(loader, self._sampler.chain)

        # Whether the epoch may be sharded over replica groups, and in which steps this group draws
        # if the groups don't all draw in every step.
        self._may_shard = True
        self._turns: Turns | None = None

    def _new_resharder(self, workers: Sequence[Workers]) -> LoaderResharder:
        return LoaderResharder(self.data, self._parts, workers, self._rank, self._world_size)

    # ---- drawing batches

    def next_in_epoch(self) -> Any:
        """Returns the next batch of the epoch, and raises StopIteration at the epoch's end.

        If the replica groups draw by turns and this group sits out the step, it returns None.  The
        position still advances, to stay equal to that of the other groups.
        """
        turns = self._turns
        if turns is None:
            return super().next_in_epoch()
        resharder = self.resharder
        if not self.index:
            resharder.stretch = resharder.fresh(self.epoch)
        stretch_after_turn = turns.take(resharder.stretch, self.index)
        if stretch_after_turn is None:
            self._reached_end = True
            raise StopIteration
        batch = None
        if self.idle:
            self.index += 1
        else:
            # The loader may have prefetched batches for turns that have changed since.  They are
            # drawn and dropped.  If that is not possible, the loader gets a new iterator.
            stale_batches = None if self._iterator is None else turns.redirect()
            if stale_batches is None:
                self._iterator = None
            for _ in range(stale_batches or 0):
                self._draw()
                turns.delivered()
            batch = super().next_in_epoch()
            turns.delivered()
        resharder.stretch = stretch_after_turn
        return batch

    def next_epoch(self) -> None:
        """Goes to the start of the next epoch, and skips what is left of this one.

        It remembers where this epoch ended, so that a restart can replay that end.  It does not for
        an epoch that is sharded over replica groups, which follows from the seeds alone.
        """
        super().next_epoch()
        # An epoch that is sharded over replica groups follows from the seeds alone.
        if self.resharder.seat is not None:
            self._previous.state = None

    @property
    def outlives_error(self) -> bool:
        """Always True: a map-style loader can go on after a batch has failed to load."""
        return True

    def pass_failed_batch(self) -> bool:
        """Skips the batch whose loading has just raised an error, and returns whether it could.

        The batch then counts as consumed.  It can't be skipped if the loader has no iterator, or if
        the sampler itself raised.
        """
        if self._iterator is None or self.index not in self._sampler.digests:
            return False
        self._note_order()
        if self._carried is not None:
            self._carried.advance()
        self.index += 1
        return True

    def _draw(self) -> Any:
        batch = super()._draw()
        self._note_order()
        if self._carried is not None:
            self._carried.advance()
        return batch

    def _note_order(self) -> None:
        """At the epoch's first batch, records the sampler's order of samples, to be saved later.

        It can't be recorded earlier, because torch's samplers shuffle only at the first draw.
        """
        if not self.index and self._sampler.drawn_order is not None:
            resharder = self.resharder
            resharder.stretch = replace(resharder.stretch, order=self._sampler.drawn_order)

    # ---- how far the epoch has come, and what kind of data it is

    def ledger(self) -> dict[str, Any]:
        """Returns the ``epoch``, ``index`` and ``digest`` of the last batch, for the step's record.

        ``digest`` is a hash of the batch's sample indices.  It is "" in a second call for the same
        batch, or if this rank did not draw that batch.
        """
        ledger = super().ledger()
        ledger["digest"] = self._sampler.digests.pop(self.index - 1, "")
        return ledger

    def _known_length(self) -> int:
        return 0 if self._turns else self._sampler.known_length()

    def group_batch(self) -> int:
        """Returns how many samples this replica group draws when each rank draws one batch.

        Ranks that read the same shard, as with tensor parallelism, count once.
        """
        return self._sampler.batch_size * min(self.resharder.group_shards, self._world_size)

    def global_batch(self, groups: int) -> int:
        """Returns the global batch size: the loader's batch size times the data-parallel size.

        The data-parallel size is a DistributedSampler's ``num_replicas``, if that is above 1.
        Otherwise it is ``groups``, the caller's count of data-parallel ranks.  It is capped at the
        world size.
        """
        shards = self._sampler.seat[0] if self._sampler.seat else 1
        return self._sampler.batch_size * min(shards if shards > 1 else groups, self._world_size)

    @property
    def rewindable(self) -> bool:
        """Always True: :meth:`load` can go back to an earlier batch by replaying the sampler."""
        return True

    # ---- saving and loading

    def state(self) -> dict[str, Any]:
        """Returns the position to save at this step boundary, such as the epoch and batch index.

        It includes the seeds of the generators that the script gave the loader and its samplers.
        """
        return {**super().state(), "user_seeds": self._generators.seeds}

    def load(self, state: dict[str, Any]) -> None:
        """Goes to the saved position ``state``, so that the next draw continues from there.

        If the number of ranks or the batch size has changed, the rest of the epoch is resharded.
        If this same rank saved ``state`` at this world size, the seeds of the loader's and the
        samplers' generators are restored too.
        """
        seeds = state.get("user_seeds", ())
        if len(seeds) == len(self._generators.seeds) and state.get("place") == self._place:
            self._generators.seeds = seeds
        super().load(state)

    def regroup(self, seeds: Mapping[str, int]) -> None:
        """Reseeds the data's random number generators after a restore on another number of ranks.

        The caller must call it after :meth:`load` and before the next draw.

        - Each generator that ``seeds`` names gets that seed.  The keys are as in the saved state.
        - Where ftrain seeds the loader and its samplers for an epoch, it now starts from the seeds
          that the script gave them in this process, and not from the saved ones.
        - If a RandomSampler gets a new seed, the current epoch is reshuffled with that seed.  That
          is skipped if the ranks have redistributed the epoch's unread samples among themselves,
          or if the epoch is sharded over replica groups.
        """
        super().regroup(seeds)
        self._generators.seeds = self._generators.set_up_seeds
        resharder = self.resharder
        order = resharder.stretch.order
        source = self._sampler.source
        is_shared = resharder.remainder is not None or resharder.seat is not None
        if order is None or is_shared or not isinstance(source, RandomSampler):
            return
        # Each rank shuffles for itself, and the saved order follows the generator that drew it.
        seed = self._new_order_seed(source, seeds)
        if self._seed_given and source.generator is None:
            seed = seeds.get(f"{NOW}:{SEED}")
        if seed is not None:
            resharder.stretch = replace(resharder.stretch, order=replace(order, shuffle=seed))

    # ---- opening and closing an epoch

    def _set_epoch(self) -> None:
        super()._set_epoch()
        if self._old_epoch:
            self._old_epoch.set_epoch(self._sampler, self.epoch)

    def _open(self) -> None:
        # An open epoch that was resharded needs no replay, because its parts are up to date.
        if self._epoch_start is not None and self.index:
            self._iterator = self._new_iterator({})
        else:
            super()._open()

    def _new_iterator(self, saved: dict[str, Any]) -> Iterator[Any]:
        loader = self.loader
        sampler = self._sampler
        resharder = self.resharder
        has_shard = resharder.seat is not None
        sampler.drawn_order = None
        # The order has to be taken from new generators, unless a saved one continues.
        if self._seed_epoch() and (not self.index or (saved and "dealt" not in saved)):
            resharder.stretch = resharder.fresh(self.epoch)
        if self._old_epoch and saved and "began" not in saved:
            self._repeat_old_start(saved)
        stretch = resharder.stretch
        prefetched = loader.num_workers * (loader.prefetch_factor or 0)

        def entries() -> Iterator[Any]:
            """Returns an iterator of each batch's sample indices, from the position on."""
            if self._turns is not None:
                return map(sampler.entry, self._turns.batches())
            if resharder.remainder is not None:
                return sampler.batched(resharder.remainder.samples(resharder.drawn(self.index)))
            if stretch.order is None:
                source = partial(sampler.remaining, stretch, stretch.since)
                if stretch.wraps:
                    skip = stretch.start // (stretch.world * stretch.batch)
                    whole_epoch = partial(iter, sampler.inner)
                    source = partial(wrap_around, whole_epoch, skip, self._parts, self.epoch)
                recorded = RecordedIterator(source, self._parts, ahead=prefetched, cheap=math.inf)
                return self._replay(recorded, saved)
            if self.index or has_shard:
                return sampler.remaining(stretch, self.index)
            return sampler.whole_epoch()

        if not self.index and not has_shard:
            return self._iterate(entries)
        # The loader draws its workers' seed, which must not disturb the replayed generators.
        generator = (loader.generator or torch.default_generator).clone_state()
        if self.old_seeds:
            generator = torch.Generator().manual_seed(self._group_seed() % 2**63)
        replayed_entries = entries()
        with replaced(loader, generator=generator):
            return self._iterate(lambda: replayed_entries)

    def _seed_epoch(self) -> bool:
        """Gives the loader and its samplers the epoch's generators, if ftrain seeds them at all."""
        if not (self._seed_given or self._old_epoch or self.resharder.seat is not None):
            return False
        seed = self.seed if self.sharded_over_groups else self._group_seed()
        self._generators.seed_epoch(seed, self.epoch)
        self._parts.find_generators()
        return True

    def _repeat_old_start(self, saved: dict[str, Any]) -> None:
        """Reproduces the sample order when resuming ``saved``, a position that ftrain 0.1.0 saved.

        That release shuffled twice when it started the loader's workers, and trained on the second
        order.  So this discards one shuffle too, and corrects the saved order if it is the first.
        """
        resharder = self.resharder
        stretch = resharder.stretch
        if draw_unused_order(self.loader, self._sampler, stretch.order, saved, self.epoch):
            resharder.stretch = replace(stretch, order=resharder.fresh(self.epoch).order)

    def _iterate(self, entries: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Returns ``iter(loader)``, with the sample indices coming from ``entries()``.

        ``entries()`` takes the place of the script's sampler, and yields the indices of each batch.
        Raises SessionError if the loader's ``__iter__`` does not start its sampler.
        """
        loader = self.loader
        sampler = self._sampler
        turns = self._turns
        sampler_started = False

        def supply() -> Iterator[Any]:
            nonlocal sampler_started
            sampler_started = True
            indexes = self.index if turns is None else iter(lambda: turns.newest, None)
            return self._for_workers(sampler.numbered(entries(), indexes))

        # The script may have saved or loaded the state of torchdata's loader, which must not apply.
        if has_state(loader):
            vars(loader).update(next_iter_state=None, _initial_iter_for_state_dict=False)
        stand_in = {self.resharder.sampler_attribute: sampler}
        with replaced(loader, **stand_in), sampler.supplying(supply):
            iterator = iter(loader)
        if not sampler_started:
            raise SessionError(
                f"{type(loader).__name__}.__iter__() does not start its sampler, so an epoch "
                "can't be resumed: write __iter__ as a generator, with `yield`"
            )
        return iterator

    def _for_workers(self, numbered: Iterator[tuple[int, Any]]) -> Iterator[Any]:
        """Turns (index, entry) pairs into entries that tell a worker which numbers to draw."""
        entries = (entry for _, entry in numbered)
        if self._carried is None or not self.loader.num_workers:
            return entries
        if self.old_seeds:
            seed, epoch = self._group_seed(), self.epoch
            return (BatchIndices(entry, mix(seed, epoch, index)) for index, entry in numbered)
        # The workers count the batches that they load, which are fewer than the steps under turns.
        carrying = self._carried.carrying(enumerate(entries, self._carried.consumed))
        return starmap(BatchIndices, carrying)

    def _start_idle(self, workers: Workers) -> None:
        if workers.loader is self.loader:
            if not self.old_seeds:
                self._seed_epoch()  # the workers' seed comes from the loader's generator
            self._iterate(lambda: iter(()))

    def _close(self) -> None:
        # Version 0.1.0's epoch ran with seeded generators, which the next one may not use.
        if self._old_epoch:
            self._generators.put_back()
        super()._close()

    # ---- replica groups

    def join_group(self, group: int, *, shard: bool = True) -> None:
        """Records that this rank is in replica group number ``group``.

        ``shard`` says whether ftrain may shard epochs over the groups.  It never does if the
        script's DistributedSampler already spans more ranks than one group has.
        """
        self._replica_group = group
        # A DistributedSampler for more ranks than the group has shards over the groups itself.
        self._may_shard = shard and self.resharder.group_shards <= self._world_size

    def _group_seed(self) -> int:
        """Returns the data's seed for this replica group: ``self.seed`` mixed with its number.

        It is ``self.seed`` itself in group 0, without groups, and in an epoch that ftrain 0.1.0
        began.
        """
        if self._replica_group and not self._old_epoch:
            return mix(self.seed, self._replica_group)
        return self.seed

    @property
    def shard(self) -> int:
        """The index of the data shard that this rank reads within its replica group.

        If the sampler's order is known, it is the sampler's ``rank``, or 0 if the sampler does not
        shard.  Otherwise it is this process's rank.
        """
        return self.resharder.group_shard

    @property
    def sharded_over_groups(self) -> bool:
        """Whether epochs may be sharded over the replica groups.

        It is False if the sampler's order is not known, if :meth:`join_group` got ``shard=False``,
        or if the script's sampler already shards over the groups.
        """
        return self._sampler.seat is not None and self._may_shard

    def matching_settings(self) -> dict[str, int]:
        """Returns the settings that must match in all replica groups to shard an epoch over them.

        These are the batch size, the dataset's length and a shuffling DistributedSampler's seed,
        each keyed by a description for the user.  The result is {} if epochs are not sharded over
        the groups.
        """
        if not self.sharded_over_groups:
            return {}
        samples = len(self.loader.dataset)  # type: ignore[arg-type]
        batch_size = self.resharder.fresh(self.epoch).batch
        settings = {"the batch size": batch_size, "the number of samples": samples}
        innermost = self._sampler.chain[-1]
        if getattr(innermost, "shuffle", False):
            settings["the seed of the DistributedSampler"] = getattr(innermost, "seed", 0)
        return settings

    def shard_batches(self, groups: int, group: int, quota: int) -> None:
        """Shards the rest of the epoch over ``groups`` replica groups; this one is ``group``.

        The batches are handed out ``quota`` at a time, counted over all groups.  For example, with
        2 groups and a ``quota`` of 6, each group draws 3 of every 6 batches.  It does nothing if
        epochs can't be sharded over the groups (:attr:`sharded_over_groups`).
        """
        shards = self.resharder.group_shards
        self._reseat((groups * shards, group * shards + self.resharder.group_shard, quota * shards))

    def shard_samples(self, batches: Sequence[int], group: int) -> None:
        """Shards the rest of the epoch over replica groups whose batch sizes may differ.

        ``batches[i]`` is the number of samples that group ``i`` takes in one draw, and ``group`` is
        this group's index.  It does nothing if epochs can't be sharded over the groups
        (:attr:`sharded_over_groups`).
        """
        first_sample = sum(batches[:group]) + self.resharder.group_shard * self._sampler.batch_size
        self._reseat((sum(batches), first_sample, sum(batches)), by_sample=True)

    def _reseat(self, seat: tuple[int, int, int], *, by_sample: bool = False) -> None:
        """Reshards the rest of the epoch over the replica groups, from the next draw on.

        ``seat`` says which part of the data this rank gets.  Its totals are over all groups:

        - normally (number of shards, this rank's shard, batches handed out at a time);
        - with ``by_sample``, (samples per draw, this rank's offset among them, samples per draw).

        It does nothing if ``seat`` is unchanged, if the groups draw by turns, or if the epoch can't
        be sharded over them.
        """
        if seat == self.resharder.seat or self._turns or not self.sharded_over_groups:
            return
        if self._old_epoch and self._old_epoch.uses_own_state:
            return
        self.resharder.reseat(seat, self.epoch, self.index, by_sample=by_sample)
        self._iterator = None

    def shard_turns(self, upcoming: Callable[[], Iterator[Turn]]) -> None:
        """Makes this replica group draw by turns from now on, so that groups can sit out steps.

        ``upcoming()`` yields the current turn, and then the expected ones for prefetching.  Call
        :meth:`shard_samples` first.  It does nothing if turns are already in use, or if epochs
        can't be sharded over the groups (:attr:`sharded_over_groups`).
        """
        if self.sharded_over_groups and self._turns is None:
            size = self._sampler.batch_size
            self._turns = Turns(upcoming, self.shard * size, size, self._sampler.drops_last)
            self._iterator = None

    def give_back(self, drawn: Sequence[tuple[int, int]]) -> bool:
        """Requeues batches that were not trained on, so that they are drawn again in this epoch.

        ``drawn`` has a pair for each batch: the replica group that drew it, and how many batches
        ago (0 is the newest).  Returns False if they can't be requeued, as when the epoch is not
        sharded over the groups.
        """
        if not self.sharded_over_groups or (self._old_epoch and self._old_epoch.uses_own_state):
            return False
        requeued = self.resharder.give_back(drawn, self.index)
        if requeued:
            self._iterator = None
        return requeued

    def order_seed(self) -> int:
        """Returns a seed that all replica groups could shuffle with (see :meth:`share_order`).

        It is the first of these that exists: the sampler's ``seed`` attribute, the seed of a
        sampler's generator, the seed of the loader's generator, and ``self.seed``.
        """
        sampler_seed = getattr(self._sampler.chain[-1], "seed", None)
        seeds = [sampler_seed, *reversed(self._generators.seeds)]
        return next((seed for seed in seeds if isinstance(seed, int)), self.seed) % 2**63

    def share_order(self, seed: int) -> None:
        """Makes the loader shuffle each epoch as ``DistributedSampler(seed=seed)`` would.

        Replica groups that pass the same ``seed`` then agree on the order of the samples.  It has
        no effect if the sampler does not shuffle, or if epochs can't be sharded over the groups.
        """
        self.resharder.order_seed = seed if self.sharded_over_groups else None

    def order_settings(self) -> dict[str, object]:
        """Returns the settings that all replica groups must share to use one order of samples.

        These are the number of samples, ``shuffle`` and ``drop_last``, each keyed by a description
        for the user.  The result is {} if epochs are not sharded over the groups.
        """
        order = self._sampler.fresh().order if self.sharded_over_groups else None
        if order is None:
            return {}
        return {
            "the number of samples": order.length,
            "the loader's shuffle": order.shuffle is not None,
            "the loader's drop_last": self._sampler.drops_last,
        }

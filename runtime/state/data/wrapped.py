"""The data position inside a framework's iterator, which may prefetch, shard or combine batches.

ftrain uses that iterator as it is.  A resume *replays* the epoch: it draws batches from a new
iterator and discards them, up to the saved position.  A sampler *entry* is the indices of one
batch.  If a single map-style DataLoader is behind the iterator, the replay loads only the first
entry and the last few, so its cost does not grow with the position.  The rest are the *gap*.

An error in loading one of that loader's batches is *deferred*: the loader yields it as a
``FailedBatch`` (``failed_batches.py``), and the position raises it.  So the epoch can go on without
that batch.

A *stream* is an iterable dataset.  A *cursor* is a position that the data saves in its own
``state_dict``.  Ranks *take turns* if they divide one common order of the samples among themselves.
To *reshard* an epoch is to continue it with another number of ranks or another batch size.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property, partial
from itertools import islice, repeat
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, IterableDataset, RandomSampler

from ftrain.runtime.state.data.dataset_summary import size_of
from ftrain.runtime.state.data.failed_batches import FailedBatch, watched
from ftrain.runtime.state.data.libraries.huggingface_split import SplitStream, split_stream
from ftrain.runtime.state.data.loader_position import follows_its_sampler
from ftrain.runtime.state.data.parts import DataParts, Encoded, has_state
from ftrain.runtime.state.data.position import DataPosition
from ftrain.runtime.state.data.repeats import repeat_notice
from ftrain.runtime.state.data.replay import RELOADED_MAX, RecordedIterator
from ftrain.runtime.state.data.resharding import Progress, Resharder
from ftrain.runtime.state.data.sampling import ResumableSampler, Stretch, skipped
from ftrain.runtime.state.data.shard_split import is_split_again
from ftrain.runtime.state.data.shuffle_order import ShuffleOrder
from ftrain.runtime.state.data.workers import BatchIndices, Workers, replaced
from ftrain.runtime.state.random_state import mix

_RELOADED = 3  # batches: the first, the last consumed one, and the draw that prefetched that
_ONE_ORDER = (
    {"DistributedSampler"},
    {"BatchSamplerShard", "SeedableRandomSampler"},  # Accelerate's
    {"BatchSamplerShard", "SequentialSampler"},
    {"BatchSamplerShard", "RandomSampler"},  # with a ShuffleOrder
)
_ONE_RANKS_ORDER = ({"SeedableRandomSampler"}, {"SequentialSampler"}, {"RandomSampler"})


class WrappedPosition(DataPosition):
    """Counts the batches drawn from a framework's iterable, and replays it after a restart.

    Args:
        data: the framework's iterable.
        loader: the DataLoader behind ``data``, if ``data`` yields one batch for each of its
            batches.  None if there is no single such loader.
        seed, rank, world_size: as for :class:`DataPosition`.
        batch_size: the batch size of one rank; 1 if it is unknown.
        collective: drawing a batch involves all ranks, so all must replay in the same way.
    """

    resharder: WrappedResharder

    def __init__(
        self,
        data: Any,
        loader: Any,
        seed: int | None,
        rank: int,
        world_size: int,
        batch_size: int,
        *,
        collective: bool = False,
    ) -> None:
        # These come first because the base class needs them for ``_new_resharder``.  ``_loader`` is
        # the given loader only if its position is that of its sampler.
        self._batch_size = batch_size
        self._given_loader = loader
        self._loader = loader if follows_its_sampler(loader) and not has_state(loader) else None
        self._order = None if self._loader is None else ShuffleOrder.of(samplers_of(loader)[-1])
        self.collective = collective
        super().__init__(data, seed, rank, world_size, os.getpid())
        self.sets_epoch = True  # False: the framework calls set_epoch
        # If the framework prefetches, the data's own cursor is ahead of the position.
        self.prefetches = False
        self._saved_world = world_size
        self._sampler: ResumableSampler | None = None
        if self._loader is not None:
            self._slot = "sampler" if loader.batch_sampler is None else "batch_sampler"
            inner = getattr(loader, self._slot)
            self._sampler = ResumableSampler(inner, self._slot != "sampler")
            self._carry(loader)
        self._gap = 0  # sampler entries after the first that the next iterator leaves out
        # The framework may change samplers between iter() and the first next().
        self._at_first_draw: Encoded | None = None
        self._in_process_loaders = [
            one for one in self._in_process_loaders if one is not self._loader
        ]
        # A subclass's own __iter__ may work on the batches.
        self._defers = getattr(type(self._loader), "__iter__", None) is DataLoader.__iter__
        self._failed: FailedBatch | None = None  # the batch at the position, once it is drawn
        self._passed: list[int] = []  # the failed batches of this epoch that were left out

    def _new_resharder(self, workers: Sequence[Workers]) -> WrappedResharder:
        return WrappedResharder(
            self.data,
            self._parts,
            workers,
            self._rank,
            self._world_size,
            split=split_stream(self._given_loader, self._world_size),
            loader=self._loader,
            order=self._order,
            batch_size=self._batch_size,
            collective=self.collective,
        )

    @property
    def exhausted(self) -> bool:
        """Whether the epoch's iterator has ended."""
        return self._reached_end

    @property
    def rewindable_by_replay(self) -> bool:
        """Whether a rollback can return to an earlier batch by replaying, without a restart.

        It is True if a single map-style loader is behind the data, its sampler alone decides which
        batch comes next, and the loader has no ``state_dict``.
        """
        return self._loader is not None

    def group_batch(self) -> int:
        """Return the batch size of one rank times the number of ranks in this replica group."""
        return self._batch_size * self._world_size

    def regroup(self, seeds: Mapping[str, int]) -> None:
        """Give new seeds to some random generators of the loaded position, after a resize.

        ``seeds`` maps keys of :meth:`restored_digests` to new seeds.  If the sampler gets one and
        the ranks don't take turns, its saved shuffle is dropped, so that no two ranks repeat the
        same order.  The caller must call this between :meth:`load` and the replay.
        """
        super().regroup(seeds)
        if self._order is None or self.resharder.drawing["in_turn"]:
            return
        # Each rank shuffles for itself, and must not repeat another's order.
        if self._new_order_seed(samplers_of(self._loader)[-1], seeds) is not None:
            self._order.state = b""

    def state(self) -> dict[str, Any]:
        """Return the position for a snapshot, with what a replay through the framework needs.

        To the base class's state it adds how the ranks divide the data, the failed batches that
        were left out, the shuffle order, and the samplers' attributes at the epoch's first draw.
        """
        state = super().state()
        state["drawing"] = self.resharder.drawing
        if self._passed:
            state["passed"] = self._passed.copy()
        if self._order is not None:
            state["shuffle_order"] = self._order.state
        if self._to_replay is None and self._epoch_start is not None:
            state["first_draw"] = self._at_first_draw
            if self._at_first_draw is None:
                state["attributes"] = self._parts.attributes()
            # Workers that start with the epoch get their seed from the replay.  An epoch that
            # version 0.1.0 began has no record of which were running.
            running = self._epoch_start.get("running", ())
            state["workers"] = {name: state["workers"][name] for name in running}
        return state

    def load(self, state: dict[str, Any]) -> None:
        """Go to a position that :meth:`state` returned.  The replay happens at the next draw.

        Running loader workers are dropped, so that the replay starts them again.
        """
        for workers in self._workers.values():
            # A replay has to start the workers as the recorded epoch did.
            if workers.running:
                workers.loader._iterator = None
        self._saved_world = state.get("dealt", {}).get("world", self._world_size)
        self._failed = None
        self._passed = list(state.get("passed", ()))
        if self._order is not None:
            self._order.state = state.get("shuffle_order", b"")
        super().load(state)
        saved = self._to_replay
        if saved and saved.get("recorded") and saved["place"] != self._place:
            own = saved["first_draw"] = self._parts.attributes()  # such as the sampler's epoch
            saved["began"]["attributes"] = saved["recorded"]["start"]["attributes"] = own

    def open_epoch(self, epoch: int) -> None:
        """Go to the start of ``epoch``, and replace the current iterator with ``iter(data)``."""
        self.epoch, self.index = epoch, 0
        self._close()
        self.open()

    def open(self) -> None:
        """Create the epoch's iterator and replay it to the position now, not at the next draw."""
        self._prepare()
        with self._starting_workers():
            self._open()

    def next_in_epoch(self) -> Any:
        """Return the epoch's next batch, or raise StopIteration at its end.

        If the previous call raised a batch's deferred error, that batch is left out first.
        """
        # The script has caught the failed batch's error, or it would not ask for another batch.
        if self._failed is not None:
            self.pass_failed_batch()
        if self._iterator is None or self._at_first_draw is not None:
            return super().next_in_epoch()
        # If the framework's iterator is a generator, it starts the workers at its first next().
        with self._starting_workers():
            return super().next_in_epoch()

    @property
    def outlives_error(self) -> bool:
        """Whether the last draw raised a deferred error, so the epoch can go on past that batch."""
        return self._failed is not None

    def pass_failed_batch(self) -> bool:
        """Move past the batch that has just failed to load, and record that it was left out.

        Returns False, and does nothing, if the last draw raised no deferred error.
        """
        if self._failed is None:
            return False
        self._failed = None
        self._passed.append(self.index)
        if self._carried is not None:
            self._carried.advance()
        self.index += 1
        return True

    def _draw(self) -> Any:
        batch = super()._draw()
        if self._failed is not None:
            self._failed.reraise()
        if self._carried is not None:
            self._carried.advance()
        return batch

    def _close(self) -> None:
        super()._close()
        self._failed = None
        self._passed = []

    def _arrived(self, number: int, batch: Any) -> Any:
        """Return a ``batch`` that the iterator has yielded, or None if it failed or is left out.

        ``number`` counts the batches since the epoch began or was last resharded.

        - A new batch that failed to load gives None.  Its error is stored for ``_draw`` to raise.
        - A replayed batch that the saved run left out gives None, even if it loads now.
        - A replayed batch that fails only now raises its error.  But if the dataset has changed, it
          gives None and is recorded as left out.
        """
        index = self.resharder.stretch.since + number
        # A batch that the saved run left out stays out, even if it can be loaded by now.
        if index < self.index and index in self._passed:
            return None
        if not isinstance(batch, FailedBatch):
            return batch
        if index >= self.index:
            self._failed = batch
        elif self.dataset_changed:
            self._passed.append(index)
        else:
            batch.reraise()
        return None

    def _new_iterator(self, saved: dict[str, Any]) -> Iterator[Any]:
        self._at_first_draw, self._gap = saved.get("first_draw"), 0
        if self._may_skip() and not saved.get("recorded"):  # after adopt(), in mid-epoch
            self._gap = self._gap_before(self._replayed_batches())
        return self._replay(_Replay(self, self._parts, self._may_skip()), saved)

    def _replayed_batches(self) -> int:
        return self.index - self.resharder.stretch.since

    def _gap_before(self, consumed: int) -> int:
        """The gap in a replay of ``consumed`` batches.  Each later batch keeps its worker."""
        assert self._loader is not None
        gap = max(0, consumed - _RELOADED)
        return gap - gap % max(1, int(self._loader.num_workers))

    def _known_length(self) -> int:
        return self._sampler.known_length() if self._sampler is not None else 0

    def _may_skip(self) -> bool:
        return self._sampler is not None and not self._parts.stateful

    def _resharded_at(self) -> int:
        if self.resharder.rest is not None:
            return 0
        stretch = self.resharder.stretch
        return stretch.start // (stretch.world * stretch.batch)

    def _iterate(self) -> Iterator[Any]:
        entries = partial(self._entries, self._resharded_at(), self._gap)
        if self.resharder.rest is not None:
            # Persistent workers still hold the script's stream, and not the resharded rest.
            self._drop_workers()
        with self._intercepting(entries):
            iterator = iter(self.data)
        return self._batches(iterator, entries, self._gap)

    def _batches(
        self, iterator: Iterator[Any], entries: Callable[[], Iterator[Any]], gap: int
    ) -> Iterator[Any]:
        if self._at_first_draw is None:
            self._at_first_draw = self._parts.attributes()
        else:
            self._parts.set_attributes(self._at_first_draw)
        with self._intercepting(entries):
            skipped(iterator, self._resharded_at() if self._sampler is None else 0)
            first = list(islice(iterator, 1))
        if first:
            yield first.pop()
            yield from repeat(None, gap)
            yield from iterator

    def _entries(self, start: int, gap: int) -> Iterator[Any]:
        assert self._sampler is not None
        entries = iter(self._sampler.inner)
        if self._order is not None and self._order.state and self.resharder.stretch.since > 0:
            entries = self._order.repeated(entries)
        elif self._order is not None:
            entries = self._order.recorded(entries)
        numbered = _kept(entries, start, gap)
        if self._carried is None:
            return (entry for _, entry in numbered)
        defers = self._defers
        if self.old_seeds:
            # On more ranks the entries' numbers go back, and their seeds must not come again.
            resized_at = [self.resharder.stretch.since] if self.resharder.stretch.since else []
            seed = mix(self.seed, self._rank, self.epoch, *resized_at)
            return (BatchIndices(entry, mix(seed, start + n), defers) for n, entry in numbered)
        carrying = self._carried.carrying(numbered, reloaded=1)
        return (BatchIndices(entry, carry, defers) for entry, carry in carrying)

    @contextmanager
    def _intercepting(self, entries: Callable[[], Iterator[Any]]) -> Iterator[None]:
        """Control which samples the DataLoader reads, for iterators created in the ``with`` block.

        - A map-style loader takes its indices from ``entries()`` instead of from its sampler.
        - The loader of a resharded stream gets the unread rest of the stream as its dataset.
        - Other data is not affected.
        """
        loader, sampler = self._loader, self._sampler
        if self.resharder.split is not None and self.resharder.rest is not None:
            with replaced(self.resharder.split.loader, dataset=self.resharder.rest):
                yield
            return
        if loader is None or sampler is None:
            yield
            return

        # The sampler is replaced only during this call, because the framework reads it too.
        def get_iterator() -> Any:
            with replaced(loader, **{self._slot: sampler}):
                return watched(type(loader)._get_iterator(loader), defers=self._defers)

        vars(loader)["_get_iterator"] = get_iterator
        try:
            with sampler.supplying(entries):
                yield
        finally:
            del vars(loader)["_get_iterator"]

    def _start_idle(self, workers: Workers) -> None:
        if workers.loader is not self._loader:
            workers.start_idle()
            return
        with self._intercepting(lambda: iter(())):
            DataLoader.__iter__(workers.loader)

    def _set_epoch(self) -> None:
        if self.sets_epoch:
            super()._set_epoch()

    def is_split_again(self, saved: Mapping[str, Any], now: Mapping[str, Any]) -> bool:
        """Whether a resize explains why this rank's dataset has another length than when saved.

        A script that splits its data by rank may have 100 samples on each of 4 ranks, and then 50
        on each of 8.  That needs no warning of a changed dataset.  ``saved`` and ``now`` are the
        dataset summaries of the saved run and of this one, with the length under ``"samples"``.
        """
        before, after = saved.get("samples", 0), now.get("samples", 0)
        return is_split_again(before, self._saved_world, after, self._world_size)


class WrappedResharder(Resharder):
    """Continues a framework's epoch after the number of ranks or the batch size has changed.

    The samples already consumed are rounded down to whole steps of the new size, so some may be
    repeated.  If ftrain can't tell how the data is split by rank, the epoch may start again.

    Args:
        split: the stream behind ``data``, if the script gives each rank a different part of it.
        loader: the map-style loader behind ``data``, if its sampler alone decides the next batch.
        order: the recorded order of that loader's RandomSampler, if it has one.
        batch_size: the batch size of one rank.
        collective: whether drawing a batch involves all ranks.
    """

    # A trainer loads its position late, when the ranks no longer meet.
    examines_resize = False

    def __init__(
        self,
        data: Any,
        parts: DataParts,
        workers: Sequence[Workers],
        rank: int,
        world_size: int,
        *,
        split: SplitStream | None,
        loader: Any,
        order: ShuffleOrder | None,
        batch_size: int,
        collective: bool,
    ) -> None:
        super().__init__(data, parts, workers, rank, world_size)
        self.split = split
        self._split_record = split and split.fresh
        self._loader = loader
        self._order = order
        self._batch_size = batch_size
        self._collective = collective

    def fresh(self, epoch: int) -> Stretch:
        """Return the stretch for a whole epoch, at the current number of ranks and batch size."""
        return Stretch(self.world_size, self._batch_size)

    def loader_of_unknown_order(self) -> Any:
        """Return the map-style loader if ftrain can't tell how its samples are divided by rank.

        The caller then checks that the ranks together cover the dataset.  Returns None if the
        samplers are known to make the ranks take turns, or if there is no map-style loader.
        """
        return None if _has_one_order(self._loader, self.world_size) else self._loader

    def _reshard(self, progress: Progress) -> Stretch:
        before = progress.stretch
        consumed = progress.consumed
        now = self.fresh(progress.epoch)
        if before.same_layout(now):
            return before
        own = self.drawing
        # Earlier releases did not save it, and a single rank does not show how several have drawn.
        shown = before.world == 1 or now.world > 1 or self._collective
        then = progress.state.get("drawing", own | {"in_turn": own["in_turn"] and shown})
        samples = 1  # for each one that is counted
        if own["stream_batch"] and own["stream_batch"] == then["stream_batch"]:
            # A framework may not tell a stream's batch size, so whole batches are counted.
            consumed = consumed // before.batch * now.batch
            samples = own["stream_batch"] / now.batch
        step = now.world * now.batch * progress.multiple
        layouts = before.told_from(now)
        used = round(consumed * samples)
        split_again = is_split_again(then["samples"], before.world, own["samples"], now.world)
        # Far into a stream, to start again would cost more than the samples that it saves.
        early = own["stream_batch"] and consumed <= step * RELOADED_MAX
        knows_order = self._order is None or self._order.state
        if own == then and own["in_turn"] and knows_order:
            self._warn_of_repeats(round(consumed % step * samples), layouts)
        elif split_again or (early and before.world != now.world and self._parts.can_reread()):
            cause = f"ftrain can't tell how the data is split by rank, and {layouts}"
            if used:
                self._notify(repeat_notice(used, f"it starts again, because {cause}", bound=True))
            return replace(now, since=progress.index)
        else:
            self._warn(
                f"up to {used} of them, since ftrain can't tell which ones the ranks have used. It "
                f"continues at the nearest whole step, because {layouts}"
            )
        return before.after(now, progress.index, consumed, step)

    @cached_property
    def drawing(self) -> dict[str, Any]:
        """A dict that says how the ranks divide the data.  Resharding compares it to the saved one.

        The keys are:
            in_turn: whether the ranks take turns in an order that is the same for any number of
                ranks.
            shuffles: whether they take turns under a plain RandomSampler.  A stream lacks this key.
            samples: the length of a map-style dataset; 0 for a stream, or if it is unknown.
            stream_batch: the batch size of a stream; 0 for other data.
        """
        loaders = [one for one in self._parts.parts.values() if isinstance(one, DataLoader)]
        if not loaders or not isinstance(dataset := loaders[0].dataset, IterableDataset):
            in_turn = _has_one_order(self._loader, self.world_size)
            shuffles = in_turn and type(samplers_of(self._loader)[-1]) is RandomSampler
            in_turn = in_turn and (self._order is not None or not shuffles)
            samples = sum(size_of(one.dataset) or 0 for one in loaders[:1])
            return {"in_turn": in_turn, "shuffles": shuffles, "samples": samples, "stream_batch": 0}
        # Accelerate reads a stream on rank 0, or has each rank keep its batches of the whole.
        shared = self.world_size == 1 or type(dataset).__name__ == "IterableDatasetShard"
        in_turn = self._collective or (shared and not self._workers)
        splits = any(getattr(one, "split_batches", False) for one in (self._data, dataset))
        batch = loaders[0].batch_size or 1
        return {"in_turn": in_turn and not splits, "samples": 0, "stream_batch": batch}


class _Replay(RecordedIterator):
    """Iterates a framework's data, and records what a resume needs to return to the same batch.

    A resume tries two shortcuts before it loads all consumed batches again:

    - If the framework prefetches, it loads a saved cursor and reads only the last batch again.
    - With ``may_skip``, it loads only the first and the last few batches, and skips the gap.
    """

    def __init__(self, position: WrappedPosition, parts: DataParts, may_skip: bool) -> None:
        super().__init__(
            position._iterate,
            parts,
            cheap=sum(one.loader.num_workers for one in position._workers.values()),
            shortcuts=not position.prefetches,
            log_all=may_skip,
        )
        self._position, self._may_skip = position, may_skip

    def _open(self, count: int) -> None:
        super()._open(count)
        self._iterator = map(self._position._arrived, itertools.count(count), self._iterator)

    def restart(self, record: Mapping[str, Any]) -> None:
        """Start a new iteration that shuffles as the saved one did, after the epoch was resharded.

        ``record`` is the saved result of :meth:`record`.  Its RNG states are kept until the first
        draw, because the framework shuffles only then.
        """
        super().restart(record)
        self._first_random = self._parts.random() | record["log"].get(0, {})

    def record(self, consumed: int) -> dict[str, Any]:
        """Return what :meth:`resume` needs to continue after ``consumed`` batches.

        A framework that prefetches reads each batch one draw early.  So if the data has a cursor,
        the result may also have ``"prefetch"``: the cursor and RNG state from before the last
        consumed batch was read.
        """
        record, position = super().record(consumed), self._position
        earlier = self._draws.get(consumed - 2)
        if position.prefetches and not position.collective and earlier and earlier["after"]:
            record["prefetch"] = {"before": earlier["before"], "random": earlier["random"]}
        return record

    def resume(self, record: Mapping[str, Any]) -> bool:
        position = self._position
        carried = None if position.old_seeds else position._carried
        # With new numbers, as for another number of workers, the last batch can't be compared.
        return self._resume(record) or (carried is not None and not carried.repeats_last)

    def _resume(self, record: Mapping[str, Any]) -> bool:
        position = self._position
        # If the last draw used random numbers too, the RNG states of two draws would get mixed.
        if "prefetch" in record and not record["last"]["random"]:
            self._adopt(record)
            if self._from_cursor(record["consumed"], record["last"] | record["prefetch"]):
                self._draws[record["consumed"] - 1] = record["last"]
                return True
        if self._may_skip and record["consumed"] > _RELOADED and not record.get("kept"):
            position._gap = position._gap_before(record["consumed"])
            reproduced = super().resume(record)
            position._gap = 0
            # The workers' generators are carried, so a batch depends on no earlier one.
            if reproduced or position._workers or position.dataset_changed:
                return reproduced
        return super().resume(record)


def samplers_of(loader: Any) -> list[Any]:
    """Return a map-style loader's batch samplers, outermost first, and then the inner sampler."""
    found = [loader.sampler if loader.batch_sampler is None else loader.batch_sampler]
    while isinstance(outer := found[-1], BatchSampler):
        inner = getattr(outer, "batch_sampler", getattr(outer, "sampler", None))
        if inner is None:
            break
        found.append(inner)
    return found


def known_batches(data: Any) -> int:
    """Return the number of batches in an epoch of ``data``, or 0 if it is not safe to ask.

    Only a DataLoader with a sized dataset and torch's or Accelerate's samplers is asked.  Another
    sampler may take long to count, or draw random numbers.
    """
    if not isinstance(data, DataLoader) or size_of(data.dataset) is None:
        return 0
    modules = (type(one).__module__ for one in samplers_of(data))
    return len(data) if all(one.startswith(("torch.", "accelerate.")) for one in modules) else 0


def _has_one_order(loader: Any, world_size: int) -> bool:
    """Whether the loader's samplers make the ranks take turns in one order of the samples.

    That order must be the same for any number of ranks.  The samplers are judged by their class
    names.  The result is False if ``loader`` is None.
    """
    if loader is None:
        return False
    kinds = {type(one).__name__ for one in samplers_of(loader)} - {"BatchSampler"}
    return kinds in _ONE_ORDER or (world_size == 1 and kinds in _ONE_RANKS_ORDER)


def _kept(entries: Iterable[Any], start: int, gap: int) -> Iterator[tuple[int, Any]]:
    """Yield sampler entry number ``start``, skip the next ``gap`` entries, and yield the rest.

    For example, ``start=2, gap=3`` yields the entries 2, 6, 7 and so on.  Each comes after its
    distance from ``start``.
    """
    for number, entry in enumerate(entries, -start):
        if number == 0 or number > gap:
            yield number, entry

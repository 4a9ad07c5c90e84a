"""Where a run stands in its data, as a value that can be saved and restored.

The *position* is the epoch and ``index``, the number of batches consumed in it.  Prefetched batches
don't count.  An undisturbed run iterates the user's objects as a plain loop would, and records how
each epoch began.  A resumed run *replays* the epoch: it restores that beginning, creates an
iterator and advances it to the position.

:class:`DataPosition` handles any iterable, and its subclass ``LoaderPosition`` a map-style
DataLoader.  A :class:`Resharder` *reshards* an epoch: it divides the unread samples anew when the
*layout* (the world size and the batch size) has changed.  An :class:`OldEpoch` has the rules for an
epoch that version 0.1.0 began.

The data's *parts* are the loaders, samplers and datasets in it (``parts.py``).  A part has a
*cursor* if its own ``state_dict`` says how far it was read.  *Generators* are random number
generators.  A sampler's order is *known* if ftrain can compute it, as for a DistributedSampler.
"""

from __future__ import annotations

import inspect
import math
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import torch
from torch.utils.data import (
    DataLoader,
    IterableDataset,
    RandomSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from ftrain.runtime.state.data.epoch_samples import SAMPLES_MAX, watch
from ftrain.runtime.state.data.failed_batches import loads_in_process, watching
from ftrain.runtime.state.data.notices import (
    kept_in_workers_notice,
    library_notice,
    mismatch_remedy,
)
from ftrain.runtime.state.data.old_epoch import OldEpoch
from ftrain.runtime.state.data.parts import DataParts, has_state
from ftrain.runtime.state.data.replay import RELOADED_MAX, RecordedIterator, digest
from ftrain.runtime.state.data.resharding import Resharder, batch_size_of, length_of
from ftrain.runtime.state.data.sampling import Stretch, from_torchdata, skipped
from ftrain.runtime.state.data.saved_generators import (
    ORDER,
    SEED,
    digests_of,
    saved_digests,
    with_seeds,
)
from ftrain.runtime.state.data.saved_position import (
    PreviousEpoch,
    drop_other_ranks_values,
    replace_generators,
)
from ftrain.runtime.state.data.turns import Turn
from ftrain.runtime.state.data.worker_random import WorkerRandom
from ftrain.runtime.state.data.workers import Workers, has_worker_processes
from ftrain.runtime.state.loading.resume_notes import NOTES, Note, Severity
from ftrain.runtime.state.random_state import mix, random_state, set_random_state

_UNSEEDED_SAMPLERS = (RandomSampler, SubsetRandomSampler, WeightedRandomSampler)


class DataPosition:
    """Iterates any iterable, epoch after epoch, and counts the batches that were consumed.

    Iterators are created lazily.  After :meth:`load` or :meth:`next_epoch` there is none, until the
    next draw creates one that stands at the position.

    Args:
        data: the iterable, or None if the steps have no batches.
        seed: decides the order of a loader and its workers' random numbers.  With None, both are
            those of plain PyTorch.
        rank, world_size: this rank's place in its replica group.
        rank_pid: the rank's process id.  A loader's workers end when that process does.
    """

    # Callers set the next four on an instance.  A resharded epoch continues at a multiple of this
    # many batches, so that it does not continue inside a gradient accumulation.
    multiple = 1
    # The script has loaded a cursor itself, which may stand at the end of an epoch.
    may_start_at_end = False
    # The data differs from that of the loaded state, so a replay may give other batches.
    dataset_changed = False
    # This replica group skips the current step, which other groups train.
    idle = False
    # The run began under a release that seeded the workers itself; see ``saved_position.py``.
    old_seeds = False

    # Whether the ``state_dict`` of ``data`` itself is saved, besides those of the parts in it.
    _uses_root_state = True

    def __init__(
        self,
        data: Iterable[Any] | None,
        seed: int | None,
        rank: int = 0,
        world_size: int = 1,
        rank_pid: int = 0,
    ) -> None:
        # The position itself: the epoch, and how many of its batches were consumed.
        self.epoch = 0
        self.index = 0

        # This rank's place.  A saved position has the rank and the world size as one list.
        self._rank = rank
        self._world_size = world_size
        self._place = [rank, world_size]
        self._replica_group = 0

        # The data, the loaders, samplers and datasets in it, and its loaders with and without
        # worker processes.
        self.data: Any = data
        self._parts = DataParts(data, root_state=self._uses_root_state)
        self._workers = {
            name: Workers(part, rank_pid)
            for name, part in self._parts.parts.items()
            if has_worker_processes(part)
        }
        self._in_process_loaders = [*filter(loads_in_process, self._parts.parts.values())]
        self._warned_of_workers = False
        # The generators of the workers whose batches this position numbers; see ``_carry``.
        self._carried: WorkerRandom | None = None

        # The seeds as the script has set them up.  Ranks with equal ``_seeding`` are seeded alike.
        self.seed = torch.initial_seed() % 2**63 if seed is None else seed
        self._seeding = digest([self.seed, self._parts.generators()])
        self._set_up_digests = self.generator_digests()

        # The open epoch: the state of the parts when it began, its iterator, and the recorder of
        # the iterator or sampler if a replay needs one.  ``_reached_end`` says that the iterator
        # has raised StopIteration.
        self._epoch_start: dict[str, Any] | None = None
        self._iterator: Iterator[Any] | None = None
        self._recorded: RecordedIterator | None = None
        self._reached_end = False

        # ``set_epoch`` is called once, when the epoch is entered.  After a rollback within the
        # epoch it is not called again, because that would override a later call by the script.
        self._entered = False
        self._skips_set_epoch = False

        # The last state that :meth:`load` was given, and a working copy of it that is kept until
        # its iterator has been rebuilt.  The previous epoch matters to a resume between two epochs.
        self._loaded: Mapping[str, Any] = {}
        self._to_replay: dict[str, Any] | None = None
        self._previous = PreviousEpoch()
        self._old_epoch: OldEpoch | None = None

        # The result of ``_known_length`` and the epoch that it was computed for.
        self._length = 0
        self._length_epoch = -1

        self.resharder = self._new_resharder(list(self._workers.values()))

        notice = "" if rank else library_notice(self._parts)
        if notice:
            # The stack level is that of the line that creates the Session.
            warnings.warn(notice, stacklevel=4)

    def _new_resharder(self, workers: Sequence[Workers]) -> Resharder:
        """Returns the resharder for this kind of data.  The constructor calls it last."""
        return Resharder(self.data, self._parts, workers, self._rank, self._world_size)

    # ---- drawing batches

    def next(self, draw: Callable[[], Any] | None = None) -> Any:
        """Returns the next batch, and begins the next epoch if this one has ended.

        If ``draw`` is given, it is called for the batch in place of :meth:`next_in_epoch`.  Raises
        StopIteration if an epoch is empty.
        """
        draw = draw or self.next_in_epoch
        try:
            return draw()
        except StopIteration:
            if self.index == 0:
                raise
        self.next_epoch()
        return draw()

    def next_in_epoch(self) -> Any:
        """Returns the next batch of the current epoch, and raises StopIteration at its end."""
        batch = None
        if self._iterator is not None:
            batch = self._draw()
        elif self.data is not None:
            self._prepare()
            # The first draw is in the block because a wrapper may start the workers only then.
            with self._starting_workers():
                self._open()
                batch = self._draw_first()
        self.index += 1
        return batch

    def next_or_skip(self) -> Any:
        """Returns the epoch's next batch, or None if this replica group skips the current step.

        The caller sets ``self.idle`` for a skipped step, and the position then stays where it is.
        But if all groups must stay at the same position, a batch is drawn and returned even then.
        """
        return None if self.idle and not self.follows_steps else self.next_in_epoch()

    def enter_epoch(self) -> None:
        """Calls ``set_epoch`` on the data's parts now, instead of at the epoch's first draw.

        The script may then call ``set_epoch`` itself before that draw, and its value stays.  If a
        position between two epochs was just loaded, the previous epoch's end is replayed first.
        """
        self._prepare()
        self._enter()

    def next_epoch(self) -> None:
        """Goes to the start of the next epoch, and skips what is left of this one.

        It remembers how this epoch ended, so that a restart between the two can replay that end.
        """
        if self.index and self.data is not None:
            previous = self._previous
            previous.state = {"attributes": self._parts.attributes(), **self.state()}
            previous.state["previous"] = None
            previous.ran_out = self._reached_end
            previous.needs_replay = self._to_replay is not None
        self.epoch += 1
        self.index = 0
        self._close()

    @property
    def outlives_error(self) -> bool:
        """Whether iteration can continue after loading a batch has raised.  Here it is False."""
        return False

    def pass_failed_batch(self) -> bool:
        """Does nothing and returns False: a plain iterable can't skip a batch that failed to load.

        A subclass that can skip it counts the batch as consumed, and returns True.
        """
        return False

    def _draw(self) -> Any:
        assert self._iterator is not None
        try:
            return next(self._iterator)
        except StopIteration:
            self._reached_end = True
            raise

    def _draw_first(self) -> Any:
        """Returns the first batch of a new iterator.

        If the script has loaded a cursor from its own checkpoint, that cursor may stand at the end
        of an epoch, and the iterator is then empty.  In that case a second iterator is created for
        the same epoch, and the batch comes from it.
        """
        may_be_at_end = self.may_start_at_end
        self.may_start_at_end = False
        if may_be_at_end and not self.index and self._has_cursor:
            with suppress(StopIteration):
                return self._draw()
            self._close()
            self._open()
        return self._draw()

    # ---- how far the epoch has come, and what kind of data it is

    def ledger(self) -> dict[str, Any]:
        """Returns the ``epoch`` and ``index`` (from 0) of the batch that was drawn last.

        They are recorded with each step, to tell which batch that step trained on.
        """
        return {"epoch": self.epoch, "index": self.index - 1}

    @property
    def offset(self) -> int:
        """How many batches each rank would have consumed, had the epoch always had this layout.

        It differs from ``index`` after a resharding: 10 batches on 4 ranks are 20 on 2 ranks.
        Samples that the resharded epoch will read again at its end are not counted.
        """
        stretch = self.resharder.stretch
        samples = self.resharder.consumed(self.index)
        if stretch.wraps:
            samples -= stretch.start
        return samples // (stretch.world * stretch.batch)

    @property
    def index_at_this_size(self) -> int:
        """The number of batches consumed in this epoch, for ``Session.batch_index``.

        Normally it is ``index``.  If the epoch was resharded midway, it is converted to the current
        layout, and is at least 1: 10 batches on 4 ranks become 20 on 2 ranks.
        """
        return max(self.offset, 1) if self.resharder.stretch.since > 0 else self.index

    def surely_has(self, batches: int) -> bool:
        """Returns whether this epoch is certain to have ``batches`` more batches, and one to spare.

        It is False if the epoch's length is unknown, and always True if the data is None.
        """
        if self.data is None:
            return True
        if self._length_epoch != self.epoch:
            self._length = self._known_length()
            self._length_epoch = self.epoch
        # The comparison leaves one batch to spare, because a resharded epoch may be one shorter.
        return self.offset + batches < self._length

    def _known_length(self) -> int:
        """Returns the length of a list, tuple or range, and 0 (unknown) for any other data.

        Calling ``len()`` on other data could run the script's code.
        """
        return len(self.data) if type(self.data) in (list, tuple, range) else 0

    def group_batch(self) -> int:
        """Returns how many samples this replica group draws when each rank draws one batch.

        A batch of unknown size counts as one sample.
        """
        return batch_size_of(self.data) * self._world_size

    def global_batch(self, groups: int) -> int:
        """Returns how many distinct samples are drawn when each rank draws one batch.

        That is the batch size times ``min(groups, world_size)``.  ``groups`` is the data-parallel
        size, not the number of replica groups.
        """
        return self.group_batch() // self._world_size * min(groups, self._world_size)

    @property
    def has_batches(self) -> bool:
        """Whether the data yields real batches.  None and a ``range`` of steps don't."""
        return self.data is not None and type(self.data) is not range

    @property
    def rereads_stream(self) -> bool:
        """Whether the data is a stream without a cursor, which a restart must read from its start.

        The Session warns about such data.  It is always False for a DataLoader and for streaming
        libraries, which have warnings of their own.
        """
        if self.data is None or isinstance(self.data, DataLoader) or self._parts.libraries:
            return False
        has_length = isinstance(self.data, Sized) and not isinstance(self.data, IterableDataset)
        return not (has_length or self._has_cursor)

    @property
    def rewindable(self) -> bool:
        """Whether :meth:`load` can return exactly to an earlier batch in this same process.

        It is True for a list, a tuple, a range or no data.  Another iterable may be a one-pass
        stream.
        """
        return self.data is None or type(self.data) in (list, tuple, range)

    @property
    def _has_cursor(self) -> bool:
        """Whether some part of the data may keep its own position in its ``state_dict``."""
        parts = self._parts
        if parts.libraries:
            return parts.has_stateful_loader or any(
                library.has_cursor for library in parts.libraries.values()
            )
        return any(
            isinstance(part, DataLoader) or not from_torchdata(part.state_dict)
            for part in parts.stateful.values()
        )

    def is_part(self, value: object) -> bool:
        """Returns whether ``value`` is the data itself, or a loader, sampler or dataset in it."""
        return any(value is part for part in self._parts.parts.values())

    # ---- saving and loading

    def state(self) -> dict[str, Any]:
        """Returns the position at this step boundary.  ``saved_position.py`` lists its entries."""
        resharding = self.resharder.record(self.index)
        workers = {name: one.random.state() for name, one in self._workers.items()}
        return {
            **(self._to_replay or self._progress()),
            "epoch": self.epoch,
            "index": self.index,
            "seed": self.seed,
            "worker_random": None if self.old_seeds else workers,
            "dealt": resharding["dealt"],
            "previous": self._previous.state,
            "ran_out": self._previous.ran_out,
            "split": resharding["split"],
            "remainder": resharding["remainder"],
        }

    def _progress(self) -> dict[str, Any]:
        """Returns the entries of :meth:`state` that a replay needs to rebuild the iterator.

        They include the parts' state at the epoch's start and now, and the workers' seeds.
        """
        old_epoch = self._old_epoch
        if old_epoch and old_epoch.uses_own_state:
            return old_epoch.own_progress(self.data)
        recorded = self._recorded
        is_open = self._epoch_start is not None
        return {
            "at": self.index,
            "place": self._place,
            "seeding": self._seeding,
            "old_epoch": old_epoch is not None,
            "began": self._epoch_start,
            "recorded": recorded and recorded.record(self.index - self.resharder.stretch.since),
            "generators": {} if old_epoch else self._parts.generators(),
            "states": self._parts.states(loaders=False) if is_open else {},
            "workers": {
                name: workers.base_seed for name, workers in self._workers.items() if is_open
            },
        }

    def load(self, state: dict[str, Any]) -> None:
        """Goes to the saved position ``state``, and reshards its epoch if the layout has changed.

        It restores the counters and the state of the data's parts.  The iterator is rebuilt only at
        the next draw.
        """
        self.epoch = state["epoch"]
        self.index = state["index"]
        self.seed = state["seed"]
        self._epoch_start = None
        self._iterator = None
        self._recorded = None
        self._entered = False
        self.old_seeds = state.get("worker_random") is None
        for name, workers in self._workers.items():
            workers.random.load((state.get("worker_random") or {}).get(name))

        saved = {"at": self.index, **state}
        self._loaded = state
        self._to_replay = saved
        self._previous = PreviousEpoch(
            state.get("previous"), state.get("ran_out", False), needs_replay=True
        )
        self._old_epoch = OldEpoch.of(state, self.data)
        if state.get("place", self._place) != self._place:
            drop_other_ranks_values(saved, self._seeding)

        self._parts.set_random(saved.get("generators", {}))
        if self.index and self.data is not None:
            # The resharder needs the length of the data, which may depend on the epoch and states.
            with self._parts.keeping_random():
                self._set_epoch()
                self._parts.set_states(saved.get("states", {}))
        self.resharder.resume(state, self.multiple)

    def discard(self, *, same_epoch: bool) -> None:
        """Drops the iterator and ends the DataLoader workers, as a restart would.

        A rollback calls it before :meth:`load`.  ``same_epoch`` says that the rollback stays in the
        current epoch.  ``set_epoch`` is then not called again, since that would override a call
        that the script has made.
        """
        self._iterator = None
        self._recorded = None
        self._skips_set_epoch = same_epoch
        self._drop_workers()

    def adopt(self, batches: int) -> str:
        """Moves the position past ``batches`` batches, counted from the start of epoch 0.

        It is called when a run continues from the script's own checkpoint.  If the data has a
        cursor, only the epoch is set.  If it has no length, the position stays where it is.

        Returns text for the caller's warning, such as ", with batch 3 of epoch 1".  The text is ""
        if the data is None.
        """
        if self.data is None:
            return ""
        length = length_of(self.data)
        if length:
            self.epoch, index = divmod(batches, length)
        if not length or self._has_cursor:
            return "; no batch is skipped, so the script has to restore the position of its data"
        self.index = index
        self._abandon_worker_random()
        self._set_epoch()
        self.resharder.stretch = self.resharder.fresh(self.epoch)
        text = f", with batch {index} of epoch {self.epoch}"
        if index and any(type(part) in _UNSEEDED_SAMPLERS for part in self._parts.parts.values()):
            text += "; the sampler shuffles that epoch anew, so some of its samples repeat"
        return text

    @contextmanager
    def rehearsing(self, state: Mapping[str, Any]) -> Iterator[Stretch]:
        """Sets the parts to the epoch of the saved position ``state``, for a ``with`` block only.

        After a resize, callers use it to examine that epoch's data.  It yields a ``Stretch``: the
        current layout and, if known, the epoch's sample order.  When the block ends, the epoch
        number and the parts' states and generators are put back.
        """
        epoch = self.epoch
        before = self._parts.save(loaders=False)
        self.epoch = state["epoch"]
        try:
            self._set_epoch()
            yield self.resharder.fresh(self.epoch)
        finally:
            self.epoch = epoch
            self._parts.restore(before)

    # ---- opening, replaying and closing an epoch

    def _enter(self) -> None:
        """Calls ``set_epoch`` on the parts, unless that has been done for this epoch.

        It then lists the parts' generators again, because ``set_epoch`` may have created some.
        """
        if not self._entered:
            self._entered = True
            self._set_epoch()
            self._parts.find_generators()

    def _set_epoch(self) -> None:
        if not (self._old_epoch or self._skips_set_epoch):
            self._parts.set_epoch(self.epoch)

    def _prepare(self) -> None:
        """Finishes loading a position that was saved between two epochs; otherwise does nothing.

        It replays the end of the previous epoch, so that the parts are as that epoch left them, and
        restores their saved generators.  :meth:`load` puts this off until the data is first used.
        """
        saved = self._to_replay
        if self._previous.needs_replay and self._previous.state is not None:
            self._replay_previous_epoch(self._previous.state, self._previous.ran_out)
        if saved is not None and not (saved.get("began") or self._old_epoch):
            # The saved epoch had not begun, so there is no iterator to rebuild.
            self._parts.set_random(saved.get("generators", {}))
            self._to_replay = None

    def _replay_previous_epoch(self, state: dict[str, Any], ran_out: bool) -> None:
        """Replays the previous epoch to its end, so that the parts are as that epoch left them.

        The position and the global generators are the same afterwards.  ``state`` is the position
        that was saved at that epoch's end.  ``ran_out`` is True if its iterator was exhausted, and
        False if the loop left it early.
        """
        epoch = self.epoch
        index = self.index
        random = random_state()
        kept = self._parts.kept.save()

        self.resharder.muted = True
        self.load(state)
        self.resharder.muted = False
        with self._starting_workers():
            self._open()
            # A stateful part may reset its cursor only when its iterator ends.
            if ran_out and self._parts.stateful:
                deque(self._recorded or (), maxlen=0)

        self._parts.kept.restore(kept)
        self._close()
        set_random_state(random)
        self.epoch = epoch
        self.index = index
        self._previous = PreviousEpoch(state, ran_out, needs_replay=False)

    def _open(self) -> None:
        """Creates the epoch's iterator, and stores it for the next draws.

        - For a new epoch, it first saves the parts' state for a later replay, and calls
          ``set_epoch``.
        - After :meth:`load`, it replays the epoch up to the position.
        """
        parts = self._parts
        saved = self._to_replay
        self._previous.state = None
        self._reached_end = False
        if saved is None:
            running = [name for name, workers in self._workers.items() if workers.running]
            self._epoch_start = {**parts.save(loaders=False), "running": running}
            self._enter()
            self.resharder.stretch = self.resharder.fresh(self.epoch)
            self._iterator = self._new_iterator({})
        else:
            kept = parts.kept.save()
            self._reopen(saved)
            # If the replay has gone past the saved index, its values are newer than the kept ones.
            if saved["at"] == self.index or self._recorded is None:
                parts.kept.restore(kept)
        if parts.kept.in_workers and not (self._rank or self._warned_of_workers):
            self._warned_of_workers = True
            warnings.warn(kept_in_workers_notice(parts), stacklevel=2)

    def _reopen(self, saved: dict[str, Any]) -> None:
        """Rebuilds the iterator by replaying the epoch of the loaded position ``saved``.

        The parts go back to their state at the epoch's start, and a new iterator is advanced to the
        position.  The global generators are the same afterwards as before.
        """
        parts = self._parts
        random = random_state()
        if saved.get("began"):
            parts.restore(saved["began"])
        elif saved.get("random"):
            # This is all that the first builds of version 0.1.0 saved of the epoch's start.
            set_random_state(saved["random"])
        if self._old_epoch and self._old_epoch.uses_own_state:
            self._iterator = self._old_epoch.resume_own_state(self.data, saved, self.index)
        else:
            self._epoch_start = saved.get("began") or parts.save(loaders=False)
            self._enter()
            self._iterator = self._new_iterator(saved)
        if self._recorded is not None:
            self._recorded.end_replay()
        if saved["at"] == self.index:
            self._restore_boundary(saved)
        set_random_state(random)
        self._to_replay = None
        self.dataset_changed = False

    def _restore_boundary(self, saved: dict[str, Any]) -> None:
        """Restores the parts' ``state_dict``, attributes and generators from ``saved``.

        ``saved`` is the loaded position, which a replay has just reached.  The replay alone is not
        enough, because it misses changes that the training loop made to the parts.
        """
        parts = self._parts
        if saved.get("states") and not parts.has_stateful_loader:
            live = parts.states(loaders=False)
            changed = {
                name: state
                for name, state in saved["states"].items()
                if state != live.get(name, state)
            }
            parts.set_states(changed)
        if "attributes" in saved:
            parts.set_attributes(saved["attributes"])
        parts.find_generators()
        parts.set_random(saved.get("generators", {}))

    def _new_iterator(self, saved: dict[str, Any]) -> Iterator[Any]:
        """Returns a new iterator over the data, advanced past the batches already consumed.

        ``saved`` is the loaded position whose epoch is being replayed, or {} for a new epoch.
        """
        data = self.data
        resharder = self.resharder
        stretch = resharder.stretch
        skip = stretch.start // (stretch.world * stretch.batch)
        if resharder.remainder is not None:
            return map(data.__getitem__, resharder.remainder.samples(resharder.drawn(self.index)))
        if type(data) in (list, tuple, range):
            return skipped(iter(data), skip + self.index - stretch.since)

        # One batch says nothing about the other workers before each has delivered one.
        cheap: float = sum(workers.loader.num_workers for workers in self._workers.values())
        if from_torchdata(getattr(data, "state_dict", None)) and not has_state(data.dataset):
            # Unless the dataset's iterator has state, the loader would load every batch as well.
            stateless = inspect.isgeneratorfunction(getattr(data.dataset, "__iter__", None))
            cheap = math.inf if stateless else RELOADED_MAX
        # A cursor would be loaded before the skipped batches, instead of after them.
        shortcuts = resharder.rest is not None or not skip or bool(self._parts.own_states())
        # The source must not refer to this position: that cycle would keep the workers alive.
        source = resharder.iterator_factory(skip, self.epoch)
        recorded = RecordedIterator(source, self._parts, cheap=cheap, shortcuts=shortcuts)
        return self._replay(recorded, saved)

    def _replay(self, recorded: RecordedIterator, saved: dict[str, Any]) -> RecordedIterator:
        """Starts the iterator ``recorded``, advances it to the current position, and returns it.

        ``saved`` is the loaded position, or {} for a new epoch.  It may hold a record of the
        earlier iteration, which makes the iterator repeat that order.  Warns if the last consumed
        batch comes out different, unless the epoch was resharded or the dataset is known to have
        changed.
        """
        self._recorded = recorded
        record = saved.get("recorded")
        count = self.index - self.resharder.stretch.since
        if not record:
            recorded.start()
        elif saved["place"] != self._place or record["consumed"] > count:
            # The epoch was resharded, so the recorded batches won't come again.
            recorded.restart(record)
        elif not (recorded.resume(record) or self.dataset_changed):
            NOTES.append(Note(Severity.POSSIBLE, "the position in the data"))
            warnings.warn(
                f"rank {self._rank} could not reproduce batch {saved['at'] - 1} of epoch "
                f"{self.epoch}, so samples of this epoch may be repeated or left out: "
                f"{mismatch_remedy(self._parts, count)}",
                stacklevel=2,
            )
        recorded.skip_to(count)
        return recorded

    def _close(self) -> None:
        """Drops the iterator and resets all per-epoch state, including the resharder's."""
        self._iterator = None
        self._recorded = None
        self._epoch_start = None
        self._reached_end = False
        self._entered = False
        self._skips_set_epoch = False
        self._to_replay = None
        self._old_epoch = None
        self.resharder.reset()
        for workers in self._workers.values():
            workers.random.end_epoch(persistent=workers.loader.persistent_workers)

    # ---- DataLoader workers

    def _carry(self, loader: Any) -> None:
        """Makes this position carry the generators of the map-style ``loader``'s workers, if any.

        The subclass then passes the loader's entries through ``_carried``, and advances that.
        """
        for workers in self._workers.values():
            if workers.loader is loader:
                workers.carries = True
                self._carried = workers.random

    def _replayed_batches(self) -> int | None:
        """How many batches the next iterator's workers count before the position's.

        None: the iterator's first batch is that of the position.
        """
        return None

    def _abandon_worker_random(self) -> None:
        for workers in self._workers.values():
            workers.random.abandon()

    @contextmanager
    def _starting_workers(self) -> Iterator[None]:
        """Passes the epoch and any saved seed to the DataLoader workers that start in the block.

        On entry it also seeds the streaming libraries, and starts persistent workers in three
        cases.  That start leaves all generators unchanged.

        - The epoch is being replayed, and its workers were already running when it first began.
        - The script has started workers itself.  Those are ended and replaced.
        - The running workers would get each other's first batches.  Those are replaced too.
        """
        saved = self._to_replay or {}
        old_epoch = self._old_epoch
        epoch = 0 if old_epoch else self.epoch
        all_workers = {} if old_epoch and old_epoch.uses_own_state else self._workers
        self._parts.seed_libraries(mix(self.seed, self._replica_group, self._rank), epoch)
        with watching(self._in_process_loaders), ExitStack() as stack:
            for name, workers in all_workers.items():
                base_seed, first = self._claim(workers, saved.get("workers", {}).get(name, -1))
                if misplaced := workers.drop_misplaced(first):
                    base_seed = workers.base_seed
                stack.enter_context(workers.starting(epoch, base_seed, first))
                # Starting workers draws random numbers, which reusing persistent ones does not.
                reused = name in (saved.get("began") or {}).get("running", ())
                if misplaced or workers.drop_foreign() or (reused and not workers.running):
                    with self._parts.keeping_random():
                        self._start_idle(workers)
            yield

    def _claim(self, workers: Workers, base_seed: int) -> tuple[int, int]:
        """Returns the base seed of the next iterator's workers, and which one has its first batch.

        ``base_seed`` is the saved one, or -1.  It does not apply if their numbers begin anew.
        """
        workers.old_seeds = self.old_seeds
        replayed = self._replayed_batches() if workers.carries else None
        random, count = workers.random, workers.loader.num_workers
        salt = mix(self.epoch, self.index)
        anew = random.claim(count, self._place, self._replica_group, salt, replayed)
        if self.old_seeds or not (workers.carries and count):
            return base_seed, 0
        # Persistent workers keep their ids for later epochs, so they take others only if they must.
        keep_ids = workers.loader.persistent_workers and not random.needs_origins
        first = 0 if keep_ids or replayed is not None else random.consumed % count
        return -1 if anew else base_seed, first

    def _start_idle(self, workers: Workers) -> None:
        """Starts persistent workers without giving them batches to load."""
        workers.start_idle()

    def _drop_workers(self) -> None:
        for workers in self._workers.values():
            workers.drop()

    # ---- new seeds after a resize; runtime/state/seeding/ decides which generators get one

    def generator_digests(self) -> dict[str, int]:
        """Returns a hash of the current state of each generator in the parts, by attribute path.

        The key ``data.seed`` has a hash of ``self.seed``.  ``runtime/state/seeding/`` uses the
        hashes to decide which generators need a new seed after a resize.
        """
        return digests_of(self._parts.generators()) | {SEED: mix(int(self.seed))}

    def set_up_digests(self) -> dict[str, int]:
        """Returns hashes of the parts' generators and the seed, as the script first set them up.

        They were taken when this object was created, before any restore.  A generator that
        ``set_epoch`` has created since then is hashed in its current state.
        """
        self._parts.find_generators()
        return self.generator_digests() | self._set_up_digests

    def restored_digests(self) -> dict[str, int]:
        """Returns a hash of each generator state in the position that :meth:`load` was given.

        A key is ``now:NAME`` for a state at the saved step, or ``order:NAME`` for a state that the
        epoch was shuffled with.  The result is {} if nothing was loaded, or if the data is None.
        """
        if not self._loaded or self.data is None:
            return {}
        return saved_digests(self._loaded, self._parts.generators())

    def regroup(self, seeds: Mapping[str, int]) -> None:
        """Gives new seeds to some generators of the loaded position, after a resize.

        ``seeds`` maps keys of :meth:`restored_digests` to new seeds.  Generators not in it get
        their saved states, even if another rank saved them.  The caller must call this between
        :meth:`load` and the next draw; at other times it does nothing.
        """
        if self._to_replay is None or self.data is None:
            return
        reseeded = with_seeds(self._loaded, seeds, self._parts)
        self.seed = reseeded["seed"]
        replace_generators(self._to_replay, reseeded, self._seeding)
        self._abandon_worker_random()
        # The replay of the previous epoch loads a seed and the workers' generators too.
        if self._previous.state is not None:
            self._previous.state = self._previous.state | {
                "seed": self.seed,
                "worker_random": None if self.old_seeds else {},
            }
        self._parts.set_random(reseeded["generators"])
        # The replay can't reproduce the saved rank's last batch from another seed.
        self.dataset_changed |= any(key.startswith(ORDER) for key in seeds)

    def _new_order_seed(self, sampler: Any, seeds: Mapping[str, int]) -> int | None:
        """Returns the new shuffle seed for ``sampler`` after a resize, or None if it gets none.

        ``seeds`` has the new seeds by generator.  The one returned is for the sampler's own
        generator, or for torch's global one if the sampler has none.
        """
        names = self._parts.names_of(sampler.generator) or ["torch"]
        return seeds.get(f"{ORDER}:{names[-1]}")

    def epoch_samples(self) -> bytes:
        """Returns some of the sample indices that this rank draws in the loaded epoch, as bytes.

        ``epoch_samples.py`` compares them between ranks, to check that the ranks cover the dataset.
        It returns b"" if that check is needless or impossible:

        - There is only one rank, or ftrain knows the sampler's order.
        - No loaded epoch is waiting for its replay, or the data can't be iterated a second time.
        - The data is not a map-style loader over 1 to ``SAMPLES_MAX`` samples.
        - The sampler yields something other than integer indices, or more than the dataset has.
        """
        parts = self._parts
        loader = self.resharder.loader_of_unknown_order()
        record = (self._to_replay or {}).get("recorded")
        if loader is None or not record or self._world_size == 1 or not parts.can_reread():
            return b""
        length = length_of(loader.dataset)
        if not 0 < length <= SAMPLES_MAX:
            return b""
        before = parts.save(loaders=False)
        try:
            parts.restore(record["start"])
            self._set_epoch()
            parts.set_random(record["log"].get(0, {}))
            sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
            return watch(sampler, length)
        finally:
            parts.restore(before)

    # ---- replica groups that each read their own data

    def join_group(self, group: int, *, shard: bool = True) -> None:
        """Records that this rank is in the replica group with the number ``group``.

        This class ignores ``shard``.  In ``LoaderPosition``, ``shard=False`` forbids dividing each
        epoch among the groups.
        """
        self._replica_group = group

    @property
    def shard(self) -> int:
        """Which data shard this rank reads in its replica group.  Here it is the rank itself."""
        return self._rank

    @property
    def follows_steps(self) -> bool:
        """Whether all replica groups must stay at the same position, even if one sits out a step.

        It is True if each epoch is divided among the groups, or if the data is None or a ``range``.
        """
        return self.sharded_over_groups or self.data is None or type(self.data) is range

    def keeps_own(self, part: object) -> bool:
        """Returns whether a replica group keeps its own ``part`` when it copies another's state.

        It is True if ``part`` is a loader, sampler or dataset of the data, and each group reads its
        own data.  If the groups divide each epoch among themselves, it is always False.
        """
        return not self.sharded_over_groups and self.is_part(part)

    def load_from_peer(self, state: dict[str, Any]) -> None:
        """Goes to the epoch and index in ``state``, the saved position of another replica group.

        - If the groups divide each epoch among themselves, all of ``state`` is loaded.  A group
          that is at that position already keeps the random numbers of its own workers.
        - Otherwise this group keeps its own seed, generators and loader state, and skips to that
          index in its own data.  Rank 0 warns if both groups' generators have the same seeds.
        """
        if self.sharded_over_groups or self.data is None:
            is_there = (state["epoch"], state["index"]) == (self.epoch, self.index)
            if self._workers and is_there and state.get("worker_random") is not None:
                own = self.state()
                state = state | {key: own.get(key, {}) for key in ("workers", "worker_random")}
            self.load(state)
            return
        if self._parts.generators() and state.get("seeding") == self._seeding and not self._rank:
            warnings.warn(
                "the data's generators have the same seeds in two replica groups: unless their "
                "datasets differ, add ftrain.replica_group() to the seeds, or both groups train "
                "on the same batches",
                stacklevel=2,
            )
        if state["epoch"] != self.epoch or state["index"] < self.index:
            # This group's epoch is taken to have ended in the same way as the other group's.
            self._reached_end = state.get("ran_out", True)
            self.next_epoch()
        elif self._iterator is not None:
            # The next draw then replays this group's own epoch, up to the new index.
            self.load(self.state())
        self.epoch = state["epoch"]
        self.index = state["index"]

    # ---- replica groups that share one epoch.  Only a LoaderPosition can shard its data over them.

    @property
    def sharded_over_groups(self) -> bool:
        """Whether each epoch's samples are divided among the replica groups.  Here it is False."""
        return False

    def matching_settings(self) -> dict[str, int]:
        """Returns {}, because this class can't divide an epoch among replica groups.

        ``LoaderPosition`` returns the settings that all groups must share for that, such as the
        batch size.
        """
        return {}

    def shard_batches(self, groups: int, group: int, quota: int) -> None:
        """Does nothing: with this class, each replica group keeps reading its own data.

        ``LoaderPosition`` divides the rest of the epoch among ``groups`` replica groups, of which
        this is number ``group``.  Batches are handed out ``quota`` at a time: with 2 groups and a
        ``quota`` of 6, each group draws 3 of every 6.
        """

    def shard_samples(self, batches: Sequence[int], group: int) -> None:
        """Does nothing: with this class, each replica group keeps reading its own data.

        ``LoaderPosition`` divides the rest of the epoch among groups whose batch sizes may differ.
        ``batches[i]`` is the number of samples that group ``i`` takes in one draw, and ``group`` is
        this group's number.
        """

    def shard_turns(self, upcoming: Callable[[], Iterator[Turn]]) -> None:
        """Does nothing: with this class, each replica group keeps reading its own data.

        ``LoaderPosition`` divides the epoch among groups that don't all draw in every step.
        ``upcoming()`` yields one ``Turn`` for this draw and for each expected later one, which says
        what samples this group gets, if any.  The caller must call :meth:`shard_samples` first.
        """

    def give_back(self, drawn: Sequence[tuple[int, int]]) -> bool:
        """Does nothing and returns False, because this class can't requeue batches.

        ``LoaderPosition`` requeues batches that were drawn but not trained on.  ``drawn`` has a
        pair ``(replica group, age)`` for each batch, where age 0 is that group's newest batch.
        """
        return False

    def order_seed(self) -> int:
        """Returns a seed that all replica groups could shuffle with; here it is ``self.seed``.

        The caller passes it to :meth:`share_order` in every group.
        """
        return self.seed

    def share_order(self, seed: int) -> None:
        """Does nothing, because this class can't change the data's order.

        ``LoaderPosition`` shuffles each epoch as a DistributedSampler with ``seed`` would, so that
        all replica groups have the same order.
        """

    def order_settings(self) -> dict[str, object]:
        """Returns {}, because this class can't give all replica groups the same sample order.

        ``LoaderPosition`` returns the settings that all groups must share for that, such as the
        number of samples.
        """
        return {}

"""Where a run stands in its data, as a value that can be saved and restored.

An undisturbed run iterates the user's objects as a plain loop would, and records how each epoch
began.  A resumed run replays the epoch up to the position, which counts consumed batches, never
prefetched ones.  A map-style loader replays only its sampler, so no skipped sample is loaded.
"""

from __future__ import annotations

import inspect
import math
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Protocol, runtime_checkable

import torch
from torch.utils.data import (
    DataLoader,
    IterableDataset,
    RandomSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from ftrain.comms.errors import SessionError
from ftrain.runtime.state.data import epoch_samples
from ftrain.runtime.state.data.failed_batches import loads_in_process, watching
from ftrain.runtime.state.data.libraries.huggingface_split import Rest, split_stream
from ftrain.runtime.state.data.notices import (
    kept_in_workers_notice,
    library_notice,
    mismatch_remedy,
)
from ftrain.runtime.state.data.parts import DataParts, has_state
from ftrain.runtime.state.data.remainder import Remainder
from ftrain.runtime.state.data.repeats import repeat_notice, whole_step_notice
from ftrain.runtime.state.data.replay import RELOADED_MAX, RecordedIterator, digest
from ftrain.runtime.state.data.sampling import ResumableSampler, Stretch, from_torchdata, skipped
from ftrain.runtime.state.data.saved_generators import (
    NOW,
    ORDER,
    SEED,
    digests_of,
    saved_digests,
    with_seeds,
)
from ftrain.runtime.state.data.stream_turns import Reader
from ftrain.runtime.state.data.turns import Turn, Turns
from ftrain.runtime.state.data.workers import Workers, has_worker_processes, replaced
from ftrain.runtime.state.data.wrap_around import wrap_around
from ftrain.runtime.state.loading.resume_notes import NOTES, Note, Severity
from ftrain.runtime.state.random_state import mix, random_state, set_random_state

_UNSEEDED_SAMPLERS = (RandomSampler, SubsetRandomSampler, WeightedRandomSampler)


@runtime_checkable
class Stateful(Protocol):
    """Anything that can hand out and take back its state."""

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state: dict[str, Any]) -> Any: ...


class DataPosition:
    """Iterates any iterable, epoch after epoch, and counts what was consumed.

    Args:
        data: the iterable; None: steps without batches.
        seed: decides the order of a loader and its workers' random numbers.  None: the order is
            that of plain PyTorch, and the workers' seeds follow from torch's initial seed.
        rank, world_size: this rank's place in its replica group.
        rank_pid: the process with which a loader's workers end.
    """

    _uses_root_state = True
    examines_resize = True  # the ranks compare their data, which the script may have split
    multiple = 1  # a resharded epoch continues at a multiple of this many batches

    def __init__(
        self,
        data: Iterable[Any] | None,
        seed: int | None,
        rank: int = 0,
        world_size: int = 1,
        rank_pid: int = 0,
    ) -> None:
        self.data: Any = data
        self.seed = torch.initial_seed() % 2**63 if seed is None else seed
        self.epoch = 0
        self.index = 0  # batches consumed in this epoch
        self._rank, self._world_size = rank, world_size
        self._place = [rank, world_size]  # unlike those two, not changed by deal()
        self._parts = DataParts(data, root_state=self._uses_root_state)
        self._workers = {
            name: Workers(part, rank_pid)
            for name, part in self._parts.parts.items()
            if has_worker_processes(part)
        }
        self._in_process = [*filter(loads_in_process, self._parts.parts.values())]
        self._seeding = digest([self.seed, self._parts.generators()])  # equal: seeded alike
        self._set_up = self.generator_digests()
        self._loaded: Mapping[str, Any] = {}  # the newest state that load() was given
        self._stretch = Stretch(world_size, 1)
        self._iterator: Iterator[Any] | None = None
        self._recorded: RecordedIterator | None = None
        self._announced = False  # set_epoch() was called for this epoch
        self._epoch_set = False  # and must not be again: the script's own call may have followed
        self._exhausted = False  # the newest iterator ran to its end
        self._began: dict[str, Any] | None = None  # the parts when this epoch began
        self._saved: dict[str, Any] | None = None  # a loaded state, until its iterator is rebuilt
        # Between epochs: how the previous one ended.  A resume replays that, because a cursor that
        # is loaded would apply to the new epoch.
        self._previous: dict[str, Any] | None = None
        self._previous_pending = False
        self._ran_out = False  # the previous epoch was not left by a break
        # An epoch that version 0.1.0 began ends by that version's rules.
        self._old_epoch = False
        self._old_stateful = False
        self._old_random: dict[str, Any] | None = None
        self._group = 0  # the replica group
        self._length = -1, 0  # an epoch, and its _known_length()
        self._told_of_workers = False
        # For data that the script splits by rank, and what is read in its place after a resize.
        self.split = split_stream(data, world_size)
        self._split_record = self.split and self.split.fresh
        self._rest: Rest | None = None
        self._remainder: Remainder | None = None
        self._replays_previous = False
        self.may_start_at_end = False  # the script has loaded a cursor, maybe of a finished epoch
        self.dataset_changed = False  # since the loaded state, so a replay gives other batches
        self.idle = False  # this replica group skips the current step, which others train
        if not rank and (notice := library_notice(self._parts)):
            warnings.warn(notice, stacklevel=4)  # where Session is made

    def state(self) -> dict[str, Any]:
        """The position at this boundary."""
        return {
            **(self._saved or self._progress()),
            "epoch": self.epoch,
            "index": self.index,
            "seed": self.seed,
            "dealt": {**self._stretch.record(), "consumed": self._consumed()},
            "previous": self._previous,
            "ran_out": self._ran_out,
            "split": self._split_record,
            "remainder": self._remainder and self._remainder.record(self._drawn()),
        }

    def _progress(self) -> dict[str, Any]:
        """What is needed to rebuild the iterator."""
        if self._old_stateful:
            return {"own": self.data.state_dict(), "random": self._old_random}
        recorded, running = self._recorded, self._began is not None
        return {
            "at": self.index,
            "place": self._place,
            "seeding": self._seeding,
            "old_epoch": self._old_epoch,
            "began": self._began,
            "recorded": recorded and recorded.record(self.index - self._stretch.since),
            "generators": {} if self._old_epoch else self._parts.generators(),
            "states": self._parts.states(loaders=False) if running else {},
            "workers": {name: one.base_seed for name, one in self._workers.items() if running},
        }

    def load(self, state: dict[str, Any]) -> None:
        """Go to a saved position, resharding its epoch for a new world size or batch size."""
        self.epoch, self.index, self.seed = state["epoch"], state["index"], state["seed"]
        self._iterator = self._recorded = self._began = None
        self._announced = False
        self._loaded = state
        self._saved = saved = {"at": self.index, **state}
        self._previous, self._ran_out = state.get("previous"), state.get("ran_out", False)
        self._previous_pending = self._previous is not None
        self._old_epoch = self.index > 0 and state.get("old_epoch", True)
        self._old_stateful = self._old_epoch and "own" in state and has_state(self.data)
        self._old_random = state.get("random")
        if state.get("place", self._place) != self._place:
            self._adopt(saved)
        self._parts.set_random(saved.get("generators", {}))
        dealt = state.get("dealt")
        if self.index and self.data is not None:
            with self._parts.keeping_random():  # the length of the data may depend on these
                self._set_epoch()
                self._parts.set_states(saved.get("states", {}))
        self._end_split()
        # A state without it does not tell its layout, which is taken to be today's.
        if dealt is None or self.index == 0 or self.data is None:
            self._stretch = self._fresh()
        else:
            before, consumed = Stretch.of(dealt), dealt["consumed"]
            split = self._resume_split(state, before, consumed)
            self._stretch = split or self._resume(before, consumed)
            if before.wraps and not before.same_layout(self._stretch):
                self._notify(repeat_notice(consumed, before.told_from(self._stretch), bound=True))

    def _resume_split(
        self, state: dict[str, Any], before: Stretch, consumed: int
    ) -> Stretch | None:
        """The stretch of data that the script splits by rank, if its used samples are known."""
        now, remainder = self._fresh(), state.get("remainder")
        if remainder and self.has_local_order(now):
            if len(range(*remainder["shard"])) != len(self.shard_source):
                return None
            self._remainder = Remainder(remainder)
            start = self._remainder.start * now.world
            return replace(now, since=self.index, start=start, order=None)
        same = before.same_layout(now)
        if self.split is None or not self.split.continues(state.get("split")):
            if not same or before.since:  # the epoch no longer reads what its record would say
                self._split_record = None
            return None
        record = self.split.resumed(state["split"], self.index, anew=not same)
        self._split_record, self._rest = record, self.split.rest(record)
        if self._rest is None:
            return before
        if not self.split.loader.num_workers:
            self._parts.use_stand_in(self.split.loader.dataset, self._rest)
        if record["layouts"] == state["split"]["layouts"]:
            return before
        return before.after(now, self.index, consumed, now.world * now.batch * self.multiple)

    def _end_split(self) -> None:
        if self.split is not None and self._rest is not None:
            self._parts.use_stand_in(self.split.loader.dataset, None)
            self._drop_workers()
        self._split_record = self.split and self.split.fresh
        self._rest = self._remainder = None

    def _drop_workers(self) -> None:
        for workers in self._workers.values():
            workers.drop()

    # ---- for regrouping the generators; see runtime/state/seeding/

    def generator_digests(self) -> dict[str, int]:
        """A digest of each of the data's own generators, and its seed."""
        return digests_of(self._parts.generators()) | {SEED: mix(int(self.seed))}

    def set_up_digests(self) -> dict[str, int]:
        """The generators' digests before any restore, or else as ``set_epoch`` has made them."""
        self._parts.find_generators()
        return self.generator_digests() | self._set_up

    def restored_digests(self) -> dict[str, int]:
        """The digests of the generators' states in the loaded position."""
        if not self._loaded or self.data is None:
            return {}
        return saved_digests(self._loaded, self._parts.generators())

    def regroup(self, seeds: Mapping[str, int]) -> None:
        """Before the replay: take the loaded generators, with new ``seeds`` for some states."""
        if (saved := self._saved) is None or self.data is None:
            return
        found = with_seeds(self._loaded, seeds, self._parts)
        self.seed = found["seed"]
        saved["generators"] = found["generators"]
        saved["workers"] = found["workers"]
        saved["seeding"] = self._seeding  # the generators are this rank's own now
        if self._previous is not None:  # its replay loads a seed too
            self._previous = self._previous | {"seed": self.seed}
        if saved.get("began") and "began" in found:
            saved["began"] = saved["began"] | {"random": found["began"]}
        if (record := saved.get("recorded")) and "start" in found:
            start = record["start"] | {"random": found["start"]}
            saved["recorded"] = record | {"start": start, "log": found["log"]}
        self._parts.set_random(found["generators"])
        # The replay can't reproduce the saved rank's last batch from another seed.
        self.dataset_changed |= any(key.startswith(ORDER) for key in seeds)

    def _new_order_seed(self, sampler: Any, seeds: Mapping[str, int]) -> int | None:
        """The seed among ``seeds`` of the generator from which ``sampler`` has drawn the epoch."""
        names = self._parts.names_of(sampler.generator) or ["torch"]
        return seeds.get(f"{ORDER}:{names[-1]}")

    def epoch_samples(self) -> bytes:
        """Before the replay: some of this rank's samples in the loaded epoch, if a sampler of
        unknown order draws them and can do so twice.  See ``epoch_samples.py``."""
        saved, parts, loader = self._saved or {}, self._parts, self._loader_of_unknown_order()
        record = saved.get("recorded")
        if loader is None or not record or self._place[1] == 1 or not parts.can_reread():
            return b""
        if not 0 < (length := _length(loader.dataset)) <= epoch_samples.SAMPLES_MAX:
            return b""
        before = parts.save(loaders=False)
        try:
            parts.restore(record["start"])
            self._set_epoch()
            parts.set_random(record["log"].get(0, {}))
            sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
            return epoch_samples.watch(sampler, length)
        finally:
            parts.restore(before)

    def _loader_of_unknown_order(self) -> Any:
        """The map-style loader behind the data, unless its order is known; else None."""
        return None

    # ---- for examining a resize

    @property
    def shard_source(self) -> Any:
        """The dataset or list that the script may have split by rank; None if there is none."""
        return self.data if type(self.data) in (list, tuple) else None

    def has_local_order(self, layout: Stretch) -> bool:
        """Whether an epoch is a known order of :attr:`shard_source`."""
        return self.shard_source is not None

    def can_reread(self, layout: Stretch) -> bool:
        """Whether the order is unknown, and each new iterator begins at the epoch's start."""
        return type(self.data) not in (list, tuple, range) and self._parts.can_reread()

    @property
    def omitted_by_cursors(self) -> str:
        """Why a streaming library's cursors are not exact; "" if they are."""
        return self._parts.reason("inexact")

    @contextmanager
    def rehearsing(self, state: Mapping[str, Any]) -> Iterator[Stretch]:
        """Yields today's layout at the start of the epoch of ``state``, and undoes the block."""
        parts, epoch = self._parts, self.epoch
        before = parts.save(loaders=False)
        self.epoch = state["epoch"]
        try:
            self._set_epoch()
            yield self._fresh()
        finally:
            self.epoch = epoch
            parts.restore(before)

    def reader(self, before: Stretch) -> Reader:
        """How to read this rank's epoch, to compare it with batches drawn under ``before``."""
        data = self.data
        if not isinstance(data, DataLoader):
            return Reader(type(data).__name__, partial(iter, data))
        name, batch = type(data.dataset).__name__, _batch_size(data)
        counted = self._fresh().batch  # 1 if the position counts batches
        items = None if data.num_workers else partial(iter, data.dataset)
        if data.batch_size is None:
            return Reader(name, items, collate=lambda found: data.collate_fn(found[0]))
        size = before.batch * batch // counted
        return Reader(name, items, size, data.collate_fn, size == batch, samples=batch // counted)

    def adopt(self, batches: int) -> str:
        """Continue after ``batches`` drawn without a Session; returns a notice's ending."""
        if self.data is None:
            return ""
        if length := _length(self.data):
            self.epoch, index = divmod(batches, length)
        if not length or self._has_cursor:
            return "; no batch is skipped, so the script has to restore the position of its data"
        self.index = index
        self._set_epoch()
        self._stretch = self._fresh()
        text = f", with batch {index} of epoch {self.epoch}"
        if index and any(type(one) in _UNSEEDED_SAMPLERS for one in self._parts.parts.values()):
            text += "; the sampler shuffles that epoch anew, so some of its samples repeat"
        return text

    @property
    def _has_cursor(self) -> bool:
        parts = self._parts
        if parts.libraries:
            return parts.has_stateful_loader or any(
                one.has_cursor for one in parts.libraries.values()
            )
        return any(
            isinstance(one, DataLoader) or not from_torchdata(one.state_dict)
            for one in parts.stateful.values()
        )

    @property
    def rereads_stream(self) -> bool:
        """Whether a restart reads data of unknown length from its start.  Torch's loaders and
        streaming libraries have warnings of their own."""
        if self.data is None or isinstance(self.data, DataLoader) or self._parts.libraries:
            return False
        has_length = isinstance(self.data, Sized) and not isinstance(self.data, IterableDataset)
        return not (has_length or self._has_cursor)

    @property
    def rewindable(self) -> bool:
        """Whether :meth:`load` is exact also after batches were drawn; a stream may not go back."""
        plain = self.data is None or type(self.data) in (list, tuple, range)
        return plain or type(self) is LoaderPosition

    def discard(self, *, same_epoch: bool) -> None:
        """Before a :meth:`load` that goes back: end the workers, which a new process has not."""
        self._iterator = self._recorded = None
        self._epoch_set = same_epoch
        self._drop_workers()

    def _adopt(self, saved: dict[str, Any]) -> None:
        """The state may be another rank's: drop what would make both draw the same batches."""
        own: dict[str, Any] = {"attributes": {}}
        if saved["seeding"] != self._seeding:
            own["random"] = saved["generators"] = saved["workers"] = {}
        saved["began"] = saved["began"] and saved["began"] | own
        saved.pop("attributes", None)
        if record := saved["recorded"]:
            log = {} if "random" in own else record["log"]
            saved["recorded"] = record | {"start": record["start"] | own, "log": log}

    def load_from_peer(self, state: dict[str, Any]) -> None:
        """Go to the position of another replica group.

        Unless the epoch is sharded over the groups, this group keeps its own seed, generators and
        loader state, and skips forward in its own data.
        """
        if self.dealt or self.data is None:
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
            self._exhausted = state.get("ran_out", True)
            self.next_epoch()
        elif self._iterator is not None:
            self.load(self.state())
        self.epoch, self.index = state["epoch"], state["index"]

    def keeps_own(self, part: object) -> bool:
        """Whether ``part`` belongs to the data and must not get another replica group's state."""
        return not self.dealt and self.is_part(part)

    def is_part(self, value: object) -> bool:
        """Whether ``value`` is the loader, or a sampler or dataset in it."""
        return any(value is one for one in self._parts.parts.values())

    def join_group(self, group: int, *, shard: bool = True) -> None:
        """This rank is in replica group ``group``; ``shard``: :meth:`deal` may shard the data."""
        self._group = group

    @property
    def dealt(self) -> bool:
        """Whether an epoch is that of all replica groups together, and ends for all at once."""
        return False

    def terms(self) -> dict[str, int]:
        """The settings that must match in all replica groups to shard an epoch over them."""
        return {}

    def deal(self, groups: int, group: int, quota: int) -> None:
        """Shard the rest of the epoch over ``groups`` replica groups, if its order is known.

        Otherwise each group keeps reading its own data.  ``quota``: the batches that all groups
        take together in a round, in as many passes as that needs.
        """

    def deal_samples(self, batches: Sequence[int], group: int) -> None:
        """Shard like :meth:`deal`, over groups whose batch sizes, ``batches``, may differ."""

    def deal_turns(self, upcoming: Callable[[], Iterator[Turn]]) -> None:
        """After :meth:`deal_samples`: groups draw only in their turns; see :class:`Turns`."""

    def order_seed(self) -> int:
        """A seed for :meth:`share_order` that follows the script's."""
        return self.seed

    def share_order(self, seed: int) -> None:
        """Shuffle as a DistributedSampler with ``seed`` does, whatever this group's sampler is."""

    def order_terms(self) -> dict[str, object]:
        """:meth:`terms` for groups that :meth:`share_order`."""
        return {}

    @property
    def shard(self) -> int:
        """Which part of its group's batch this rank draws."""
        return self._place[0]

    def group_batch(self) -> int:
        """Samples that the group's ranks draw in one step; a batch of unknown size counts as 1."""
        return _batch_size(self.data) * self._place[1]

    @property
    def has_batches(self) -> bool:
        """Whether the Session draws the loop's batches.  A range only counts the steps."""
        return self.data is not None and type(self.data) is not range

    def global_batch(self, groups: int) -> int:
        """The samples of one step, if the ranks form so many ``groups`` that each share a batch."""
        return self.group_batch() // self._place[1] * min(groups, self._place[1])

    def give_back(self, drawn: Sequence[tuple[int, int]]) -> bool:
        """Requeue batches that were not trained on; False if their samples are unknown.

        ``drawn``: which group drew each, and how many batches before the newest one.
        """
        return False

    @property
    def index_at_this_size(self) -> int:
        """:attr:`offset`, but above 0 if the epoch had begun before a resize."""
        return max(self.offset, 1) if self._stretch.since > 0 else self.index

    @property
    def offset(self) -> int:
        """Batches of this epoch that are done.  Unlike ``index``, it follows a resharding."""
        stretch = self._stretch
        return (self._consumed() - stretch.start * stretch.wraps) // (stretch.world * stretch.batch)

    def surely_has(self, batches: int) -> bool:
        """Whether this epoch is known to have that many more batches."""
        if self.data is None:
            return True
        if self._length[0] != self.epoch:
            self._length = self.epoch, self._known_length()
        return self.offset + batches < self._length[1]  # one to spare, for a resharded epoch

    def _known_length(self) -> int:
        """The epoch's length in batches; 0 if asking for it could run the script's code."""
        return len(self.data) if type(self.data) in (list, tuple, range) else 0

    def next(self, draw: Callable[[], Any] | None = None) -> Any:
        """The next batch across epochs, by ``draw`` if given; StopIteration if there is none."""
        draw = draw or self.next_in_epoch
        try:
            return draw()
        except StopIteration:
            if self.index == 0:
                raise
        self.next_epoch()
        return draw()

    def next_in_epoch(self) -> Any:
        """The next batch of the current epoch; raises :class:`StopIteration` at its end."""
        batch = None
        if self._iterator is not None:
            batch = self._draw()
        elif self.data is not None:
            self._prepare()
            with self._starting_workers():  # a wrapper may start them at its first next()
                self._open()
                batch = self._draw_first()
        self.index += 1
        return batch

    def _draw_first(self) -> Any:
        may_be_at_end, self.may_start_at_end = self.may_start_at_end, False
        if may_be_at_end and not self.index and self._has_cursor:
            with suppress(StopIteration):
                return self._draw()
            self._close()
            self._open()
        return self._draw()

    def next_or_skip(self) -> Any:
        """:meth:`next_in_epoch`, but an :attr:`idle` group keeps data of its own for later."""
        return None if self.idle and not self.follows_steps else self.next_in_epoch()

    @property
    def follows_steps(self) -> bool:
        """Whether the position is the same in all replica groups, whichever steps they skip."""
        return self.dealt or self.data is None or type(self.data) is range

    def enter_epoch(self) -> None:
        """Call ``set_epoch`` now, so that a later call by the script takes precedence."""
        self._prepare()
        self._announce()

    def next_epoch(self) -> None:
        """Go to the start of the next epoch, skipping what is left of this one."""
        if self.index and self.data is not None:
            self._previous = {"attributes": self._parts.attributes(), **self.state()}
            self._previous["previous"] = None
            self._previous_pending, self._ran_out = self._saved is not None, self._exhausted
        self.epoch, self.index = self.epoch + 1, 0
        self._close()

    def ledger(self) -> dict[str, Any]:
        """What the newest batch was, for the step record."""
        return {"epoch": self.epoch, "index": self.index - 1}

    @property
    def outlives_error(self) -> bool:
        """After a draw has raised: whether the data could go on with the next batch."""
        return False

    def pass_failed_batch(self) -> bool:
        """Count the batch whose loading has just raised; False if the data can't go on."""
        return False

    def _draw(self) -> Any:
        assert self._iterator is not None
        try:
            return next(self._iterator)
        except StopIteration:
            self._exhausted = True
            raise

    def _close(self) -> None:
        self._iterator = self._recorded = self._began = self._saved = None
        self._announced = self._exhausted = self._old_epoch = self._old_stateful = False
        self._epoch_set = False
        self._stretch = replace(self._stretch, since=0, start=0, again=(), wraps=False)
        self._end_split()

    def _announce(self) -> None:
        if not self._announced:
            self._announced = True
            self._set_epoch()
            self._parts.find_generators()

    def _set_epoch(self) -> None:
        if not (self._old_epoch or self._epoch_set):
            self._parts.set_epoch(self.epoch)

    def _prepare(self) -> None:
        """After a load between two epochs, bring the parts to where the previous one left them."""
        saved, previous, ran_out = self._saved, self._previous, self._ran_out
        if self._previous_pending and previous is not None:
            position, random = (self.epoch, self.index), random_state()
            kept = self._parts.kept.save()
            self._replays_previous = True
            self.load(previous)
            self._replays_previous = False
            with self._starting_workers():
                self._open()
                if ran_out and self._parts.stateful:
                    deque(self._recorded or (), maxlen=0)
            self._parts.kept.restore(kept)
            self._close()
            set_random_state(random)
            self.epoch, self.index = position
            self._previous, self._ran_out = previous, ran_out
        if saved is not None and not (saved.get("began") or self._old_epoch):
            self._parts.set_random(saved.get("generators", {}))
            self._saved = None

    @contextmanager
    def _starting_workers(self) -> Iterator[None]:
        saved = self._saved or {}
        seeds, epoch = saved.get("workers", {}), 0 if self._old_epoch else self.epoch
        self._parts.seed_libraries(mix(self.seed, self._group, self._place[0]), epoch)
        with watching(self._in_process), ExitStack() as stack:
            for name, workers in () if self._old_stateful else self._workers.items():
                stack.enter_context(workers.starting(epoch, seeds.get(name, -1)))
                # Starting workers draws random numbers, which reusing persistent ones does not.
                reused = name in (saved.get("began") or {}).get("running", ())
                if workers.drop_foreign() or (reused and not workers.running):
                    with self._parts.keeping_random():
                        self._start_idle(workers)
            yield

    def _start_idle(self, workers: Workers) -> None:
        workers.start_idle()

    def _open(self) -> None:
        """Create the iterator that stands at the position."""
        parts, saved = self._parts, self._saved
        self._previous, self._exhausted = None, False
        if saved is None:
            running = [name for name, workers in self._workers.items() if workers.running]
            self._began = {**parts.save(loaders=False), "running": running}
            self._announce()
            self._stretch = self._fresh()
            self._iterator = self._start({})
        else:
            kept = parts.kept.save()
            self._reopen(saved)
            if saved["at"] == self.index or self._recorded is None:  # else it has gone further
                parts.kept.restore(kept)
        if parts.kept.in_workers and not (self._place[0] or self._told_of_workers):
            self._told_of_workers = True
            warnings.warn(kept_in_workers_notice(parts), stacklevel=2)

    def _reopen(self, saved: dict[str, Any]) -> None:
        parts, random = self._parts, random_state()
        if saved.get("began"):
            parts.restore(saved["began"])
        elif saved.get("random"):
            set_random_state(saved["random"])
        if self._old_stateful:
            self.data.load_state_dict(saved["own"])
            self._iterator = skipped(iter(self.data), self.index - saved["at"])
        else:
            self._began = saved.get("began") or parts.save(loaders=False)
            self._announce()
            self._iterator = self._start(saved)
        if self._recorded is not None:
            self._recorded.end_replay()
        if saved["at"] == self.index:
            self._restore_boundary(saved)
        set_random_state(random)
        self._saved = None
        self.dataset_changed = False

    def _restore_boundary(self, saved: dict[str, Any]) -> None:
        """Load what the replay has not reproduced, such as changes that the training loop made."""
        parts = self._parts
        if saved.get("states") and not parts.has_stateful_loader:
            live = parts.states(loaders=False)
            changed = {k: one for k, one in saved["states"].items() if one != live.get(k, one)}
            parts.set_states(changed)
        if "attributes" in saved:
            parts.set_attributes(saved["attributes"])
        parts.find_generators()
        parts.set_random(saved.get("generators", {}))

    def _start(self, saved: dict[str, Any]) -> Iterator[Any]:
        stretch, data = self._stretch, self.data
        skip = stretch.start // (stretch.world * stretch.batch)
        if self._remainder is not None:
            return map(data.__getitem__, self._remainder.samples(self._drawn()))
        if type(data) in (list, tuple, range):
            return skipped(iter(data), skip + self.index - stretch.since)
        # One batch says nothing about the other workers before each has delivered one.
        cheap: float = sum(one.loader.num_workers for one in self._workers.values())
        if from_torchdata(getattr(data, "state_dict", None)) and not has_state(data.dataset):
            # Unless the dataset's iterator has state, the loader would load every batch as well.
            stateless = inspect.isgeneratorfunction(getattr(data.dataset, "__iter__", None))
            cheap = math.inf if stateless else RELOADED_MAX
        # A cursor would be loaded before the skipped batches, instead of after them.
        shortcuts = self._rest is not None or not skip or bool(self._parts.own_states())
        source = self._source(skip)
        recorded = RecordedIterator(source, self._parts, cheap=cheap, shortcuts=shortcuts)
        return self._replay(recorded, saved)

    def _source(self, skip: int) -> Callable[[], Iterator[Any]]:
        """Makes the stretch's iterator.  A reference to ``self`` would keep its workers alive."""
        data, rest, workers = self.data, self._rest, list(self._workers.values())
        if self._stretch.wraps:
            return partial(wrap_around, partial(iter, data), skip, self._parts, self.epoch, workers)
        if rest is None:
            return lambda: skipped(iter(data), skip)

        def read_rest() -> Any:
            for one in workers:
                one.drop()  # persistent ones have the script's stream
            with replaced(data, dataset=rest):
                return iter(data)

        return read_rest

    def _replay(self, recorded: RecordedIterator, saved: dict[str, Any]) -> RecordedIterator:
        """Start ``recorded``, and bring it to the position."""
        self._recorded, record = recorded, saved.get("recorded")
        count = self.index - self._stretch.since
        if not record:
            recorded.start()
        elif saved["place"] != self._place or record["consumed"] > count:  # resharded
            recorded.restart(record)
        elif not (recorded.resume(record) or self.dataset_changed):
            NOTES.append(Note(Severity.POSSIBLE, "the position in the data"))
            warnings.warn(
                f"rank {self._place[0]} could not reproduce batch {saved['at'] - 1} of epoch "
                f"{self.epoch}, so samples of this epoch may be repeated or left out: "
                f"{mismatch_remedy(self._parts, count)}",
                stacklevel=2,
            )
        recorded.skip_to(count)
        return recorded

    def _fresh(self) -> Stretch:
        """A whole epoch under today's layout."""
        return Stretch(self._world_size, _batch_size(self.data))

    def _resume(self, before: Stretch, consumed: int) -> Stretch:
        """The stretch that continues ``before`` after all ranks drew ``consumed`` samples."""
        now = self._fresh()
        if before.same_layout(now):
            return before
        resumed = before.after(now, self.index, consumed, now.world * now.batch)
        if before.world != now.world or self._workers:
            self._warn(f"what an iterable yields can't be resharded, and {before.told_from(now)}")
        elif not before.wraps:
            self._warn_of_repeats(consumed - resumed.start, before.told_from(now))
        return resumed

    def _drawn(self) -> int:
        """Samples that this rank has drawn in the stretch, if all batches were whole."""
        return (self.index - self._stretch.since) * self._stretch.batch

    def _consumed(self) -> int:
        stretch = self._stretch
        return stretch.start + (self.index - stretch.since) * stretch.batch * stretch.world

    def _warn(self, why: str) -> None:
        """Warn on rank 0 that samples may be repeated or left out."""
        self._notify(f"samples of this epoch may be drawn again or be left out: {why}")

    def _warn_of_repeats(self, samples: int, layouts: str) -> None:
        if samples:
            self._notify(whole_step_notice(samples, layouts))

    def _notify(self, text: str) -> None:
        if self._rank == 0 and not self._replays_previous:  # that epoch is over
            warnings.warn(text, stacklevel=7)  # where Session is made


class IteratorPosition(DataPosition):
    """Position in a generator or another iterator, which continues after a break out of an epoch.

    Its batches are counted from the start of the run: a later epoch has a negative ``since``.
    """

    def load(self, state: dict[str, Any]) -> None:
        """Go to a position."""
        super().load(state)
        if not self.index and "dealt" in state:
            self._stretch = Stretch.of(state["dealt"])

    def load_from_peer(self, state: dict[str, Any]) -> None:
        """Continue this group's own iterator, as far as the other group has read its own."""
        self._saved = self.state()
        self._saved["began"] = self._saved.get("began") or self._parts.save()
        self.epoch, self.index = state["epoch"], state["index"]
        self._stretch = Stretch.of(state["dealt"])

    def next_epoch(self) -> None:
        """Begin the next epoch with the iterator's next batch."""
        self._stretch = replace(self._stretch, since=self._stretch.since - self.index)
        self.epoch, self.index = self.epoch + 1, 0


class LoaderPosition(DataPosition):
    """Position in a map-style :class:`torch.utils.data.DataLoader`."""

    _uses_root_state = False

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
        batched = loader.batch_sampler is not None
        self._slot = "batch_sampler" if batched else "sampler"
        inner = getattr(loader, self._slot)
        self._sampler = ResumableSampler(inner, self.seed, batched, world_size)
        self._own = self._sampler.seat or (world_size, rank)  # inside the replica group
        # Among all of them, with the batches of a round; None: nothing was dealt out yet.
        self._seat: tuple[int, int, int] | None = None
        self._shard = True
        self._turns: Turns | None = None
        self._order_seed: int | None = None
        self._seed_given = seed is not None and not has_state(loader)
        self._user_generators = [
            (owner, owner.generator)
            for owner in (loader, *self._sampler.chain)
            if isinstance(getattr(owner, "generator", self), torch.Generator | None)
        ]
        self._user_seeds = [one and one.initial_seed() for _, one in self._user_generators]
        self._set_up_seeds = self._user_seeds

    def state(self) -> dict[str, Any]:
        """The position at this boundary."""
        return {**super().state(), "user_seeds": self._user_seeds}

    def load(self, state: dict[str, Any]) -> None:
        """See :meth:`DataPosition.load`."""
        seeds = state.get("user_seeds", ())
        if len(seeds) == len(self._user_seeds) and state.get("place") == self._place:
            self._user_seeds = seeds
        super().load(state)

    def regroup(self, seeds: Mapping[str, int]) -> None:
        """See :meth:`DataPosition.regroup`."""
        super().regroup(seeds)
        self._user_seeds = self._set_up_seeds
        order, source = self._stretch.order, self._sampler.source
        is_shared = self._remainder is not None or self._seat is not None
        if order is None or is_shared or not isinstance(source, RandomSampler):
            return
        # Each rank shuffles for itself, and the saved order follows the generator that drew it.
        seed = self._new_order_seed(source, seeds)
        if self._seed_given and source.generator is None:
            seed = seeds.get(f"{NOW}:{SEED}")
        if seed is not None:
            self._stretch = replace(self._stretch, order=replace(order, shuffle=seed))

    def _loader_of_unknown_order(self) -> Any:
        return self.loader if self._sampler.seat is None else None

    @property
    def shard_source(self) -> Any:
        """See :attr:`DataPosition.shard_source`."""
        if self._sampler.seat is not None and self._own[0] == self._place[1] > 1:
            return None  # the sampler shards it
        source = self._sampler.source
        return source.indices if isinstance(source, SubsetRandomSampler) else self.loader.dataset

    def has_local_order(self, layout: Stretch) -> bool:
        """See :meth:`DataPosition.has_local_order`."""
        order = layout.order
        return (
            order is not None and layout.world == 1 and order.length == _length(self.shard_source)
        )

    def can_reread(self, layout: Stretch) -> bool:
        """See :meth:`DataPosition.can_reread`."""
        return layout.order is None and self._parts.can_reread()

    def reader(self, before: Stretch) -> Reader:
        """See :meth:`DataPosition.reader`."""
        sampler, source = self._sampler, self._sampler.source
        if source is None:
            return Reader(type(sampler.inner).__name__, partial(iter, sampler.inner))
        name, same = type(source).__name__, before.batch == sampler.batch_size
        # After a start inside a batch, drop_last would leave out the epoch's last samples.
        skips = not sampler.drops_last
        return Reader(name, partial(iter, source), before.batch, sampler.entry, same, skips)

    def join_group(self, group: int, *, shard: bool = True) -> None:
        """See :meth:`DataPosition.join_group`."""
        # A DistributedSampler for more ranks than the group has shards over the groups itself.
        self._group, self._shard = group, shard and self._own[0] <= self._place[1]

    def next_epoch(self) -> None:
        """See :meth:`DataPosition.next_epoch`."""
        super().next_epoch()
        if self._seat is not None:  # a sharded epoch follows from the seeds alone
            self._previous = None

    def ledger(self) -> dict[str, Any]:
        """Epoch, batch index and a digest of the sample indices of the newest batch."""
        found = super().ledger()
        found["digest"] = self._sampler.digests.pop(self.index - 1, "")
        return found

    @property
    def outlives_error(self) -> bool:
        """See :attr:`DataPosition.outlives_error`."""
        return True

    def pass_failed_batch(self) -> bool:
        """Count the batch whose loading has just raised; False if it was the sampler that did."""
        if self._iterator is None or self.index not in self._sampler.digests:
            return False
        self._note_order()
        self.index += 1
        return True

    @property
    def dealt(self) -> bool:
        """See :meth:`DataPosition.dealt`."""
        return self._sampler.seat is not None and self._shard

    def terms(self) -> dict[str, int]:
        """See :meth:`DataPosition.terms`."""
        if not self.dealt:
            return {}
        samples = len(self.loader.dataset)  # type: ignore[arg-type]
        terms = {"the batch size": self._fresh().batch, "the number of samples": samples}
        if getattr(sampler := self._sampler.chain[-1], "shuffle", False):
            terms["the seed of the DistributedSampler"] = getattr(sampler, "seed", 0)
        return terms

    def deal(self, groups: int, group: int, quota: int) -> None:
        """See :meth:`DataPosition.deal`."""
        ranks, rank = self._own
        self._reseat((groups * ranks, group * ranks + rank, quota * ranks))

    def deal_samples(self, batches: Sequence[int], group: int) -> None:
        """See :meth:`DataPosition.deal_samples`."""
        first = sum(batches[:group]) + self._own[1] * self._sampler.batch_size
        self._reseat((sum(batches), first, sum(batches)), by_sample=True)

    def deal_turns(self, upcoming: Callable[[], Iterator[Turn]]) -> None:
        """See :meth:`DataPosition.deal_turns`."""
        if self.dealt and self._turns is None:
            size, drops = self._sampler.batch_size, self._sampler.drops_last
            self._turns, self._iterator = Turns(upcoming, self.shard * size, size, drops), None

    def order_seed(self) -> int:
        """See :meth:`DataPosition.order_seed`."""
        seeds = getattr(self._sampler.chain[-1], "seed", None), *reversed(self._user_seeds)
        return next((one for one in seeds if isinstance(one, int)), self.seed) % 2**63

    def share_order(self, seed: int) -> None:
        """See :meth:`DataPosition.share_order`."""
        self._order_seed = seed if self.dealt else None

    def order_terms(self) -> dict[str, object]:
        """See :meth:`DataPosition.order_terms`."""
        if not self.dealt or (order := self._sampler.fresh().order) is None:
            return {}
        return {
            "the number of samples": order.length,
            "the loader's shuffle": order.shuffle is not None,
            "the loader's drop_last": self._sampler.drops_last,
        }

    @property
    def shard(self) -> int:
        """See :attr:`DataPosition.shard`."""
        return self._own[1] if self._sampler.seat is not None else super().shard

    def next_in_epoch(self) -> Any:
        """See :meth:`DataPosition.next_in_epoch`; None in a turn that this group skips."""
        if (turns := self._turns) is None:
            return super().next_in_epoch()
        if not self.index:
            self._stretch = self._fresh()
        if (after := turns.take(self._stretch, self.index)) is None:
            self._exhausted = True
            raise StopIteration
        batch = None
        if self.idle:
            self.index += 1
        else:
            if self._iterator is None or (stale := turns.redirect()) is None:
                self._iterator, stale = None, 0
            for _ in range(stale):
                self._draw()
                turns.delivered()
            batch = super().next_in_epoch()
            turns.delivered()
        self._stretch = after
        return batch

    def group_batch(self) -> int:
        """See :meth:`DataPosition.group_batch`."""
        return self._sampler.batch_size * min(self._own[0], self._place[1])

    def global_batch(self, groups: int) -> int:
        """See :meth:`DataPosition.global_batch`.  A DistributedSampler knows its own groups."""
        shards = self._sampler.seat[0] if self._sampler.seat else 1
        return self._sampler.batch_size * min(shards if shards > 1 else groups, self._place[1])

    def _reseat(self, seat: tuple[int, int, int], *, by_sample: bool = False) -> None:
        if seat == self._seat or self._turns or not self.dealt or self._old_stateful:
            return
        consumed, self._seat = self._consumed(), seat
        self._remainder = None
        self._world_size, self._rank, _ = seat
        self._sampler.reseat(*seat, by_sample=by_sample)
        if self.index:
            self._continue_with(self._resume(self._stretch, consumed))
        else:
            self._iterator = None

    def give_back(self, drawn: Sequence[tuple[int, int]]) -> bool:
        """See :meth:`DataPosition.give_back`."""
        if not self.dealt or self._old_stateful:
            return False
        own = self._own[0]
        each = [(group * own + rank, back) for group, back in drawn for rank in range(own)]
        stretch = self._sampler.give_back(self._stretch, self.index, each)
        known = stretch is not self._stretch
        if known:
            self._continue_with(stretch)
        return known

    def _continue_with(self, stretch: Stretch) -> None:
        self._stretch, self._iterator = stretch, None

    def _open(self) -> None:
        if self._began is not None and self.index:  # resharded: the parts are up to date
            self._iterator = self._start({})
        else:
            super()._open()

    def _start(self, saved: dict[str, Any]) -> Iterator[Any]:
        sampler, loader = self._sampler, self.loader
        sampler.seed, sampler.drawn_order = self._group_seed(), None
        if self._seed_given or self._old_epoch or self._seat is not None:
            self._seed_generators()
            if not self.index or (saved and "dealt" not in saved):
                self._stretch = self._fresh()
        if self._old_epoch and saved and "began" not in saved:
            self._repeat_old_start(saved.get("dealt", {}))
        stretch = self._stretch
        ahead = loader.num_workers * (loader.prefetch_factor or 0)

        def entries() -> Iterator[Any]:
            if self._turns is not None:
                return map(sampler.entry, self._turns.batches())
            if self._remainder is not None:
                return sampler.batched(self._remainder.samples(self._drawn()))
            if stretch.order is None:
                source = partial(sampler.remaining, stretch, stretch.since)
                if stretch.wraps:
                    skip = stretch.start // (stretch.world * stretch.batch)
                    whole = partial(iter, sampler.inner)
                    source = partial(wrap_around, whole, skip, self._parts, self.epoch)
                recorded = RecordedIterator(source, self._parts, ahead=ahead, cheap=math.inf)
                return self._replay(recorded, saved)
            if self.index or self._seat is not None:
                return sampler.remaining(stretch, self.index)
            return sampler.whole_epoch()

        if not self.index and self._seat is None:
            return self._iterate(entries)
        ready = entries()
        # The loader draws its workers' seed, which must not disturb the replayed generators.
        with replaced(loader, generator=torch.Generator().manual_seed(sampler.seed % 2**63)):
            return self._iterate(lambda: ready)

    def _repeat_old_start(self, dealt: dict[str, Any]) -> None:
        """When workers started, version 0.1.0 drew one order in vain and trained on the second."""
        loader, order = self.loader, self._stretch.order
        if not loader.num_workers or (loader.persistent_workers and self.epoch):
            return
        if order is None:
            next(iter(self._sampler.inner), None)
        elif not dealt.get("start") and not dealt.get("round"):
            generator = getattr(self._sampler.chain[-1], "generator", None)
            if generator is not None and generator.initial_seed() == order.shuffle:
                next(iter(self._sampler.inner), None)
                self._stretch = replace(self._stretch, order=self._fresh().order)

    def _iterate(self, entries: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """The loader's iterator, with ``entries()`` in the place of its sampler's."""
        loader, sampler, turns, used = self.loader, self._sampler, self._turns, False

        def supply() -> Iterator[Any]:
            nonlocal used
            used = True
            seeded = loader.num_workers > 0
            indexes = self.index if turns is None else iter(lambda: turns.newest, None)
            return sampler.numbered(entries(), self.epoch, indexes, seeded=seeded)

        if has_state(loader):  # torchdata's: the script may have saved or loaded its state too
            vars(loader).update(next_iter_state=None, _initial_iter_for_state_dict=False)
        with replaced(loader, **{self._slot: sampler}), sampler.supplying(supply):
            iterator = iter(loader)
        if not used:
            raise SessionError(
                f"{type(loader).__name__}.__iter__() does not start its sampler, so an epoch "
                "can't be resumed: write __iter__ as a generator, with `yield`"
            )
        return iterator

    def _draw(self) -> Any:
        batch = super()._draw()
        self._note_order()
        return batch

    def _known_length(self) -> int:
        return 0 if self._turns else self._sampler.known_length()

    def _note_order(self) -> None:
        if not self.index and self._sampler.drawn_order is not None:
            self._stretch = replace(self._stretch, order=self._sampler.drawn_order)

    def _start_idle(self, workers: Workers) -> None:
        if workers.loader is self.loader:
            self._iterate(lambda: iter(()))

    def _close(self) -> None:
        if self._old_epoch:
            for owner, generator in self._user_generators:
                owner.generator = generator
        super()._close()

    def _set_epoch(self) -> None:
        super()._set_epoch()
        if self._old_epoch and not self._old_stateful:
            for sampler in self._sampler.chain:
                if hasattr(sampler, "set_epoch"):
                    sampler.set_epoch(self.epoch)

    def _group_seed(self) -> int:
        return mix(self.seed, self._group) if self._group and not self._old_epoch else self.seed

    def _seed_generators(self) -> None:
        """Make the epoch's order a function of the seeds and the epoch."""
        base = self.seed if self.dealt else self._group_seed(), self._user_seeds[0] or 0
        for (owner, _), own in zip(self._user_generators, self._user_seeds, strict=True):
            if owner is self.loader:
                seed = mix(*base, self.epoch, 2)
            else:  # a sampler's own seed may be equal on ranks whose Session seeds differ
                seed = mix(*(base if own is None else [own]), self.epoch, 1)
            owner.generator = torch.Generator().manual_seed(seed)
        self._parts.find_generators()

    def _fresh(self) -> Stretch:
        fresh = self._sampler.fresh()
        if self._order_seed is None or fresh.order is None or fresh.order.shuffle is None:
            return fresh
        return replace(fresh, order=replace(fresh.order, shuffle=self._order_seed + self.epoch))

    def _resume(self, before: Stretch, consumed: int) -> Stretch:
        if self._old_stateful:
            if before.world != self._world_size:
                self._warn(f"{type(self.data).__name__} keeps one rank's state")
            return Stretch(self._world_size, 1)
        stretch, why = self._sampler.resume(before, self.index, consumed)
        if why:
            self._warn(why)
        return stretch

    def _consumed(self) -> int:
        return self._sampler.consumed(self._stretch, self.index)


class StatefulPosition(DataPosition):
    """Data that keeps its own position, such as a StatefulDataLoader over a stream."""

    def _start(self, saved: dict[str, Any]) -> Iterator[Any]:
        last = (saved.get("recorded") or {}).get("last")
        resharded = self._stretch.since > 0  # then it needs no other rank's state
        if not last or not last["after"] or saved["place"] == self._place or resharded:
            return super()._start(saved)
        self._parts.set_states(last["after"])  # other ranks: no batch can be reproduced
        self._recorded = RecordedIterator(partial(iter, self.data), self._parts)
        self._recorded.start(self.index)
        return self._recorded

    def _fresh(self) -> Stretch:
        return Stretch(self._world_size, 1)  # the batch size is unknown

    def _resume(self, before: Stretch, consumed: int) -> Stretch:
        now = self._fresh()
        if before.same_layout(now):
            return before
        self._warn(
            f"{type(self.data).__name__} keeps one rank's state, and {before.told_from(now)}"
        )
        return now


def open_data(
    data: Any, seed: int | None, rank_pid: int, *, rank: int = 0, world_size: int = 1
) -> DataPosition:
    """The position for a loader, any iterable or None; SessionError if it can't be resumed."""
    if data is not None and not isinstance(data, Iterable) and not hasattr(data, "__getitem__"):
        raise SessionError(
            f"Session(data=...) got a {type(data).__name__}, which can't be iterated: pass a "
            "DataLoader or another iterable"
        )
    if follows_its_sampler(data):
        return LoaderPosition(data, seed, rank_pid, rank, world_size)
    if has_state(data):
        return StatefulPosition(data, seed, rank, world_size, rank_pid)
    if inspect.isgenerator(data) or (isinstance(data, Iterator) and not hasattr(data, "__dict__")):
        return IteratorPosition(data, seed, rank, world_size, rank_pid)
    stream = isinstance(data, DataLoader) and isinstance(data.dataset, IterableDataset)
    parts = DataParts(data.dataset if stream else None)
    if stream and not parts.libraries and (data.num_workers or not parts.stateful):
        warnings.warn(
            "the DataLoader's dataset is an IterableDataset: resuming draws and drops every "
            "batch before the position; give it state_dict()/load_state_dict() to skip at once "
            "(with workers, in torchdata's StatefulDataLoader)",
            stacklevel=3,
        )
    return DataPosition(data, seed, rank, world_size, rank_pid)


def follows_its_sampler(data: Any) -> bool:
    """Whether ``data`` is a loader whose position is that of its sampler."""
    if not isinstance(data, DataLoader) or isinstance(data.dataset, IterableDataset):
        return False
    loader: Any = data
    if inspect.isgeneratorfunction(loader.__iter__):  # it may drop, merge or prefetch batches
        return False
    if not has_state(loader):
        return True
    if not from_torchdata(loader.state_dict) or loader.next_iter_state is not None:
        return False
    return not (loader.num_workers and has_state(loader.dataset))


def _length(data: Any) -> int:
    try:
        return len(data)
    except TypeError:
        return 0


def _batch_size(data: Any) -> int:
    """Samples per batch where ``data`` is a loader; otherwise a batch is what is counted."""
    return (data.batch_size or 1) if isinstance(data, DataLoader) else 1

"""Continues an epoch after the number of ranks or the batch size has changed.

The *layout* of an epoch is its number of ranks and its batch size.  A *stretch* is the part of the
epoch since the layout last changed.  A position (``DataPosition``) counts batches, and its
resharder knows which samples those batches stand for.  An ``index`` is the number of batches that
each rank has consumed in the epoch.

A script *splits its data by rank* if it gives each rank a different dataset, as with
``data[rank::world_size]`` or Hugging Face's ``split_dataset_by_node``.  A sample order is *known*
if ftrain can compute it without iterating the data.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from torch.utils.data import DataLoader

from ftrain.runtime.state.data.libraries.huggingface_split import Rest, split_stream
from ftrain.runtime.state.data.parts import DataParts
from ftrain.runtime.state.data.remainder import Remainder
from ftrain.runtime.state.data.repeats import repeat_notice, whole_step_notice
from ftrain.runtime.state.data.sampling import Stretch, skipped
from ftrain.runtime.state.data.stream_turns import Reader
from ftrain.runtime.state.data.workers import Workers, replaced
from ftrain.runtime.state.data.wrap_around import wrap_around


@dataclass(frozen=True, slots=True)
class Progress:
    """How far an epoch had come under its old layout: the input for resharding the rest of it.

    Args:
        stretch: the stretch that was being read.
        epoch, index: the epoch, and the batches of it that each rank had consumed.
        consumed: the samples that all ranks together had consumed.
        multiple: the epoch should continue at a multiple of this many batches, so that it does not
            continue inside a gradient accumulation.
        state: the saved position that these values are from; empty if none was loaded.
    """

    stretch: Stretch
    epoch: int
    index: int
    consumed: int
    multiple: int = 1
    state: Mapping[str, Any] = field(default_factory=dict)


class Resharder:
    """Keeps the current stretch of an epoch, and finds the next one when the layout changes.

    This class is for any iterable.  Its subclasses know more about the order of the samples.  A
    resharder has no iterator and counts nothing: the position passes its epoch and index in.
    """

    # Whether the ranks compare their data after a resize, to find out how the script has split it.
    examines_resize = True

    def __init__(
        self, data: Any, parts: DataParts, workers: Sequence[Workers], rank: int, world_size: int
    ) -> None:
        self._data = data
        self._parts = parts
        self._workers = workers

        # This rank among those that share the epoch, who may be in several replica groups.
        self.rank = rank
        self.world_size = world_size
        self.stretch = Stretch(world_size, 1)

        # For a stream that the script splits with ``split_dataset_by_node``: the split, the layouts
        # that this epoch has had, and the stream that is read in its place after a resize.
        self.split = split_stream(data, world_size)
        self._split_record = self.split and self.split.fresh
        self.rest: Rest | None = None

        # For a map-style dataset that the script splits by rank: what is left after a resize.
        self.remainder: Remainder | None = None

        # The position sets this while it loads an epoch that is over, which needs no warning.
        self.muted = False

    # ---- the current stretch

    def fresh(self, epoch: int) -> Stretch:
        """Returns a stretch that begins at the start of ``epoch``, under the current layout."""
        return Stretch(self.world_size, batch_size_of(self._data))

    def consumed(self, index: int) -> int:
        """Returns how many samples of the epoch all ranks have consumed at batch ``index``."""
        stretch = self.stretch
        return stretch.start + (index - stretch.since) * stretch.batch * stretch.world

    def drawn(self, index: int) -> int:
        """Returns how many samples this rank has drawn from the stretch's start up to ``index``.

        A short last batch is counted as if it had the whole batch size.
        """
        return (index - self.stretch.since) * self.stretch.batch

    def record(self, index: int) -> dict[str, Any]:
        """Returns the entries of a saved position that :meth:`resume` needs, as of batch ``index``.

        - ``dealt``: the current stretch, and how many samples all ranks have consumed.
        - ``split``: the epoch's layouts so far, for a stream that the script splits by rank.
        - ``remainder``: the unread samples, for a dataset that the script splits by rank and that
          was resized in this epoch.

        ``split`` and ``remainder`` are None where they don't apply.
        """
        return {
            "dealt": {**self.stretch.record(), "consumed": self.consumed(index)},
            "split": self._split_record,
            "remainder": self.remainder and self.remainder.record(self.drawn(index)),
        }

    def reset(self) -> None:
        """Moves the stretch back to the start of an epoch, and returns to the script's own data.

        After a resize, the rest of an epoch may be read from a substitute that has only the unread
        samples.  This drops it.  If it was a stream, persistent workers with a copy are ended too.
        """
        stretch = self.stretch
        self.stretch = Stretch(
            stretch.world, stretch.batch, order=stretch.order, round=stretch.round
        )
        if self.split is not None and self.rest is not None:
            self._parts.use_stand_in(self.split.loader.dataset, None)
            for workers in self._workers:
                workers.drop()
        self._split_record = self.split and self.split.fresh
        self.rest = None
        self.remainder = None

    def iterator_factory(self, skip: int, epoch: int) -> Callable[[], Iterator[Any]]:
        """Returns a function that creates an iterator over the data from the start of the stretch.

        ``skip`` is the number of batches of ``epoch`` that lie before the stretch.

        - Normally the iterator skips those batches.
        - If the stretch wraps around (``stretch.wraps``), the iterator yields those batches last.
        - If the script splits a stream by rank and the job was resized, the iterator yields the
          stream's unread samples, and ``skip`` is not used.
        """
        data = self._data
        rest = self.rest
        all_workers = self._workers
        if self.stretch.wraps:
            return partial(wrap_around, partial(iter, data), skip, self._parts, epoch, all_workers)
        if rest is None:
            return lambda: skipped(iter(data), skip)

        def read_rest() -> Any:
            # Persistent workers have a copy of the script's stream, and would go on reading that.
            for workers in all_workers:
                workers.drop()
            with replaced(data, dataset=rest):
                return iter(data)

        return read_rest

    # ---- continuing a saved epoch

    def resume(self, state: Mapping[str, Any], multiple: int) -> None:
        """Sets the stretch that continues the saved position ``state`` under the current layout.

        Rank 0 warns if samples may be repeated or left out.  ``multiple`` is the number of batches
        in one gradient accumulation.  Where possible, a resharded epoch continues at a multiple of
        it.
        """
        self.reset()
        dealt = state.get("dealt")
        # A state that does not tell its layout is taken to have the current one.
        if dealt is None or state["index"] == 0 or self._data is None:
            self.stretch = self.fresh(state["epoch"])
            return
        before = Stretch.of(dealt)
        progress = Progress(
            before, state["epoch"], state["index"], dealt["consumed"], multiple, state
        )
        self.stretch = self._resume_split(progress) or self._reshard(progress)
        if before.wraps and not before.same_layout(self.stretch):
            layouts = before.told_from(self.stretch)
            self._notify(repeat_notice(progress.consumed, layouts, bound=True))

    def _resume_split(self, progress: Progress) -> Stretch | None:
        """Returns the stretch that continues ``progress``, if the script splits its data by rank.

        It also stores the samples that are still unread: in ``self.remainder`` for a map-style
        dataset, or in ``self.rest`` for a stream.  Returns None if the data is not split by rank,
        or if the saved position does not tell which samples of this data are unread.
        """
        before = progress.stretch
        now = self.fresh(progress.epoch)
        remainder = progress.state.get("remainder")
        if remainder and self.has_local_order(now):
            if len(range(*remainder["shard"])) != len(self.shard_source):
                return None
            self.remainder = Remainder(remainder)
            start = self.remainder.start * now.world
            return replace(now, since=progress.index, start=start, order=None)

        same_layout = before.same_layout(now)
        saved_split: Any = progress.state.get("split")
        if self.split is None or not self.split.continues(saved_split):
            if not same_layout or before.since:
                # The epoch no longer reads what a record of the split would say.
                self._split_record = None
            return None
        record = self.split.resumed(saved_split, progress.index, anew=not same_layout)
        self._split_record = record
        self.rest = self.split.rest(record)
        if self.rest is None:
            return before
        if not self.split.loader.num_workers:
            self._parts.use_stand_in(self.split.loader.dataset, self.rest)
        if record["layouts"] == saved_split["layouts"]:
            return before
        step_samples = now.world * now.batch * progress.multiple
        return before.after(now, progress.index, progress.consumed, step_samples)

    def _reshard(self, progress: Progress) -> Stretch:
        """Returns the stretch with which the epoch continues from ``progress``.

        If the layout is unchanged, that is the old stretch.  Otherwise the new one starts after the
        consumed samples, rounded down to a whole batch on every rank.  Rank 0 then warns if samples
        may be repeated or left out.
        """
        before = progress.stretch
        now = self.fresh(progress.epoch)
        if before.same_layout(now):
            return before
        resumed = before.after(now, progress.index, progress.consumed, now.world * now.batch)
        if before.world != now.world or self._workers:
            self._warn(f"what an iterable yields can't be resharded, and {before.told_from(now)}")
        elif not before.wraps:
            self._warn_of_repeats(progress.consumed - resumed.start, before.told_from(now))
        return resumed

    def _warn(self, reason: str) -> None:
        self._notify(f"samples of this epoch may be drawn again or be left out: {reason}")

    def _warn_of_repeats(self, samples: int, layouts: str) -> None:
        if samples:
            self._notify(whole_step_notice(samples, layouts))

    def _notify(self, text: str) -> None:
        if self.rank == 0 and not self.muted:
            # The stack level skips the frames of the resharder and the position.
            warnings.warn(text, stacklevel=8)

    # ---- what is known about the order of the samples; ``resize.py`` compares it between ranks

    @property
    def shard_source(self) -> Any:
        """The data if it is a list or tuple, which the script may have split by rank; else None."""
        return self._data if type(self._data) in (list, tuple) else None

    def has_local_order(self, layout: Stretch) -> bool:
        """Returns True if the data is a list or tuple: this rank reads all of it in a known order.

        ``layout`` describes the whole epoch.  Only subclasses use it, to answer for a DataLoader.
        """
        return self.shard_source is not None

    def can_reread(self, layout: Stretch) -> bool:
        """Returns whether the sample order is unknown, but can be found by reading the epoch again.

        That requires that no loader, sampler or dataset remembers how far it was read.  A list,
        tuple or range gives False, because its order is known.  Only subclasses use ``layout``.
        """
        return type(self._data) not in (list, tuple, range) and self._parts.can_reread()

    def loader_of_unknown_order(self) -> Any:
        """Returns None.  A subclass returns its loader if the sampler's order is unknown."""
        return None

    @property
    def omitted_by_cursors(self) -> str:
        """The text of a warning that a streaming library's ``state_dict`` resumes inexactly.

        It is "" if the data uses no streaming library, or only ones that resume at the next sample.
        """
        return self._parts.reason("inexact")

    def reader(self, before: Stretch) -> Reader:
        """Returns a ``Reader``, which says how to read this rank's samples and collate them.

        After a resize, ``stream_turns.py`` uses it to rebuild the old ranks' last batches.  So the
        reader uses the batch size of ``before``, the stretch before the resize.  For data other
        than a DataLoader, each item counts as a whole batch.
        """
        data = self._data
        if not isinstance(data, DataLoader):
            return Reader(type(data).__name__, partial(iter, data))
        name = type(data.dataset).__name__
        batch_size = batch_size_of(data)
        # This is 1 if the stretches count batches instead of samples.  No epoch changes it.
        counted = self.fresh(epoch=0).batch
        items = None if data.num_workers else partial(iter, data.dataset)
        if data.batch_size is None:
            return Reader(name, items, collate=lambda samples: data.collate_fn(samples[0]))
        old_size = before.batch * batch_size // counted
        same_size = old_size == batch_size
        return Reader(
            name, items, old_size, data.collate_fn, same_size, samples=batch_size // counted
        )


class StatefulResharder(Resharder):
    """The resharder for data that saves its position in its own ``state_dict``.

    Such a state can't be split or merged over ranks, so a change of layout gives a warning.
    """

    def fresh(self, epoch: int) -> Stretch:
        """Returns a stretch that begins at the start of ``epoch``, for the current world size.

        Its batch size is 1, because the real one is unknown, so it counts batches and not samples.
        """
        return Stretch(self.world_size, 1)

    def _reshard(self, progress: Progress) -> Stretch:
        before = progress.stretch
        now = self.fresh(progress.epoch)
        if before.same_layout(now):
            return before
        name = type(self._data).__name__
        self._warn(f"{name} keeps one rank's state, and {before.told_from(now)}")
        return now


def length_of(data: Any) -> int:
    """Returns ``len(data)``, or 0 if it has no length."""
    try:
        return len(data)
    except TypeError:
        return 0


def batch_size_of(data: Any) -> int:
    """Returns a DataLoader's ``batch_size``, or 1 if that is None or ``data`` is no DataLoader."""
    return (data.batch_size or 1) if isinstance(data, DataLoader) else 1

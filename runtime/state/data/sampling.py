"""Which samples of an epoch this rank draws, also when the number of ranks changed in its middle.

torch's samplers have in common that an epoch has one order, a permutation that one seed decides,
and that rank r of n takes every n-th entry from the r-th on.  So what all ranks together consumed
is always a beginning of that order, whatever the number of ranks and the batch size were, and one
number says how long it is.  The rest is dealt out to the ranks that there are now, as
DistributedSampler would deal it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import count, islice
from typing import Any

import torch
import xxhash
from torch.utils.data import (
    BatchSampler,
    DistributedSampler,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

_EXACT_LENGTHS = {"builtins", "torch", "torchdata", "accelerate", "transformers", "lightning"}


@dataclass(frozen=True, slots=True)
class Order:
    """The order of an epoch's samples, over all ranks."""

    length: int
    shuffle: int | bytes | None  # seed or generator state of the permutation; None: unshuffled

    def deal(self, start: int, world: int, rank: int, drop_last: bool) -> list[int]:
        """The samples of ``rank`` from ``start`` on, padded or cut as DistributedSampler does."""
        count = share(self.length - start, world, drop_last)
        return self._samples((torch.arange(count) * world + (start + rank)) % self.length)

    def lease(self, stretch: Stretch, rank: int, drop_last: bool, size: int = 0) -> list[int]:
        """The remaining samples of ``rank``, sharded by whole batches so that a lost batch changes
        no other rank's.  ``size``: this rank's batch size, if not the stretch's."""
        again, batch = stretch.again, stretch.batch
        left = len(again) + self.length - stretch.start
        rounds = share(left, stretch.quota * batch, drop_last)
        turns = stretch.batches_of(rank, torch.arange(rounds * stretch.passes))
        turns = (turns[:, None] * batch + torch.arange(size or batch)).flatten()
        places = (turns + (stretch.start - len(again))) % self.length
        if again:
            first = turns < len(again)
            places[first] = torch.tensor(again)[turns[first]]
        return self._samples(places)

    def samples(self) -> torch.Tensor:
        """All sample indices, in this order."""
        if self.shuffle is None:
            return torch.arange(self.length)
        return torch.randperm(self.length, generator=_generator(self.shuffle))

    def _samples(self, places: torch.Tensor) -> list[int]:
        if self.shuffle is not None and places.numel():
            places = self.samples()[places]
        dealt: list[int] = places.tolist()
        return dealt


@dataclass(frozen=True, slots=True)
class Stretch:
    """The part of an epoch since the number of ranks or the batch size changed last."""

    world: int  # ranks that the samples are dealt out to
    batch: int  # samples per batch and rank
    since: int = 0  # batches of the epoch that each rank had consumed before
    start: int = 0  # samples of the epoch that all ranks together had consumed before
    again: tuple[int, ...] = ()  # places of the order before that of which nothing came
    order: Order | None = None  # None: not known here, it is a sampler's own affair
    round: int = 0  # batches that the ranks take together, in as many passes as it needs; 0: world
    wraps: bool = False  # what lies before ``start`` is drawn too, at the end

    @property
    def quota(self) -> int:
        """Batches of a round."""
        return self.round or self.world

    @property
    def passes(self) -> int:
        """Batches that each rank draws in a round."""
        return -(-self.quota // self.world)

    @property
    def _takers(self) -> int:
        """How many ranks, from rank 0 on, get a batch of their own in a round's first pass; the
        others repeat another rank's."""
        return self.world - self.passes * self.world + self.quota

    def batches_of(self, rank: int, draws: torch.Tensor) -> torch.Tensor:
        """Which batches of the stretch a rank's draws are, counted from its beginning."""
        rounds, number = draws // self.passes, draws % self.passes
        if rank >= self._takers:
            number = number.clamp(min=min(1, self.passes - 1))
            rank = rank if self.passes > 1 else 0
        before = (self._takers + (number - 1) * self.world) * (number > 0)
        return rounds * self.quota + before + rank

    def record(self) -> dict[str, Any]:
        """The stretch as plain values, for a snapshot."""
        order = self.order
        return {
            "world": self.world,
            "batch": self.batch,
            "since": self.since,
            "start": self.start,
            "again": list(self.again),
            "round": self.round,
            "wraps": self.wraps,
            "order": order and {"length": order.length, "shuffle": order.shuffle},
        }

    @classmethod
    def of(cls, record: dict[str, Any]) -> Stretch:
        """Rebuild a stretch from its :meth:`record`, ignoring further entries."""
        order = record["order"]
        return cls(
            world=record["world"],
            batch=record["batch"],
            since=record["since"],
            start=record["start"],
            again=tuple(record.get("again", ())),
            round=record.get("round", 0),
            wraps=record.get("wraps", False),
            order=None if order is None else Order(order["length"], order["shuffle"]),
        )

    def same_layout(self, other: Stretch) -> bool:
        """Whether both have the same number of ranks, batch size and batches per round."""
        own = (self.world, self.batch, self.quota)
        return own == (other.world, other.batch, other.quota)

    def after(self, fresh: Stretch, index: int, consumed: int, unit: int) -> Stretch:
        """Go on under ``fresh``'s layout, without knowing who drew what: at the same place, less
        what does not fill a whole ``unit``, because to repeat samples is better than to skip."""
        return replace(fresh, since=index, start=consumed // unit * unit, wraps=self.wraps)

    def drawn(self, index: int) -> int:
        """Samples that all ranks together have drawn of it at ``index``."""
        rounds, passes = divmod(index - self.since, self.passes)
        part = self._takers + (passes - 1) * self.world if passes else 0
        return (rounds * self.quota + part) * self.batch

    def left(self, index: int) -> tuple[tuple[int, ...], int]:
        """What is left at ``index``: places to be dealt out again, and where the rest begins."""
        drawn = self.drawn(index)
        start = self.start + max(0, drawn - len(self.again))
        if self.order is not None:  # the last batches were made to divide
            start = min(start, self.order.length)
        return self.again[drawn:], start

    def leased(self, rank: int, index: int) -> tuple[int, ...]:
        """The positions in the order of the batch that ``rank`` drew before ``index``; empty if it
        predates this stretch, or repeated another rank's."""
        draw = index - self.since - 1
        if draw < 0 or (rank >= self._takers and draw % self.passes == 0):
            return ()
        first = self.drawn(index - 1) + rank * self.batch
        count, length = len(self.again), self.order.length if self.order else 0
        places = [
            self.again[turn] if turn < count else turn - count + self.start
            for turn in range(first, first + self.batch)
        ]
        return tuple(place for place in places if place < length)

    def told_from(self, now: Stretch) -> str:
        """The two layouts in words."""
        return f"it was drawn from by {self._drawers()} before and by {now._drawers()} now"

    def _drawers(self) -> str:
        ranks = f"{self.world} rank{'s' if self.world > 1 else ''}"
        return ranks if self.batch == 1 else f"{ranks} in batches of {self.batch}"


def share(samples: int, world: int, drop_last: bool) -> int:
    """How many of ``samples`` each rank gets."""
    return max(0, samples // world if drop_last else -(-samples // world))


@dataclass(frozen=True, slots=True)
class _Seat:
    """This rank among those that a known sampler deals out to."""

    world: int = 1
    rank: int = 0
    drop_last: bool = False


class ResumableSampler:
    """Replaces a loader's sampler in its iterator, to start mid-epoch, also under another layout.

    ``inner`` is that sampler, a batch sampler if ``batched``.
    ``world_size`` ranks share the samples, unless ``inner`` tells otherwise.
    """

    def __init__(self, inner: Any, batched: bool, world_size: int = 1) -> None:
        self.inner = inner
        self.digests: dict[int, str] = {}
        self.chain = _chain(inner)  # the user's samplers, outermost first
        self._batcher: BatchSampler | None = inner if _iterates_as(inner, BatchSampler) else None
        self._source: Any = inner if self._batcher is None else self._batcher.sampler
        # Whether what is left can be batched anew, instead of only skipping whole batches.
        self._splittable = self._batcher is not None or not batched
        self._seat = _seat(self._source) if self._splittable else None
        self.batch_size = _batch_size(inner)
        self._layout = Stretch(_world(self.chain, world_size), self.batch_size)
        self._reseated = False  # dealt out to others than the user's samplers know of
        self.drawn_order: Order | None = None  # of the newest whole_epoch(), once it has begun
        self._supply: Callable[[], Iterator[Any]] | None = None

    def __len__(self) -> int:
        return len(self.inner)

    def known_length(self) -> int:
        """The length, or 0 for a custom sampler, whose ``len()`` may guess or have effects."""
        samplers = (*self.chain, *_chain(getattr(self.inner, "batch_sampler", None)))
        libraries = {type(one).__module__.partition(".")[0] for one in samplers}
        try:
            return len(self) if libraries <= _EXACT_LENGTHS else 0
        except TypeError:  # it has none
            return 0

    @property
    def seat(self) -> tuple[int, int] | None:
        """The user's sampler's number of shards, and this rank's shard; None if unknown.  Ranks
        that share a batch, as with tensor parallelism, count as one."""
        return (self._seat.world, self._seat.rank) if self._seat is not None else None

    @property
    def drops_last(self) -> bool:
        """Whether samples that fill no batch on all ranks are left out."""
        return any(one is not None and one.drop_last for one in (self._seat, self._batcher))

    @property
    def source(self) -> Any:
        """The sampler of single samples; None if only batches can be drawn."""
        return self._source if self._splittable else None

    def entry(self, samples: list[int]) -> Any:
        """What the loader's sampler would yield for one batch."""
        return samples if self._batcher is not None else samples[0]

    def reseat(self, world: int, rank: int, quota: int, *, by_sample: bool = False) -> None:
        """Lease batches to ``world`` ranks from now on, of which this is ``rank``, ``quota`` in
        each round, whatever the user's sampler says; what has no known order is not dealt out.

        ``by_sample``: the three numbers count samples, because the ranks' batch sizes may differ.
        """
        if self._seat is not None:
            self._seat = replace(self._seat, world=world, rank=rank)
            batch = 1 if by_sample else self.batch_size
            self._layout = replace(self._layout, world=world, batch=batch, round=quota)
            self._reseated = True

    def fresh(self) -> Stretch:
        """A whole epoch as the user's loader has it; its samplers were told the epoch before."""
        return replace(self._layout, order=_order(self._source) if self._seat else None)

    def resume(self, before: Stretch, index: int, consumed: int) -> tuple[Stretch, str]:
        """Where an epoch stands that came to ``index`` batches under the layout of ``before``, and
        why not every sample of it is drawn exactly once ("": they are)."""
        own = self.fresh()
        same = before.same_layout(own)
        if before.order and own.order and before.order.length <= own.order.length:
            again, start = before.left(index) if before.again else ((), consumed)
            resumed = replace(own, since=index, start=start, again=again, order=before.order)
            return before if same else resumed, ""
        if same:
            resumed = replace(before, order=own.order)
        else:
            unit = own.world if self._splittable else own.world * own.batch
            resumed = before.after(own, index, consumed, unit)
        return resumed, self._inexact(before, own)

    def _inexact(self, before: Stretch, own: Stretch) -> str:
        names = " around ".join(type(sampler).__name__ for sampler in self.chain)
        if before.order and own.order:
            had, has = before.order.length, own.order.length
            return f"the dataset had {had} samples before and has {has} now"
        if before.order or own.order:
            return f"they were drawn by another sampler before than by {names} now"
        if before.same_layout(own) or (before.world == own.world and self._splittable):
            return ""
        known = "can't be resharded (DistributedSampler's can)"
        return f"the order of {names} {known}, and {before.told_from(own)}"

    def consumed(self, stretch: Stretch, index: int) -> int:
        """How many samples of the epoch all ranks together have consumed at ``index``."""
        if self._reseated:
            again, start = stretch.left(index)
            return start - len(again)
        drawn = (index - stretch.since) * stretch.batch
        if stretch.order is not None and self._seat is not None:
            left = len(stretch.again) + stretch.order.length - stretch.start
            drawn = min(drawn, share(left, stretch.world, self._seat.drop_last))
        return stretch.start - len(stretch.again) + drawn * stretch.world

    def give_back(self, stretch: Stretch, index: int, drawn: Sequence[tuple[int, int]]) -> Stretch:
        """The stretch at ``index`` with ``drawn`` requeued: (rank, batches before the newest)."""
        if stretch.order is None or self._seat is None:
            return stretch
        again, start = stretch.left(index)
        lost = [place for rank, back in drawn for place in stretch.leased(rank, index - back)]
        return replace(stretch, since=index, start=start, again=(*lost, *again))

    @contextmanager
    def supplying(self, entries: Callable[[], Iterator[Any]]) -> Iterator[None]:
        """Iterators made in the block (a loader with workers makes two) come from ``entries``.

        Persistent workers keep this sampler, and others who iterate the loader get whole epochs.
        """
        self._supply = entries
        try:
            yield
        finally:
            self._supply = None

    def __iter__(self) -> Iterator[Any]:
        return iter(self.inner) if self._supply is None else self._supply()

    def whole_epoch(self) -> Iterator[Any]:
        """Iterate a sampler of known order exactly as the loader would, and note that order."""
        eager = from_torchdata(type(self._source).__iter__)  # torch's shuffle at the first next()
        order, entries = _order(self._source), iter(self.inner)

        def noting() -> Iterator[Any]:
            self.drawn_order = order if eager else _order(self._source)
            yield from entries

        return noting()

    def remaining(self, stretch: Stretch, index: int) -> Iterator[Any]:
        """The entries of ``stretch`` from batch ``index`` on."""
        skip = index - stretch.since
        samples: Iterable[Any]
        seat = self._seat
        if seat and stretch.order and self._reseated:
            samples = stretch.order.lease(stretch, seat.rank, self.drops_last, self.batch_size)
        elif seat and stretch.order and (stretch.start or not self._rewind(stretch.order)):
            samples = stretch.order.deal(stretch.start, seat.world, seat.rank, seat.drop_last)
        elif stretch.start and self._splittable:
            samples = skipped(iter(self._source), stretch.start // stretch.world)
        else:
            skip += stretch.start // (stretch.world * stretch.batch)
            return skipped(iter(self.inner), skip)
        return skipped(self.batched(samples), skip)

    def batched(self, samples: Iterable[Any]) -> Iterator[Any]:
        """What the loader's sampler would yield for ``samples``."""
        if self._batcher is not None:
            samples = BatchSampler(samples, self._batcher.batch_size, self._batcher.drop_last)
        return iter(samples)

    def _rewind(self, order: Order) -> bool:
        """Have the user's sampler repeat ``order``, if that came from its own generator: the
        sampler draws from it again at the end of the epoch."""
        generator = getattr(self._source, "generator", None)
        if generator is None or not isinstance(order.shuffle, bytes):
            return False
        generator.set_state(_generator(order.shuffle).get_state())
        return _order(self._source) == order

    def numbered(
        self, entries: Iterator[Any], start: int | Iterator[int]
    ) -> Iterator[tuple[int, Any]]:
        """Note each entry's digest, and yield it after its index in the epoch.

        ``start``: the first entry's index in the epoch, or each one's.
        """
        self.digests.clear()
        indexes = count(start) if isinstance(start, int) else start
        for entry, index in zip(entries, indexes, strict=False):
            self.digests[index] = xxhash.xxh3_64_hexdigest(repr(entry).encode())
            yield index, entry


def skipped(iterator: Iterator[Any], count: int) -> Iterator[Any]:
    """``iterator``, after ``count`` items were drawn from it."""
    next(islice(iterator, count, count), None)
    return iterator


def from_torchdata(method: Any) -> bool:
    """Whether torchdata's stateful loader package defines ``method``."""
    return (getattr(method, "__module__", "") or "").startswith("torchdata.stateful_dataloader.")


def _iterates_as(sampler: Any, *kinds: Any) -> bool:
    """Whether it is one of these, torchdata's version of it, or a subclass that yields the same."""
    iterate: Any = getattr(type(sampler), "__iter__", None)
    if from_torchdata(iterate):
        return any(iterate.__qualname__ == kind.__iter__.__qualname__ for kind in kinds)
    return any(iterate is kind.__iter__ for kind in kinds)


def _generator(shuffle: int | bytes) -> torch.Generator:
    if isinstance(shuffle, int):
        return torch.Generator().manual_seed(shuffle)
    return torch.Generator().set_state(torch.frombuffer(bytearray(shuffle), dtype=torch.uint8))


def _chain(sampler: Any) -> list[Any]:
    found: list[Any] = []
    while sampler is not None and all(sampler is not known for known in found):
        found.append(sampler)
        sampler = getattr(sampler, "sampler", None)
    return found


def _seat(sampler: Any) -> _Seat | None:
    """This rank's seat, if the sampler's order is known: then the rest of it can be dealt anew."""
    if _iterates_as(sampler, DistributedSampler):
        return _Seat(sampler.num_replicas, sampler.rank, sampler.drop_last)
    if _iterates_as(sampler, SequentialSampler):
        return _Seat()
    if _iterates_as(sampler, RandomSampler) and not sampler.replacement:
        if sampler.generator is not None and sampler.generator.device.type != "cpu":
            return None
        return _Seat() if sampler.num_samples == len(sampler.data_source) else None
    return None


def _order(sampler: Any) -> Order:
    """The order that the sampler would yield now.  No generator is advanced."""
    if _iterates_as(sampler, DistributedSampler):
        seed = sampler.seed + sampler.epoch if sampler.shuffle else None
        return Order(len(sampler.dataset), seed)
    if _iterates_as(sampler, SequentialSampler):
        return Order(len(sampler.data_source), None)
    if sampler.generator is not None:
        return Order(len(sampler.data_source), sampler.generator.get_state().numpy().tobytes())
    copy = torch.Generator().set_state(torch.get_rng_state())
    drawn = torch.empty((), dtype=torch.int64, device="cpu").random_(generator=copy)
    return Order(len(sampler.data_source), int(drawn))


def _world(samplers: list[Any], world_size: int) -> int:
    """Number of ranks that the samplers deal out to."""
    for sampler in samplers:
        if isinstance(ranks := getattr(sampler, "num_replicas", None), int):
            return ranks
    of_one_rank = (BatchSampler, RandomSampler, SubsetRandomSampler, WeightedRandomSampler)
    alone = all(_iterates_as(sampler, *of_one_rank, SequentialSampler) for sampler in samplers)
    return 1 if alone else world_size


def _batch_size(sampler: Any) -> int:
    """Samples per batch; 1 where only batches can be counted."""
    size = getattr(sampler, "batch_size", 1)
    return size if isinstance(size, int) and size > 0 else 1

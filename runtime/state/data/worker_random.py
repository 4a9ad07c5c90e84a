"""Saves and restores the random number generators of a DataLoader's workers.

torch and the script's ``worker_init_fn`` seed a worker, which leaves its generators at their
*origin*.  ftrain never replaces that seeding by one of its own.  Where it needs new numbers, it
derives each generator's seed from that generator's origin and a *salt* that the ranks share.  So
two ranks' workers draw alike exactly if the script has seeded them alike.

A map-style loader gives its batches to the workers in turn, so batch ``n`` continues the random
numbers of batch ``n - num_workers``.  A worker returns the states of its generators with each
batch, and the rank keeps those of the newest consumed batches.  A new iterator hands them out
with its first batches.  So an undisturbed run draws the numbers of plain PyTorch, and a resumed
one continues them without loading an earlier batch.  Such states are *carried*.

Other loaders resume by a replay of the epoch.  Their persistent workers get new seeds for each
epoch, with the epoch as the salt, so that no earlier epoch needs a replay.
"""

from __future__ import annotations

import itertools
import random
import weakref
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from ftrain.runtime.state.data.parts import DataParts, Encoded
from ftrain.runtime.state.data.saved_generators import digests_of
from ftrain.runtime.state.random_state import mix

_ORIGINS_MAX = 64  # generators of one worker whose origins are saved


@dataclass(frozen=True, slots=True)
class Carry:
    """Asks a worker for the states of its generators after the batch ``number``.

    ``start`` says how the batch begins: with these states, at the origin with this salt (0: at the
    origin itself), or with None where the worker's last batch has ended.
    """

    inbox: int
    number: int
    start: Encoded | int | None


class _Inbox:
    """The states that have arrived with one iterator's batches, by the batch's number."""

    def __init__(self) -> None:
        self.states: dict[int, tuple[Encoded | None, Encoded]] = {}
        self.key = next(_keys)
        _inboxes[self.key] = self


_keys = itertools.count()
_inboxes: weakref.WeakValueDictionary[int, _Inbox] = weakref.WeakValueDictionary()


@dataclass(frozen=True, slots=True)
class WithStates:
    """A worker's batch with the states after it, and before it if it was the worker's first.

    The rank unpickles it as the batch alone.  So neither torch's iterator, nor its thread that pins
    memory, nor a framework ever sees it.
    """

    batch: Any
    carry: Carry
    before: Encoded | None
    after: Encoded

    def __reduce__(self) -> tuple[Any, ...]:
        return _arrive, (self.batch, self.carry.inbox, self.carry.number, self.before, self.after)


def _arrive(batch: Any, key: int, number: int, before: Encoded | None, after: Encoded) -> Any:
    if (inbox := _inboxes.get(key)) is not None:  # else its iterator has been replaced
        inbox.states[number] = before, after
    return batch


class WorkerRandom:
    """The rank's record of the generators in one loader's worker processes."""

    def __init__(self) -> None:
        self._workers = 0  # how many there are
        # Whose numbers these are; see :meth:`claim`.  None: nobody's yet.
        self._owner: list[int] | None = None
        self._group = 0

        # The carried states by the number of the batch that left them.  Negative numbers are from
        # a persistent worker's earlier epochs.  The batches from ``_since`` on count.
        self.consumed = 0
        self._since = 0
        self._salt = 0
        self._states: dict[int, Encoded] = {}
        self._inbox = _Inbox()

        # A digest of each origin, by worker and generator; 0 until the worker has written it.
        # Workers that replace those of a saved run read them, in case the seeds are from a clock.
        self.origins = _shared_origins(0)

    def state(self) -> dict[str, Any]:
        """The record at this step boundary."""
        return {
            "workers": self._workers,
            "owner": self._owner,
            "consumed": self.consumed,
            "since": self._since,
            "salt": self._salt,
            "states": dict(self._states),
            "origins": self.origins[:, : int(self.origins.any(0).sum())].tolist(),
        }

    def load(self, state: Mapping[str, Any] | None) -> None:
        """Continue from a :meth:`state`; without one, :meth:`abandon` the numbers so far."""
        if state is None:
            self.abandon()
            return
        self._workers, self._owner = state["workers"], state["owner"]
        self.consumed, self._since, self._salt = state["consumed"], state["since"], state["salt"]
        self._states = dict(state["states"])
        self.origins = _shared_origins(self._workers)
        for row, digests in zip(self.origins.numpy(), state["origins"], strict=True):
            row[: len(digests)] = digests

    def abandon(self) -> None:
        """The recorded numbers can't be continued, so the next :meth:`claim` begins new ones."""
        self._owner = []

    def claim(
        self, workers: int, place: Iterable[int], group: int, salt: int, consumed: int | None
    ) -> bool:
        """Prepare for an iterator; returns whether the workers' numbers begin anew, with ``salt``.

        They do unless they were recorded for as many ``workers``, at the same ``place`` (rank and
        world size), in the same replica ``group``, and after the ``consumed`` batches that the
        iterator will replay, if any.
        """
        owner = [workers, group, *place]
        continues = self._owner in (None, owner) and consumed in (None, self.consumed)
        if not continues or workers != self._workers:
            self.origins = _shared_origins(workers)
        self._workers, self._owner, self._group = workers, owner, group
        if not continues:
            self.consumed = self._since = consumed or 0
            self._salt, self._states = salt, {}
        return not continues

    @property
    def needs_origins(self) -> bool:
        """Whether some worker has yet to load its first batch, which only that worker can."""
        return any(number not in self._states for number in self._newest())

    @property
    def repeats_last(self) -> bool:
        """Whether the last consumed batch would get the same numbers again."""
        return self.consumed > self._since

    def carrying(
        self, numbered: Iterable[tuple[int, Any]], *, reloaded: int = 0
    ) -> Iterator[tuple[Any, Carry | None]]:
        """Add a :class:`Carry` to the sampler's entries, which come with their batches' numbers.

        ``reloaded``: 1 if the last consumed batch is loaded again, and must come out the same.
        Batches before that get no Carry.
        """
        inbox = self._inbox = _Inbox()
        first = max(self._since, self.consumed - reloaded)
        # ftrain gives the replica groups different samples, so it gives them different numbers.
        salt = mix(self._salt, self._group) if self._group else self._salt
        starts = {
            number: self._states.get(number - self._workers, salt)
            for number in range(first, first + self._workers)
        }
        for number, entry in numbered:
            yield entry, None if number < first else Carry(inbox.key, number, starts.get(number))

    def advance(self) -> None:
        """The next batch has been consumed."""
        number = self.consumed
        self.consumed += 1
        before, after = self._inbox.states.pop(number, (None, None))
        if before is not None:
            self._states[number - self._workers] = before
        if after is not None:  # else the worker has failed to load anything
            self._states[number] = after
        self._states.pop(number - self._workers - 1, None)

    def end_epoch(self, *, persistent: bool) -> None:
        """Number the batches from 0 again.  Only ``persistent`` workers continue their numbers."""
        workers = self._workers
        kept = [number for number in self._newest() if persistent and number in self._states]
        self._states = {number % workers - workers: self._states[number] for number in kept}
        self.consumed = self._since = 0
        if not persistent:
            self._salt = 0

    def _newest(self) -> range:
        """The numbers of each worker's newest consumed batch."""
        return range(self.consumed - self._workers, self.consumed)


class Origin:
    """In a worker: the generators of ``parts`` and the global ones, as their seeding left them."""

    def __init__(self, parts: DataParts) -> None:
        self._states = parts.random()
        # torch's seed is that of the GPUs too.
        digests = {k: one for k, one in digests_of(self._states).items() if k != "cuda"}
        self._digests = {name: digests[name] >> 1 | 1 for name in sorted(digests, key=_is_own)}

    def share(self, saved: torch.Tensor) -> None:
        """Use the digests in this worker's row of :attr:`WorkerRandom.origins`, or write them."""
        for column, name in zip(range(len(saved)), self._digests, strict=False):
            saved[column] = self._digests[name] = int(saved[column]) or self._digests[name]

    def begin(self, parts: DataParts, start: Encoded | int) -> None:
        """Set the generators as :attr:`Carry.start` says."""
        if not isinstance(start, int):
            parts.set_random(start)
        elif start:
            self.reseed(parts, start)
        else:
            parts.set_random(self._states)

    def reseed(self, parts: DataParts, salt: int, *, own: bool = True) -> None:
        """Seed each generator from its origin and ``salt``.  ``own``: also those of ``parts``."""
        seeds = {name: mix(digest, salt) for name, digest in self._digests.items()}
        random.seed(seeds["python"])
        np.random.seed(seeds["numpy"] % 2**32)
        torch.manual_seed(seeds["torch"])
        if own:
            parts.set_random(parts.seeded_generators(seeds))


def _shared_origins(workers: int) -> torch.Tensor:
    origins = torch.zeros(workers, _ORIGINS_MAX, dtype=torch.int64, device="cpu")
    origins.share_memory_()  # type: ignore[no-untyped-call]
    return origins


def _is_own(name: str) -> bool:
    return "." in name

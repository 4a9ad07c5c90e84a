"""Makes the worker processes of a DataLoader reproducible, without wrapping the user's dataset."""

from __future__ import annotations

import os
import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from ftrain.comms.errors import SessionError
from ftrain.comms.host.process import die_with_parent
from ftrain.runtime.base.patching.catalog import DATA_LOADER, WORKER_SIGNALS
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.base.patching.switches import is_on
from ftrain.runtime.state.data.failed_batches import Fetched, WatchedFetch
from ftrain.runtime.state.data.parts import DataParts, has_state
from ftrain.runtime.state.data.sampling import ResumableSampler
from ftrain.runtime.state.data.worker_random import Carry, Origin, WithStates, WorkerRandom
from ftrain.runtime.state.data.worker_signals import protect_unforked_workers, protect_worker
from ftrain.runtime.state.random_state import mix, seed_everything

_EPOCH, _BASE_SEED = range(2)  # fields of the tensor that a rank shares with its workers


@dataclass(frozen=True, slots=True)
class BatchIndices:
    """What a sampler yielded for one batch, on its way to a worker."""

    indices: Any
    random: Carry | int | None  # a number is the batch's seed, in a run with old seeds
    defers_error: bool = False  # see failed_batches.py


@contextmanager
def replaced(loader: Any, **attributes: Any) -> Iterator[None]:
    """Replace attributes that a loader reads only when it creates an iterator."""
    before = {name: getattr(loader, name, None) for name in attributes}
    vars(loader).update(attributes)  # DataLoader.__setattr__ refuses some
    try:
        yield
    finally:
        vars(loader).update(before)


def has_worker_processes(part: Any) -> bool:
    """Whether ``part`` is a loader whose workers are processes; LitData's may be threads."""
    loader = isinstance(part, DataLoader) and bool(vars(part).get("num_workers"))
    return loader and getattr(part, "backend", None) != "thread"


class Workers:
    """The rank's side of one loader's workers.  Raises SessionError if they can't be resumed."""

    def __init__(self, loader: DataLoader[Any], rank_pid: int) -> None:
        self.loader = loader
        self._rank_pid = rank_pid
        self._shared = torch.tensor([0, -1], device="cpu")
        self._shared.share_memory_()  # type: ignore[no-untyped-call]
        self.random = WorkerRandom()
        # The position sets these two.  It passes the loader's entries through ``random``; the run
        # has old seeds (see ``saved_position.py``).
        self.carries = False
        self.old_seeds = False
        self._first = 0  # the id that the first worker process has taken
        dataset = loader.dataset
        unreachable = loader.persistent_workers and not has_state(loader)
        stream = isinstance(dataset, IterableDataset) and has_state(dataset)
        if unreachable and stream and not hasattr(dataset, "set_epoch"):
            raise SessionError(
                f"{type(dataset).__name__} carries its state from epoch to epoch inside persistent "
                "workers, where it can't be saved: use torchdata's StatefulDataLoader, or derive "
                "each epoch from set_epoch(epoch)"
            )

    @property
    def base_seed(self) -> int:
        """The seed that torch gave worker 0; -1 before it has started."""
        return int(self._shared[_BASE_SEED])

    @contextmanager
    def starting(self, epoch: int, base_seed: int, first: int = 0) -> Iterator[None]:
        """Set up workers that start in the block; ``base_seed`` -1 leaves their seed to torch.

        torch gives an iterator's first batch to its first process, which becomes worker ``first``.
        """
        loader = self.loader
        if not self._has_own_running:
            self._first = first
            if base_seed < 0:
                self.random.origins.zero_()
        self._shared[_EPOCH] = epoch
        context = loader.multiprocessing_context or torch.multiprocessing
        method = context.get_start_method()
        if method != "fork":
            protect_unforked_workers()  # without the launcher, nothing else has
        setup = _WorkerSetup(
            user_init=loader.worker_init_fn,
            parent=self._rank_pid if method != "forkserver" else 0,
            protected=is_on(WORKER_SIGNALS),
            shared=self._shared,
            base_seed=base_seed,
            first=first,
            origins=self.random.origins,
            carries=self.carries,
            old_seeds=self.old_seeds,
            persistent=loader.persistent_workers,
            restores_dataset=has_state(loader),
        )
        # A count of batches is a position only if they arrive in order.
        with replaced(loader, worker_init_fn=setup, in_order=True):
            yield

    @property
    def running(self) -> bool:
        """Whether there are persistent workers that the next iterator will reuse."""
        return self.loader.persistent_workers and self.loader._iterator is not None

    @property
    def _has_own_running(self) -> bool:
        init = getattr(self.loader._iterator, "_worker_init_fn", None)
        return self.running and isinstance(init, _WorkerSetup)

    def drop_misplaced(self, first: int) -> bool:
        """End persistent workers that would give a worker's first batch to another; whether so.

        The next iterator's first batch is that of worker ``first``.
        """
        if not (self._has_own_running and self.random.needs_origins) or self._first == first:
            return False
        self.drop()
        return True

    def start_idle(self) -> None:
        """Start persistent workers, if possible without iterating the user's sampler."""
        loader = self.loader
        if has_state(loader):  # it saves its sampler's state, so it needs the real one
            iter(loader)
            return
        slot = "sampler" if loader.batch_sampler is None else "batch_sampler"
        sampler = ResumableSampler(getattr(loader, slot), slot != "sampler")
        with replaced(loader, **{slot: sampler}), sampler.supplying(lambda: iter(())):
            DataLoader.__iter__(loader)

    def drop_foreign(self) -> bool:
        """End persistent workers that the script has started itself; whether there were any."""
        if not self.running or self._has_own_running:
            return False
        self.drop()
        return True

    def drop(self) -> None:
        """End the persistent workers."""
        self.loader._iterator = None
        if has_state(self.loader):  # torchdata's would expect the iterator to be there
            vars(self.loader)["_initial_iter_for_state_dict"] = False


@dataclass
class _WorkerSetup:
    """The ``worker_init_fn``: runs the user's, then hooks this worker's dataset fetcher."""

    user_init: Any
    parent: int
    protected: bool  # only a forked worker knows which features are off
    shared: torch.Tensor
    base_seed: int
    first: int
    origins: torch.Tensor
    carries: bool
    old_seeds: bool
    persistent: bool
    restores_dataset: bool

    def __call__(self, process: int) -> None:
        die_with_parent(self.parent or os.getppid())
        if self.protected:
            protect_worker()
        info: Any = get_worker_info()
        worker = (process + self.first) % info.num_workers
        base_seed = self.base_seed if self.base_seed >= 0 else info.seed - process
        if (worker, base_seed + worker) != (process, info.seed):
            _become(info, worker, base_seed)
        self.shared[_BASE_SEED] = base_seed
        if self.user_init is not None:
            self.user_init(worker)
        first_epoch = int(self.shared[_EPOCH])
        libraries = DataParts(info.dataset).libraries.values()
        for library in libraries:
            library.start_in_worker(worker)
        origin: Origin | None = None

        def create_fetcher(
            create: Any, kind: Any, dataset: Any, batched: bool, collate: Any, *more: Any
        ) -> Any:
            nonlocal origin
            if dataset is not info.dataset:  # a loader inside the dataset
                return create(kind, dataset, batched, collate, *more)
            parts, epoch = DataParts(Fetched(dataset, collate)), int(self.shared[_EPOCH])
            if origin is None:
                origin = Origin(parts)
                if self.persistent and not self.carries:
                    origin.share(self.origins[worker])
            if self.persistent and epoch:  # it must not matter which epochs this worker has seen
                own = not (self.restores_dataset and parts.stateful)
                if self.old_seeds:
                    _seed_as_before(parts, mix(info.seed, epoch), own=own)
                elif not self.carries:
                    origin.reseed(parts, epoch, own=own)
                if not self.restores_dataset or epoch != first_epoch:
                    parts.set_epoch(epoch, libraries=False)
                    parts.find_generators()
                for library in libraries:
                    library.restart_in_worker(epoch, first_epoch)
            fetcher = create(kind, dataset, batched, collate, *more)
            if not isinstance(dataset, IterableDataset):
                fetcher.fetch = _ResumableFetch(WatchedFetch(fetcher), parts, origin)
            return fetcher

        Patches(DATA_LOADER).wrap(torch.utils.data._DatasetKind, "create_fetcher", create_fetcher)


def _become(info: Any, worker: int, base_seed: int) -> None:
    """Give this process the id and the seeds that torch gave the worker which it replaces."""
    object.__setattr__(info, "id", worker)
    object.__setattr__(info, "seed", base_seed + worker)
    random.seed(info.seed)
    torch.manual_seed(info.seed)
    internals: Any = torch.utils.data._utils.worker
    np.random.seed(internals._generate_state(base_seed, worker))


def _seed_as_before(parts: DataParts, seed: int, *, own: bool = True) -> None:
    """Seed a worker of a run with old seeds.  ``own``: also the generators of ``parts``."""
    seed_everything(seed)
    if own:
        parts.seed_generators(seed)


class _ResumableFetch:
    """Loads a batch with the random numbers that the rank asks for, whichever came before it."""

    def __init__(self, fetch: WatchedFetch, parts: DataParts, origin: Origin) -> None:
        self._fetch, self._parts, self._origin = fetch, parts, origin
        self._checked = not parts.stateful

    def __call__(self, entry: Any) -> Any:
        # The script may iterate the loader too, with the same persistent workers.
        self._fetch.defers = isinstance(entry, BatchIndices) and entry.defers_error
        if not isinstance(entry, BatchIndices):
            return self._fetch(entry)
        carry = entry.random
        if isinstance(carry, int):
            _seed_as_before(self._parts, carry)
        if not isinstance(carry, Carry):
            return self._load(entry.indices)
        if carry.start is not None:
            self._origin.begin(self._parts, carry.start)
        before = self._parts.random() if isinstance(carry.start, int) else None
        batch = self._load(entry.indices)
        return WithStates(batch, carry, before, self._parts.random())

    def _load(self, indices: Any) -> Any:
        if self._checked:
            return self._fetch(indices)
        parts = self._parts
        before, generators = parts.states(), parts.generators()
        batch = self._fetch(indices)
        with parts.keeping_random():  # a state_dict may hold the state of a generator
            parts.set_random(generators)
            after = parts.states()
        for name, state in after.items():
            if state != before[name]:
                raise SessionError(
                    f"{type(parts.stateful[name]).__name__} changes its state_dict() inside a "
                    "DataLoader worker, where it can't be saved: use torchdata's "
                    "StatefulDataLoader, or num_workers=0"
                )
        self._checked = True
        return batch

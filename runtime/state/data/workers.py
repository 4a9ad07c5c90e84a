"""Makes the worker processes of a DataLoader reproducible, without wrapping the user's dataset."""

from __future__ import annotations

import os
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
from ftrain.runtime.state.data.sampling import BatchIndices, ResumableSampler
from ftrain.runtime.state.data.worker_signals import protect_unforked_workers, protect_worker
from ftrain.runtime.state.random_state import mix, seed_everything

_EPOCH, _BASE_SEED = range(2)  # fields of the tensor that a rank shares with its workers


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
    def starting(self, epoch: int, base_seed: int) -> Iterator[None]:
        """Set up workers that start in the block; ``base_seed`` -1 leaves their seed to torch."""
        loader = self.loader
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

    def start_idle(self) -> None:
        """Start persistent workers, if possible without iterating the user's sampler."""
        loader = self.loader
        if has_state(loader):  # it saves its sampler's state, so it needs the real one
            iter(loader)
            return
        slot = "sampler" if loader.batch_sampler is None else "batch_sampler"
        sampler = ResumableSampler(getattr(loader, slot), 0, slot != "sampler")
        with replaced(loader, **{slot: sampler}), sampler.supplying(lambda: iter(())):
            DataLoader.__iter__(loader)

    def drop_foreign(self) -> bool:
        """End persistent workers that the script has started itself; whether there were any."""
        init = getattr(self.loader._iterator, "_worker_init_fn", None)
        if not self.running or isinstance(init, _WorkerSetup):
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
    persistent: bool
    restores_dataset: bool

    def __call__(self, worker: int) -> None:
        die_with_parent(self.parent or os.getppid())
        if self.protected:
            protect_worker()
        info: Any = get_worker_info()
        if self.base_seed >= 0:  # seed it as torch seeded the worker that this one replaces
            object.__setattr__(info, "seed", self.base_seed + worker)
            seed_everything(info.seed)
            internals: Any = torch.utils.data._utils.worker
            np.random.seed(internals._generate_state(self.base_seed, worker))
        self.shared[_BASE_SEED] = info.seed - worker
        if self.user_init is not None:
            self.user_init(worker)
        first_epoch = int(self.shared[_EPOCH])
        libraries = DataParts(info.dataset).libraries.values()
        for library in libraries:
            library.start_in_worker(worker)

        def create_fetcher(
            create: Any, kind: Any, dataset: Any, batched: bool, collate: Any, *more: Any
        ) -> Any:
            if dataset is not info.dataset:  # a loader inside the dataset
                return create(kind, dataset, batched, collate, *more)
            parts, epoch = DataParts(Fetched(dataset, collate)), int(self.shared[_EPOCH])
            if self.persistent and epoch:  # it must not matter which epochs this worker has seen
                seed_everything(mix(info.seed, epoch))
                if not (self.restores_dataset and parts.stateful):
                    parts.seed_generators(mix(info.seed, epoch))
                if not self.restores_dataset or epoch != first_epoch:
                    parts.set_epoch(epoch, libraries=False)
                    parts.find_generators()
                for library in libraries:
                    library.restart_in_worker(epoch, first_epoch)
            fetcher = create(kind, dataset, batched, collate, *more)
            if not isinstance(dataset, IterableDataset):
                fetcher.fetch = _SeededFetch(WatchedFetch(fetcher), parts)
            return fetcher

        Patches(DATA_LOADER).wrap(torch.utils.data._DatasetKind, "create_fetcher", create_fetcher)


class _SeededFetch:
    """Seeds the worker for each batch, so that a resume need not load the batches before it."""

    def __init__(self, fetch: WatchedFetch, parts: DataParts) -> None:
        self._fetch, self._parts = fetch, parts
        self._checked = not parts.stateful

    def __call__(self, entry: Any) -> Any:
        # The script may iterate the loader too, with the same persistent workers.
        self._fetch.defers = isinstance(entry, BatchIndices) and entry.defers_error
        if not isinstance(entry, BatchIndices):
            return self._fetch(entry)
        parts = self._parts
        seed_everything(entry.seed)
        parts.seed_generators(entry.seed)
        if self._checked:
            return self._fetch(entry.indices)
        before = parts.states()
        batch = self._fetch(entry.indices)
        parts.seed_generators(entry.seed)
        for name, state in parts.states().items():
            if state != before[name]:
                raise SessionError(
                    f"{type(parts.stateful[name]).__name__} changes its state_dict() inside a "
                    "DataLoader worker, where it can't be saved: use torchdata's "
                    "StatefulDataLoader, or num_workers=0"
                )
        self._checked = True
        return batch

"""Takes the error of a map-style loader's batch to the loop, with the samples that it came from.

The error keeps its type, message and causes.  An exception would end a framework's iterator, and
one that prefetches would raise it a step early.  So there it is *deferred*: a :class:`FailedBatch`
passes through the iterator in the batch's place, and the data position raises it in its own step.
"""

from __future__ import annotations

import copy
import time
from collections.abc import Callable, Iterable, Iterator, Sized
from contextlib import contextmanager
from typing import Any, NoReturn

from torch._utils import ExceptionWrapper
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from ftrain.runtime.base.failures import note_samples
from ftrain.runtime.base.patching.catalog import DATA_LOADER
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.state.data.failed_samples import TrackedIndices, describe, loads_in_turn, search
from ftrain.runtime.state.data.parts import DataParts


class _WorkerError(ExceptionWrapper):
    """The current exception, as torch sends it from a worker to the rank."""

    def __init__(self, worker: int, samples: str) -> None:
        where = f"in DataLoader worker process {worker}"
        super().__init__(where=where)  # type: ignore[no-untyped-call]
        self._samples = samples

    def reraise(self) -> None:
        try:
            super().reraise()  # type: ignore[no-untyped-call]
        except Exception as error:  # of the type that the worker has caught
            note_samples(error, self._samples)
            raise


class FailedBatch:
    """Stands in for a batch whose loading has raised ``error``."""

    def __init__(self, error: Exception | _WorkerError) -> None:
        self._error = error

    def reraise(self) -> NoReturn:
        """Raise what the loader would have raised."""
        if isinstance(self._error, _WorkerError):
            self._error.reraise()
        assert isinstance(self._error, Exception)
        raise self._error


class WatchedFetch:
    """Replaces the ``fetch`` of a map-style dataset's fetcher.  ``defers``: errors are deferred."""

    def __init__(self, fetcher: Any, *, defers: bool = False) -> None:
        self.defers = defers
        # A reference to the fetcher itself would be a cycle, which keeps the dataset alive.
        self._fetch = copy.copy(fetcher).fetch
        self._dataset = fetcher.dataset
        self._collate_fn = fetcher.collate_fn
        self._batched = fetcher.auto_collation
        self._tracks = self._batched and loads_in_turn(self._dataset)

    def __call__(self, entry: Any) -> Any:
        """Load the batch for what the loader's sampler has yielded."""
        began_s = time.monotonic()
        if self._tracks:
            entry = TrackedIndices(entry)
        try:
            return self._fetch(entry)
        except StopIteration:  # torch takes it for the epoch's end
            raise
        except Exception as error:  # whatever the script's dataset raises
            samples = self._samples(entry, error, began_s)
            if (worker := get_worker_info()) is not None:
                sent = _WorkerError(worker.id, samples)
                return FailedBatch(sent) if self.defers else sent
            note_samples(error, samples)
            if self.defers:
                return FailedBatch(error)
            raise

    def _samples(self, entry: Any, error: Exception, began_s: float) -> str:
        if not self._batched:
            return describe(self._dataset, [entry])
        if self._tracks and (reached := entry.reached()):
            return describe(self._dataset, reached)
        if not (isinstance(entry, Sized) and isinstance(entry, Iterable) and len(entry)):
            return ""
        with DataParts(Fetched(self._dataset, self._collate_fn)).keeping_random():
            indices = search(self._fetch, list(entry), error, began_s)
        return describe(self._dataset, indices)


class Fetched:
    """The parts of a loader that load a batch."""

    def __init__(self, dataset: Any, collate_fn: Any) -> None:
        self.dataset = dataset
        self.collate_fn = collate_fn


def loads_in_process(part: Any) -> bool:
    """Whether ``part`` is a loader over a map-style dataset, without workers."""
    no_workers = isinstance(part, DataLoader) and vars(part).get("num_workers") == 0
    return no_workers and not isinstance(part.dataset, IterableDataset)


def watched(iterator: Any, *, defers: bool = False) -> Any:
    """Give a map-style loader's iterator a :class:`WatchedFetch`, unless workers load for it."""
    if (fetcher := getattr(iterator, "_dataset_fetcher", None)) is not None:
        fetcher.fetch = WatchedFetch(fetcher, defers=defers)
    return iterator


@contextmanager
def watching(loaders: Iterable[DataLoader[Any]]) -> Iterator[None]:
    """The iterators that ``loaders`` create in the block are :func:`watched`."""

    def get_iterator(create: Callable[[], Any]) -> Any:
        return watched(create())

    with Patches(DATA_LOADER) as patches:
        for loader in loaders:
            patches.wrap(loader, "_get_iterator", get_iterator)
        yield

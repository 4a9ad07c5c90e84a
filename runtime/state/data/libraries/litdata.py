"""LitData's ``StreamingDataLoader``, and its datasets in other loaders."""

from __future__ import annotations

from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from ftrain.runtime.state.data.libraries.base import LibraryState, defined_in

_UNREAD = ("subsampled_files", "region_of_interest")  # an entry per chunk, which no load reads


def recognize(part: Any) -> LibraryState | None:
    """The state of ``part``, if it is a loader or a dataset of this library."""
    if not defined_in(part, "state_dict", "litdata"):
        return None
    if isinstance(part, DataLoader):
        return _Loader(part)
    return _Dataset(part) if isinstance(part, IterableDataset) else None


class _Loader(LibraryState):
    """A loader, whose ``restore`` flag says if the next iterator continues or begins an epoch.

    The loader derives the flag from the number of samples when it loads a state, and clears it
    only if the iterator runs to its end.
    """

    has_cursor = True

    def __init__(self, part: Any) -> None:
        super().__init__(part)
        if part.num_workers < 2:
            return
        if getattr(part.dataset, "_num_lanes", None):
            self.inexact = (
                "the state_dict() of a CombinedStreamingDataset with num_lanes keeps one mixer for "
                "all workers: leave out num_lanes, or use num_workers=1"
            )
        elif _is_combined(part.dataset) and getattr(part, "backend", None) == "thread":
            self.inexact = (  # they don't call start_in_worker()
                "the worker threads of a CombinedStreamingDataset don't continue where each of "
                "them was: use backend='process'"
            )

    def _start(self) -> Any:
        loader = self.part
        carries_on = getattr(loader.dataset, "resume", False) and loader.dataset.is_cycling()
        own = self._own_state() if loader.restore or carries_on else None
        return {"epoch": loader.current_epoch, "restore": loader.restore, "own": own}

    def _cursor(self) -> Any:
        return {"epoch": self.part.current_epoch, "restore": True, "own": self._own_state()}

    def _own_state(self) -> Any:
        return _without_chunk_lists(self.part.state_dict())

    def _load(self, state: Any) -> None:
        loader = self.part
        loader._iterator = None  # persistent workers would keep their copy of the dataset
        loader._worker_idx = None  # a second load would count on from the first
        loader.dataset.reset_state_dict()
        loader.dataset.set_epoch(state["epoch"])  # a load sets it only in the workers' copies
        if state["own"] is not None:
            own = _without_chunk_lists(state["own"])  # a copy, because the dataset writes to it
            loader.load_state_dict(own)
            for dataset in getattr(loader.dataset, "_datasets", [loader.dataset]):
                if dataset._state_dict:
                    _set_drawn(dataset, dataset._state_dict["num_samples_yielded"])
        loader.current_epoch, loader.restore = state["epoch"], state["restore"]

    def _settle(self) -> bool:
        self.part.restore = False
        return True


class _Dataset(LibraryState):
    """A dataset, which counts an epoch when exhausted.  Only its own loader knows its position."""

    slow = "LitData keeps the position in its StreamingDataLoader, which continues at once"

    def __init__(self, part: Any) -> None:
        super().__init__(part)
        self._datasets = getattr(part, "_datasets", [part])
        self._first_epoch = getattr(part, "current_epoch", getattr(part, "_current_epoch", 0))

    def start_in_worker(self, worker: int) -> None:
        # A dataset divides its count evenly over the workers, but in a mixture each worker has
        # drawn another number.  Give this one the count at which its own share is right.
        counts = getattr(self.part, "_num_samples_yielded", None)
        if not counts or not _is_combined(self.part):
            return
        for number, dataset in enumerate(self._datasets):
            state, drawn = dataset._state_dict, counts[worker][number] if worker in counts else 0
            if state:
                size = state["batch_size"]
                rounds, last = divmod(drawn - 1, size)
                count = (rounds * state["num_workers"] + worker) * size + last + 1
                _set_drawn(dataset, count if drawn else 0)

    def restart_in_worker(self, epoch: int, first_epoch: int) -> None:
        if epoch != first_epoch:
            self.part.reset_state_dict()
            self.part.set_epoch(self._first_epoch + epoch - first_epoch)

    def _start(self) -> Any:
        return [one.current_epoch for one in self._datasets]

    def _load(self, state: Any) -> None:
        for dataset, epoch in zip(self._datasets, state, strict=False):
            dataset.current_epoch = epoch


def _is_combined(dataset: Any) -> bool:
    return hasattr(dataset, "_iterate_over_all") and not getattr(dataset, "_num_lanes", None)


def _set_drawn(dataset: Any, count: int) -> None:
    """Set a capped sample count: LitData rejects its own after a short batch or failed draw."""
    dataset._state_dict["num_samples_yielded"] = min(count, len(dataset))


def _without_chunk_lists(state: Any) -> Any:
    if not isinstance(state, dict):
        return state
    return {key: _without_chunk_lists(one) for key, one in state.items() if key not in _UNREAD}

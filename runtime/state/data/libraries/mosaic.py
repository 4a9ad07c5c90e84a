"""MosaicML Streaming's ``StreamingDataset`` and ``StreamingDataLoader``.

The ranks of a node keep the epoch and a loaded state in shared memory, and all their workers meet
at a barrier when an iterator begins.
"""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager
from typing import Any

from torch.utils.data import DataLoader

from ftrain.runtime.state.data.libraries.base import LibraryState, defined_in


def recognize(part: Any) -> LibraryState | None:
    """The state of ``part``, if it is a loader or a dataset of this library."""
    if not defined_in(part, "state_dict", "streaming.base"):
        return None
    if not isinstance(part, DataLoader):
        return _Dataset(part, part)
    return _Loader(part, part.dataset) if hasattr(part.dataset, "next_epoch") else None


class _Dataset(LibraryState):
    collective = True
    slow = "MosaicML Streaming keeps the position in its StreamingDataLoader, which continues "
    slow += "at once"

    def __init__(self, part: Any, dataset: Any) -> None:
        super().__init__(part)
        self._dataset = dataset
        self._began: dict[str, Any] = {}  # where the running iterator did

    def _start(self) -> Any:
        with self._locked():
            state, epoch = self._dataset.state_dict(0, False), self._dataset.next_epoch
        if state["epoch"] < epoch:  # otherwise the script has loaded a state
            state |= {"epoch": epoch, "sample_in_epoch": 0}
        self._began = state
        return state

    def _load(self, state: Any) -> None:
        with self._locked():
            self._dataset.load_state_dict(state)
            self._dataset.next_epoch = state["epoch"]  # an earlier epoch's state would be ignored
        self._began = state

    def _locked(self) -> AbstractContextManager[Any]:
        """A lock that hides the shared state from other ranks until its first write."""
        lock: AbstractContextManager[Any] = sys.modules["filelock"].FileLock(
            self._dataset._cache_filelock_path
        )
        return lock


class _Loader(_Dataset):
    has_cursor = True

    def _cursor(self) -> Any:
        # After a load, each call of the library's state_dict() leaves two descriptors open.
        dataset, began = self._dataset, self._began
        epoch = dataset.next_epoch - 1  # a wrapper may have begun another one
        drawn = self.part.num_samples_yielded * dataset._parallel_rank_world.num_ranks
        skipped = began["sample_in_epoch"] if began["epoch"] == epoch else 0
        return began | {"epoch": epoch, "sample_in_epoch": skipped + drawn}

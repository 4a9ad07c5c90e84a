"""Chooses the ``DataPosition`` class that tracks the data which a script gives to its Session."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Iterable, Iterator
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from ftrain.comms.errors import SessionError
from ftrain.runtime.state.data.loader_position import LoaderPosition, follows_its_sampler
from ftrain.runtime.state.data.parts import DataParts, has_state
from ftrain.runtime.state.data.position import DataPosition
from ftrain.runtime.state.data.stream_positions import IteratorPosition, StatefulPosition


def open_data(
    data: Any, seed: int | None, rank_pid: int, *, rank: int = 0, world_size: int = 1
) -> DataPosition:
    """Returns a new ``DataPosition``, which iterates ``data`` and counts its epochs and batches.

    Warns if resuming a loader over an ``IterableDataset`` would have to load all earlier batches
    again.  Raises SessionError if the data can't be iterated or resumed.

    Args:
        data: a loader, any iterable or None.  Its type decides which subclass is returned.
        seed: seeds a loader's order and its workers.  None keeps plain PyTorch's order.
        rank_pid: the rank's process id.  A loader's workers end when that process does.
        rank, world_size: this rank's place in its replica group.
    """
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
    is_stream = isinstance(data, DataLoader) and isinstance(data.dataset, IterableDataset)
    parts = DataParts(data.dataset if is_stream else None)
    if is_stream and not parts.libraries and (data.num_workers or not parts.stateful):
        warnings.warn(
            "the DataLoader's dataset is an IterableDataset: resuming draws and drops every "
            "batch before the position; give it state_dict()/load_state_dict() to skip at once "
            "(with workers, in torchdata's StatefulDataLoader)",
            stacklevel=3,
        )
    return DataPosition(data, seed, rank, world_size, rank_pid)

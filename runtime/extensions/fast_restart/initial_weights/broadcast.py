"""DDP's broadcast of the initial weights, when the sender may have skipped them.

All ranks make the same collectives as ever.  The sender starts each skipped tensor with a marker,
which tells a receiver that it lacks the values, whether or not it has a record.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

import torch

from ftrain.runtime.extensions.fast_restart.initial_weights.mode import ELEMENTS_MIN
from ftrain.runtime.extensions.fast_restart.initial_weights.record import Record
from ftrain.runtime.extensions.fast_restart.initial_weights.storages import (
    Contents,
    Storages,
    is_plain,
    storage_of,
    tensors_in,
)

_MARKER = b"ftrain:initialization-is-skipped"


@contextmanager
def sending(tensors: Sequence[torch.Tensor], storages: Storages, *, skips: bool) -> Iterator[None]:
    """Wrap the broadcast on its source rank.  ``skips``: the receivers need no values."""
    with ExitStack() as afterwards:
        for tensor in _tracked_whole(tensors, storages):
            storage = tensor.untyped_storage()
            if not skips or not tensor.is_contiguous():
                storages.materialize(storage)
            elif (contents := storages.untrack(storage)) is not None:
                afterwards.callback(storages.track, storage, contents)
                if not contents.present:
                    _head(tensor).copy_(_marker())
        yield


@contextmanager
def receiving(
    tensors: Sequence[torch.Tensor],
    storages: Storages | None,
    record: Record,
    *,
    restores: bool,
) -> Iterator[None]:
    """Wrap the broadcast on a receiving rank.

    ``storages``: None if this rank tracks none.  ``restores``: the source may have skipped.
    """
    tracked = set()
    if storages is not None:
        for tensor in _tracked_whole(tensors, storages):
            storages.untrack(tensor.untyped_storage())
            tracked.add(id(tensor))
            record.has_received = True
    yield
    large = [t for t in tensors if is_plain(t) and t.numel() >= ELEMENTS_MIN and not t.is_meta]
    marked = [restores and torch.equal(_head(tensor).cpu(), _marker()) for tensor in large]
    for tensor, skipped in zip(large, marked, strict=True):
        if not skipped and id(tensor) not in tracked:
            continue
        whole = 0, tensor.untyped_storage().nbytes()
        if storages is None or storages.span_of(tensor) != whole:
            record.restart()
        contents = Contents(None, whole, whole[1], present=not skipped)
        storages.track(tensor.untyped_storage(), contents)


def _tracked_whole(tensors: Sequence[torch.Tensor], storages: Storages) -> list[torch.Tensor]:
    """The tensors that alone make up a tracked storage.  The others get their values."""
    users = Counter(map(storage_of, tensors_in(tensors)))
    found = []
    for tensor in tensors_in(tensors):
        if (storage := storage_of(tensor)) is None or not (contents := storages.get(storage)):
            continue
        whole = contents.whole and storages.span_of(tensor) == contents.span
        if whole and users[storage] == 1 and tensor.numel() >= ELEMENTS_MIN:
            found.append(tensor)
        else:
            storages.materialize(storage)
    return found


def _head(tensor: torch.Tensor) -> torch.Tensor:
    """The first bytes of the tensor's first elements; a view if it is contiguous."""
    return tensor.detach().reshape(-1).view(torch.uint8)[: len(_MARKER)]


def _marker() -> torch.Tensor:
    return torch.frombuffer(bytearray(_MARKER), dtype=torch.uint8)

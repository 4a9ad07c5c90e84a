"""Where a restore has taken the tensors from, so that some of them can be read a second time."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

import torch

from ftrain.checkpoint.tensors import StateTensor
from ftrain.runtime.state.tensors.tensor_parts import shard_of


class RestoreSource:
    """The snapshot or checkpoint that has filled ``tensors``, until the next step begins.

    ``live`` has the parameters and the optimizer state themselves, by name.  ``fill`` reads tensors
    from that source again, without the other ranks.
    """

    def __init__(
        self,
        tensors: Iterable[StateTensor],
        live: Mapping[str, torch.Tensor],
        fill: Callable[[Sequence[StateTensor]], None],
    ) -> None:
        self.fill = fill
        self._writes = {one.name: writes_to(one, live) for one in tensors}

    def has(self, tensor: StateTensor, live: Mapping[str, torch.Tensor]) -> bool:
        """Whether it has filled ``tensor``, and torch has counted no write to that since."""
        return self._writes.get(tensor.name) == writes_to(tensor, live)


def writes_to(tensor: StateTensor, live: Mapping[str, torch.Tensor]) -> tuple[int, ...]:
    """The tensor's address and version counters.  A DTensor has its own, besides its shard's."""
    whole = live.get(tensor.name)
    local = tensor.tensor
    counted = [local] if whole is None else [whole, shard_of(whole)]
    return local.data_ptr(), *(one._version for one in counted if not one.is_inference())

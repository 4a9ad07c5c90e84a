"""A fragment's parameters on this rank, and how they map to one flat float32 host buffer."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby

import torch
import torch.distributed as dist

from ftrain.checkpoint.boxes import Placement
from ftrain.checkpoint.tensors import StateTensor
from ftrain.comms.errors import SessionError
from ftrain.runtime.replicas.buckets import all_gather
from ftrain.runtime.replicas.diloco.protocol.schedule import split
from ftrain.runtime.replicas.staging import copy_all
from ftrain.runtime.state.sharding import is_dtensor, key_of, local_part


class Shard:
    """The part of one parameter whose outer state this rank keeps.

    That is the local tensor, except under DDP: the ranks of ``group`` divide its rows, so that the
    parameter crosses between replica groups only once.
    """

    def __init__(
        self, parameter: torch.Tensor, state: StateTensor, group: dist.ProcessGroup | None
    ) -> None:
        self.parameter, self.name = parameter, state.name
        self.share, self.place = state.share, state.place
        self._group = None if is_dtensor(parameter) or not parameter.dim() else group
        self._rows = slice(None)
        self.layout = str(parameter.placements) if is_dtensor(parameter) else "none"
        if self._group is not None:
            count = -(-len(parameter) // self._group.size())
            first = min(len(parameter), count * self._group.rank())
            origin = (first, *self.place.origin[1:])
            self._rows, self.layout = slice(first, first + count), "DDP"
            self.share = key_of([dist.get_rank()])
            self.place = Placement(self.place.shape, origin, self.place.owner)
        self.shape = self.live().shape

    def live(self) -> torch.Tensor:
        """A view of the model's values."""
        local = local_part(self.parameter)
        return local if self._group is None else local[self._rows]

    def gather(self) -> None:
        """Get the other DDP ranks' rows; a collective of the group."""
        if self._group is None:
            return
        local, count = local_part(self.parameter), self._rows.stop - self._rows.start
        own = local.new_zeros((count, *local.shape[1:]))
        own[: self.shape[0]] = self.live()
        whole = local.new_empty((count * self._group.size(), *local.shape[1:]))
        all_gather(whole, own, self._group)
        local.copy_(whole[: len(local)])


class Fragment:
    """The shards that are exchanged together."""

    def __init__(self, shards: Sequence[Shard]) -> None:
        self.shards = sorted(shards, key=lambda shard: shard.layout)
        # Each layout is reduced separately.  Values that several ranks hold are then rounded
        # alike on all of them, whatever their other shards are.
        self.sections = [
            sum(shard.shape.numel() for shard in same)
            for _, same in groupby(self.shards, key=lambda shard: shard.layout)
        ]
        self.count = sum(self.sections)

    def views(self, flat: torch.Tensor) -> Iterator[tuple[Shard, torch.Tensor]]:
        """Each shard with its part of ``flat``."""
        start = 0
        for shard in self.shards:
            yield shard, flat[start : start + shard.shape.numel()].view(shard.shape)
            start += shard.shape.numel()

    def read(self, flat: torch.Tensor) -> None:
        """Copy the model's values to ``flat``."""
        copy_all((view, shard.live()) for shard, view in self.views(flat))

    def write(self, flat: torch.Tensor) -> None:
        """Copy ``flat`` to the model; a collective of the replica group."""
        copy_all((shard.live(), view) for shard, view in self.views(flat))
        for shard in self.shards:
            shard.gather()

    def round(self, flat: torch.Tensor) -> None:
        """Round ``flat`` as writing it to the model would."""
        for shard, view in self.views(flat):
            if shard.parameter.dtype.itemsize < view.dtype.itemsize:
                view.copy_(view.to(shard.parameter.dtype))

    def state(self, prefix: str, flat: torch.Tensor) -> list[StateTensor]:
        """``flat`` as tensors of a snapshot, which can be resharded like the parameters."""
        return [
            StateTensor(f"{prefix}/{shard.name}", view, shard.share, shard.place)
            for shard, view in self.views(flat)
        ]


def make_fragments(shards: Mapping[str, Shard], count: int) -> list[Fragment]:
    """Split the trained parameters; raises SessionError if DiLoCo can't train them."""
    if len(shards) < count:
        raise SessionError(
            f"diloco.fragments={count} is more than the {len(shards)} trained parameter tensors: "
            "use fewer fragments"
        )
    for name, shard in shards.items():
        dtype = shard.parameter.dtype
        if dtype not in (torch.float32, torch.bfloat16, torch.float16):
            raise SessionError(
                f"{name} is {dtype}, which DiLoCo's float32 outer state can't hold: use float32, "
                'bfloat16 or float16 parameters, or replicas="sync"'
            )
    sizes = {name: shard.parameter.numel() for name, shard in shards.items()}
    return [Fragment([shards[name] for name in names]) for names in split(sizes, count)]

"""A fragment's parameters on this rank, and how they map to one flat float32 host buffer."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby

import torch
import torch.distributed as dist

from ftrain.checkpoint.boxes import Placement
from ftrain.checkpoint.tensors import StateTensor
from ftrain.comms.errors import SessionError
from ftrain.runtime.base.process_group import Agreement, collective_device
from ftrain.runtime.extensions.replicas.buckets import all_gather
from ftrain.runtime.extensions.replicas.diloco.protocol.schedule import split
from ftrain.runtime.extensions.replicas.staging import copy_all
from ftrain.runtime.state.tensors.sharding import is_dtensor, key_of, local_part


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

    def read(self) -> torch.Tensor:
        """The model's values.  All ranks have to call it."""
        return self.live()

    def copies(self, values: torch.Tensor) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """The targets and sources with which writing ``values`` to the model begins."""
        return [(self.live(), values)]

    def gather(self, values: torch.Tensor | None = None) -> None:
        """After :meth:`copies`: get the other DDP ranks' rows; a collective of the group."""
        if self._group is None:
            return
        local, count = local_part(self.parameter), self._rows.stop - self._rows.start
        own = local.new_zeros((count, *local.shape[1:]))
        own[: self.shape[0]] = self.live()
        whole = local.new_empty((count * self._group.size(), *local.shape[1:]))
        all_gather(whole, own, self._group)
        local.copy_(whole[: len(local)])


class WholeShard(Shard):
    """All of a parameter on rank 0, and nothing on the others: equal under any sharding."""

    def __init__(self, parameter: torch.Tensor, name: str) -> None:
        self.parameter, self.name, self.layout = parameter, name, "none"
        self._leads = not dist.is_initialized() or dist.get_rank() == 0
        self.share, self.place = key_of([0]), Placement.whole(tuple(parameter.shape), "")
        self.shape = parameter.shape if self._leads else torch.Size([0])

    def read(self) -> torch.Tensor:
        """See :meth:`Shard.read`.  A plain tensor is not copied."""
        whole = self.parameter.detach()
        if is_dtensor(whole):
            whole = whole.to(whole.device_mesh.device_type)  # it may be offloaded
        if is_dtensor(whole):
            whole = whole.full_tensor()
        return whole if self._leads else torch.empty(0, dtype=whole.dtype, device="cpu")

    def copies(self, values: torch.Tensor) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return no copies: a GPU would hold the whole of all parameters at once."""
        return []

    def gather(self, values: torch.Tensor | None = None) -> None:
        """Give every rank its part of rank 0's ``values``."""
        parameter, local = self.parameter, local_part(self.parameter)
        device = local.device if local.is_cuda else collective_device()
        whole = torch.empty(parameter.shape, dtype=local.dtype, device=device)
        if self._leads and values is not None:
            whole.copy_(values)
        if not Agreement().lone:
            dist.broadcast(whole, 0)
        if is_dtensor(parameter):
            from torch.distributed.tensor import distribute_tensor

            layout = parameter.device_mesh, parameter.placements
            whole = local_part(distribute_tensor(whole, *layout, src_data_rank=None))
        local.copy_(whole)


def whole_shard(parameter: torch.Tensor, state: StateTensor) -> WholeShard:
    """The :class:`WholeShard` of a trained parameter; SessionError if rank 0 can't assemble it."""
    if state.place.owner or state.place.shape != parameter.shape:
        raise SessionError(
            f"{state.name} is neither in a DDP module nor a DTensor over all ranks of this group, "
            "so diloco.mixed_sizes and diloco.own_pace can't assemble it: use DDP or FSDP2, give "
            "it a DTensor placement if you use tensor parallelism, or leave these settings out"
        )
    return WholeShard(parameter, state.name)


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
        """Copy the model's values to ``flat``; a collective of the replica group."""
        copy_all((view, shard.read()) for shard, view in self.views(flat))

    def write(self, flat: torch.Tensor) -> None:
        """Copy ``flat`` to the model; a collective of the replica group."""
        copy_all(copy for shard, view in self.views(flat) for copy in shard.copies(view))
        for shard, view in self.views(flat):
            shard.gather(view)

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
            if view.numel() or not isinstance(shard, WholeShard)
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


class Untrained:
    """The parameters without outer state, such as frozen ones, which a joining group fetches.

    With ``whole``, rank 0 stands for the group.  It then has sharded ones only between
    :meth:`assemble` and :meth:`release`.
    """

    def __init__(self, parameters: Mapping[str, torch.Tensor], *, whole: bool) -> None:
        self._shards = [WholeShard(one, name) for name, one in parameters.items() if whole]
        self._sharded = whole and any(map(is_dtensor, parameters.values()))
        self.tensors: dict[str, torch.Tensor] | None = None
        if not self._sharded:
            self.tensors = {name: local_part(one) for name, one in parameters.items()}

    def assemble(self) -> None:
        """Make :attr:`tensors` available; a collective of the replica group."""
        if self.tensors is None:
            self.tensors = {shard.name: shard.read().cpu() for shard in self._shards}

    def distribute(self) -> None:
        """Rank 0 has fetched :attr:`tensors`; a collective of the replica group."""
        assert self.tensors is not None
        for shard in self._shards:
            shard.gather(self.tensors[shard.name])

    def release(self) -> None:
        """Free the copies."""
        if self._sharded:
            self.tensors = None

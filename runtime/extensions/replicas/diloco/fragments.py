"""Copies the parameters of a DiLoCo fragment between the model and a flat float32 host buffer.

A *fragment* is a set of parameters that are exchanged together.  The outer state is divided among a
group's ranks, and a rank's *shard* of a parameter is the part whose outer state it keeps.  The
flat buffer holds this rank's shards of one fragment, one after another.  Everything here runs in
the training thread.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby

import torch
import torch.distributed as dist

from ftrain.checkpoint.boxes import Placement
from ftrain.checkpoint.tensors import StateTensor
from ftrain.comms.errors import SessionError
from ftrain.runtime.base.agreement import Agreement
from ftrain.runtime.base.process_group import collective_device
from ftrain.runtime.extensions.replicas.buckets import all_gather
from ftrain.runtime.extensions.replicas.diloco.protocol.schedule import split
from ftrain.runtime.extensions.replicas.staging import copy_all
from ftrain.runtime.state.tensors.sharding import is_dtensor, key_of, local_part


class Shard:
    """The part of one parameter whose outer state this rank keeps.

    That is the local tensor, except under DDP: the ranks of ``group`` divide its rows, so that the
    parameter crosses between replica groups only once.  ``state`` describes the parameter as
    snapshots do, and ``group`` is its DDP process group, if it has one.

    Attributes:
        shape: the shard's shape.
        layout: how the parameter is divided: "DDP", a DTensor's placements, or "none".
        share, place: the ranks that hold the same shard, and where it lies in the whole parameter.
            Snapshots need these to reshard the outer state.
    """

    def __init__(
        self, parameter: torch.Tensor, state: StateTensor, group: dist.ProcessGroup | None
    ) -> None:
        self.parameter = parameter
        self.name = state.name
        self.share = state.share
        self.place = state.place
        # A DTensor is already divided, and a scalar has no rows.
        self._group = None if is_dtensor(parameter) or not parameter.dim() else group
        self._rows = slice(None)
        self.layout = str(parameter.placements) if is_dtensor(parameter) else "none"

        if self._group is not None:
            # Rows per rank, rounded up.  The last ranks may get fewer, or none.
            count = -(-len(parameter) // self._group.size())
            first = min(len(parameter), count * self._group.rank())
            origin = (first, *self.place.origin[1:])
            self._rows = slice(first, first + count)
            self.layout = "DDP"
            self.share = key_of([dist.get_rank()])
            self.place = Placement(self.place.shape, origin, self.place.owner)
        self.shape = self.live().shape

    def live(self) -> torch.Tensor:
        """Return the shard as a view of the model's parameter."""
        local = local_part(self.parameter)
        return local if self._group is None else local[self._rows]

    def read(self) -> torch.Tensor:
        """Return the shard's values in the model.  All ranks call this, as it may communicate."""
        return self.live()

    def copies(self, values: torch.Tensor) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return the (target, source) copies that write the shard's ``values`` to the model.

        The caller runs the copies of all shards together, and then calls :meth:`gather` for each.
        """
        return [(self.live(), values)]

    def gather(self, values: torch.Tensor | None = None) -> None:
        """Complete a write by getting the other DDP ranks' rows; a collective of those ranks.

        ``values`` is the argument of :meth:`copies`, which only :class:`WholeShard` needs here.
        """
        if self._group is None:
            return
        local = local_part(self.parameter)
        # An all-gather needs equal sizes, so a shorter shard is padded.
        count = self._rows.stop - self._rows.start
        own = local.new_zeros((count, *local.shape[1:]))
        own[: self.shape[0]] = self.live()
        whole = local.new_empty((count * self._group.size(), *local.shape[1:]))
        all_gather(whole, own, self._group)
        local.copy_(whole[: len(local)])


class WholeShard(Shard):
    """A shard that is the whole parameter on rank 0, and empty on the other ranks.

    It is the same under any sharding of the model, so groups of different sizes can exchange it.
    """

    def __init__(self, parameter: torch.Tensor, name: str) -> None:
        self.parameter = parameter
        self.name = name
        self.layout = "none"
        self._leads = not dist.is_initialized() or dist.get_rank() == 0
        self.share = key_of([0])
        self.place = Placement.whole(tuple(parameter.shape), "")
        self.shape = parameter.shape if self._leads else torch.Size([0])

    def read(self) -> torch.Tensor:
        """Return the whole parameter on rank 0, and an empty tensor on the other ranks.

        For a DTensor this is a collective.  A plain tensor is not copied.
        """
        whole = self.parameter.detach()
        if is_dtensor(whole):
            whole = whole.to(whole.device_mesh.device_type)  # it may be offloaded to the CPU
        if is_dtensor(whole):  # again, for the type checker
            whole = whole.full_tensor()
        return whole if self._leads else torch.empty(0, dtype=whole.dtype, device="cpu")

    def copies(self, values: torch.Tensor) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return no copies, because :meth:`gather` writes one parameter at a time.

        Copying all of them together would put the whole unsharded fragment on one GPU.
        """
        return []

    def gather(self, values: torch.Tensor | None = None) -> None:
        """Write rank 0's ``values`` to the parameter on every rank; a collective of the group."""
        parameter = self.parameter
        local = local_part(parameter)
        device = local.device if local.is_cuda else collective_device()
        whole = torch.empty(parameter.shape, dtype=local.dtype, device=device)
        if self._leads and values is not None:
            whole.copy_(values)
        if not Agreement().lone:
            dist.broadcast(whole, 0)

        # Every rank has the whole value, and cuts out its own part without communicating.
        if is_dtensor(parameter):
            from torch.distributed.tensor import distribute_tensor

            layout = parameter.device_mesh, parameter.placements
            whole = local_part(distribute_tensor(whole, *layout, src_data_rank=None))
        local.copy_(whole)


def whole_shard(parameter: torch.Tensor, state: StateTensor) -> WholeShard:
    """Return the :class:`WholeShard` of a trained parameter, which ``state`` describes.

    Raises SessionError if rank 0 can't assemble the parameter: if only some ranks own it, or if it
    is a plain tensor that holds a part of a larger one.
    """
    if state.place.owner or state.place.shape != parameter.shape:
        raise SessionError(
            f"{state.name} is neither in a DDP module nor a DTensor over all ranks of this group, "
            "so diloco.mixed_sizes and diloco.own_pace can't assemble it: use DDP or FSDP2, give "
            "it a DTensor placement if you use tensor parallelism, or leave these settings out"
        )
    return WholeShard(parameter, state.name)


class Fragment:
    """This rank's shards of the parameters that are exchanged together.

    Attributes:
        shards: in the order of the flat buffer, in which equal layouts are adjacent.
        sections: the number of elements of each layout.
        count: the length of the flat buffer.
    """

    def __init__(self, shards: Sequence[Shard]) -> None:
        self.shards = sorted(shards, key=lambda shard: shard.layout)
        # Each section is all-reduced separately.  Values that several ranks hold are then summed
        # and quantised alike on all of them, whatever the sizes of their other shards.
        self.sections = [
            sum(shard.shape.numel() for shard in same)
            for _, same in groupby(self.shards, key=lambda shard: shard.layout)
        ]
        self.count = sum(self.sections)

    def views(self, flat: torch.Tensor) -> Iterator[tuple[Shard, torch.Tensor]]:
        """Yield each shard with its part of the buffer ``flat``, in the shard's shape."""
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
        """Round ``flat`` in place to the parameters' dtypes, as writing it to the model would."""
        for shard, view in self.views(flat):
            if shard.parameter.dtype.itemsize < view.dtype.itemsize:
                view.copy_(view.to(shard.parameter.dtype))

    def state(self, prefix: str, flat: torch.Tensor) -> list[StateTensor]:
        """Return ``flat`` as snapshot tensors, which can be resharded like the parameters."""
        return [
            StateTensor(f"{prefix}/{shard.name}", view, shard.share, shard.place)
            for shard, view in self.views(flat)
            if view.numel() or not isinstance(shard, WholeShard)  # only rank 0 saves a whole one
        ]


def make_fragments(shards: Mapping[str, Shard], count: int) -> list[Fragment]:
    """Divide the trained parameters' shards, by name in model order, into ``count`` fragments.

    Raises SessionError if there are too few parameters, or if float32 can't hold one of them.
    """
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

    # Use the whole parameters' sizes, so that all ranks and groups get the same fragments.
    sizes = {name: shard.parameter.numel() for name, shard in shards.items()}
    return [Fragment([shards[name] for name in names]) for names in split(sizes, count)]


class Untrained:
    """The parameters without outer state, such as frozen ones, which a joining group fetches.

    :attr:`tensors` is what a donor serves, and what a joining rank fills.  Normally those are the
    live local tensors.  With ``whole``, rank 0 transfers whole parameters for its group.  If any
    of them is a DTensor, :attr:`tensors` then holds host copies, and is None except between
    :meth:`assemble` and :meth:`release`.
    """

    def __init__(self, parameters: Mapping[str, torch.Tensor], *, whole: bool) -> None:
        self._shards = [WholeShard(tensor, name) for name, tensor in parameters.items() if whole]
        self._sharded = whole and any(map(is_dtensor, parameters.values()))
        self.tensors: dict[str, torch.Tensor] | None = None
        if not self._sharded:
            self.tensors = {name: local_part(tensor) for name, tensor in parameters.items()}

    def assemble(self) -> None:
        """Make :attr:`tensors` available; a collective of the replica group."""
        if self.tensors is None:
            self.tensors = {shard.name: shard.read().cpu() for shard in self._shards}

    def distribute(self) -> None:
        """With ``whole``, write the :attr:`tensors` that rank 0 has fetched to every rank's model.

        This is a collective of the replica group.
        """
        assert self.tensors is not None
        for shard in self._shards:
            shard.gather(self.tensors[shard.name])

    def release(self) -> None:
        """Free the copies that :meth:`assemble` has made, once no group is joining."""
        if self._sharded:
            self.tensors = None

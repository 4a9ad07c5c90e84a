"""Collectives of tensors among the members of a fleet."""

from __future__ import annotations

from dataclasses import replace

import torch

from ftrain.comms.errors import UsageError
from ftrain.comms.fleet.fleet import Fleet, Make
from ftrain.comms.fleet.operations import FleetHandle
from ftrain.comms.fleet.protocol.ring.ring import Kind
from ftrain.comms.fleet.ring.arithmetic import Arithmetic, Reduction
from ftrain.comms.fleet.ring.quantise import Quantisation
from ftrain.comms.fleet.ring.work import Work

_NOTHING = memoryview(b"")


def all_reduce(
    fleet: Fleet,
    tensor: torch.Tensor,
    how: Reduction = Reduction.SUM,
    *,
    out: torch.Tensor | None = None,
    tag: int = 0,
    retry: bool = True,
    restore: bool = True,
    priority: int = 0,
    quantise: Quantisation | None = None,
) -> FleetHandle:
    """Reduce ``tensor`` over all members, into ``out`` or in place.

    Args:
        tensor: contiguous, on the CPU, of any shape; the same size and dtype on all members.
        out: receives the result. ``tensor`` is then unchanged, unless the two are the same memory.
        tag: all members begin the operations of one tag in the same order.
        priority: among open operations, the one with the highest priority sends first.
        retry: if a failure aborts the operation, repeat it among the survivors.
        restore: in place, keep a copy of the input in a pooled buffer. With False, an aborted
            operation leaves ``tensor`` undefined and is not retried.

    Raises:
        UsageError: the tensors can't be reduced.
    """
    target = tensor if out is None else out
    if (target.shape, target.dtype) != (tensor.shape, tensor.dtype):
        raise UsageError(f"out has to be {tensor.dtype} of shape {tuple(tensor.shape)}")
    work = Work(
        Kind.ALL_REDUCE,
        tensor.numel(),
        tensor.element_size(),
        memory(tensor),
        memory(target),
        Arithmetic(how, tensor.dtype),
        quantise=quantise,
        priority=priority,
    )
    in_place = target.data_ptr() == tensor.data_ptr()
    if not in_place:
        _require_apart(tensor, target)
    saves = in_place and restore

    def make(rank: int, ranks: int) -> Work:
        return replace(work, backup=fleet.backups.take(work.target.nbytes)) if saves else work

    return fleet.begin(make, tag=tag, retry=retry and (restore or not in_place))


def reduce_scatter(
    fleet: Fleet,
    tensor: torch.Tensor,
    out: torch.Tensor,
    how: Reduction = Reduction.SUM,
    *,
    tag: int = 0,
) -> FleetHandle:
    """Reduce ``tensor`` over all members, and give each member its flat segment of the result.

    The segments follow the order of ``fleet.members``. They are equally long, except that the first
    ``tensor.numel() % len(fleet.members)`` have one element more. An aborted operation is not
    retried, because their sizes depend on the number of members.

    Raises:
        UsageError: ``out`` has another dtype, or overlaps ``tensor``.
    """
    _require_apart(tensor, out)
    work = Work(
        Kind.REDUCE_SCATTER,
        tensor.numel(),
        tensor.element_size(),
        memory(tensor),
        memory(out),
        Arithmetic(how, tensor.dtype),
    )
    return fleet.begin(_always(work), tag=tag, retry=False)


def all_gather(
    fleet: Fleet, tensor: torch.Tensor, out: torch.Tensor, *, tag: int = 0
) -> FleetHandle:
    """Put all members' segments, flat and in the order of ``fleet.members``, into ``out``.

    Like :func:`reduce_scatter`, it is not retried, and it raises the same errors.
    """
    _require_apart(tensor, out)
    work = Work(Kind.ALL_GATHER, out.numel(), out.element_size(), memory(tensor), memory(out))
    return fleet.begin(_always(work), tag=tag, retry=False)


def broadcast(
    fleet: Fleet, tensor: torch.Tensor, root: int, *, tag: int = 0, restore: bool = True
) -> FleetHandle:
    """Send ``tensor`` from member ``root`` to all members.

    An aborted broadcast is not retried. It restores ``tensor`` unless ``restore`` is False.
    """
    data = memory(tensor)

    def make(rank: int, ranks: int) -> Work:
        members = fleet.members
        if root not in members:
            raise UsageError(f"member {root}, which broadcasts, is not in the fleet: {members}")
        place = members.index(root)
        source, target = (data, _NOTHING) if rank == place else (_NOTHING, data)
        count, size = tensor.numel(), tensor.element_size()
        backup = fleet.backups.take(target.nbytes) if restore and target.nbytes else None
        return Work(Kind.BROADCAST, count, size, source, target, root=place, backup=backup)

    return fleet.begin(make, tag=tag, retry=False)


def memory(tensor: torch.Tensor) -> memoryview:
    """The tensor's bytes; UsageError unless it is contiguous and on the CPU."""
    if tensor.device.type != "cpu" or not tensor.is_contiguous():
        raise UsageError("a collective among replica groups takes contiguous tensors on the CPU")
    if not tensor.numel():
        return memoryview(bytearray())
    return tensor.detach().view(-1).view(torch.uint8).numpy().data.cast("B")


def _require_apart(tensor: torch.Tensor, out: torch.Tensor) -> None:
    """Refuse another dtype, or an overlap: overwritten input would be sent or summed again."""
    if out.dtype != tensor.dtype:
        raise UsageError(f"out has to be {tensor.dtype}, not {out.dtype}")
    last_start = max(one.data_ptr() for one in (tensor, out))
    if last_start < min(one.data_ptr() + one.nbytes for one in (tensor, out)):
        raise UsageError("out overlaps the input: give it memory of its own")


def _always(work: Work) -> Make:
    return lambda rank, ranks: work

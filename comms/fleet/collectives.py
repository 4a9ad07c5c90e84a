"""All-reduce, reduce-scatter, all-gather and broadcast of tensors among the members of a fleet.

Each function describes its tensors as a :class:`Work`, begins an operation on the :class:`Fleet`,
and returns a handle without waiting for the result.  The tensors belong to the fleet until the
handle has ended.

The fleet is given a function that makes the ``Work``, and calls it once for each attempt.  An
attempt needs its own backup buffer, and runs in a ring whose size and order may have changed.
"""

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

_NO_BYTES = memoryview(b"")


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
    """Begin to reduce ``tensor`` over all members, into ``out`` or in place.

    Do not use the tensors until the returned handle's ``wait`` has ended.

    Args:
        tensor: contiguous, on the CPU, of any shape; the same size and dtype on all members.
        how: the reduction, such as a sum or an average.
        out: receives the result. ``tensor`` is then unchanged, unless the two are the same memory.
        tag: all members begin the operations of one tag in the same order.
        priority: among open operations, the one with the highest priority sends first.
        retry: if a failure aborts the operation, repeat it among the survivors.
        restore: in place, keep a copy of the input in a pooled buffer. With False, an aborted
            operation leaves ``tensor`` undefined and is not retried.
        quantise: send a sum or an average in 8 or 4 bits.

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
    needs_backup = in_place and restore
    input_survives_abort = restore or not in_place

    def make(rank: int, ranks: int) -> Work:
        if needs_backup:
            return replace(work, backup=fleet.backups.take(work.target.nbytes))
        return work

    return fleet.begin(make, tag=tag, retry=retry and input_survives_abort)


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

        # `root` is a member's number, and the ring needs that member's rank in this view.
        root_rank = members.index(root)
        source = data if rank == root_rank else _NO_BYTES
        target = _NO_BYTES if rank == root_rank else data
        count = tensor.numel()
        itemsize = tensor.element_size()
        backup = fleet.backups.take(target.nbytes) if restore and target.nbytes else None
        return Work(Kind.BROADCAST, count, itemsize, source, target, root=root_rank, backup=backup)

    return fleet.begin(make, tag=tag, retry=False)


def memory(tensor: torch.Tensor) -> memoryview:
    """Return a view of the tensor's bytes; UsageError unless it is contiguous and on the CPU."""
    if tensor.device.type != "cpu" or not tensor.is_contiguous():
        raise UsageError("a collective among replica groups takes contiguous tensors on the CPU")
    if not tensor.numel():
        return memoryview(bytearray())
    return tensor.detach().view(-1).view(torch.uint8).numpy().data.cast("B")


def _require_apart(tensor: torch.Tensor, out: torch.Tensor) -> None:
    """Raise UsageError unless ``out`` has the dtype of ``tensor`` and separate memory.

    With an overlap, the ring would send or sum input that it has already overwritten.
    """
    if out.dtype != tensor.dtype:
        raise UsageError(f"out has to be {tensor.dtype}, not {out.dtype}")
    later_start = max(tensor.data_ptr(), out.data_ptr())
    earlier_end = min(tensor.data_ptr() + tensor.nbytes, out.data_ptr() + out.nbytes)
    if later_start < earlier_end:
        raise UsageError("out overlaps the input: give it memory of its own")


def _always(work: Work) -> Make:
    """Return a :data:`Make` that gives ``work`` in any ring."""
    return lambda rank, ranks: work

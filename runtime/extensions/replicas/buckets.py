"""Gradients of one optimizer's parameters, packed into a few flat tensors to travel in.

A parameter's own ``grad`` keeps what backward left there until the average is known: so an average
that was undone is begun anew by packing once more, and costs no second copy of the gradients.

What all ranks of a replica group have alike (the gradients of DDP's parameters) travels once: each
rank's *share* of it goes through that rank's lane, and what came of it goes round in the group.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import torch
import torch.distributed as dist

from ftrain.runtime.extensions.replicas.staging import copy_all, host_buffer
from ftrain.runtime.state.tensors.sharding import local_part

BUCKET_BYTES = 25 * 1024 * 1024  # as DDP's
all_gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor  # torch 2.13


class Bucket:
    """Gradients of one dtype in one flat tensor, followed by ``words`` numbers of metadata.

    ``group``: the ranks that have the same gradients; None if only this rank has them.
    """

    def __init__(
        self,
        parameters: Sequence[torch.Tensor],
        words: int = 0,
        dtype: torch.dtype | None = None,
        group: dist.ProcessGroup | None = None,
    ) -> None:
        self.parameters = list(parameters)
        self._group = group
        sizes = [local_part(parameter).numel() for parameter in parameters]
        ranks, rank = (group.size(), group.rank()) if group is not None else (1, 0)
        share = -(-(sum(sizes) + words) // ranks)
        self.flat = host_buffer(share * ranks, dtype or parameters[0].dtype, parameters)
        self.share = self.flat[rank * share : (rank + 1) * share]
        """What this rank sends, and gets the sum of."""
        *flats, self.words, _ = torch.split(
            self.flat, [*sizes, words, share * ranks - sum(sizes) - words]
        )
        self._sizes = sizes
        self._gathered: torch.Tensor | None = None  # the whole sum, on the parameters' device
        self._own = list(_overlaps(sizes, flats, rank * share, (rank + 1) * share))
        self._carried: torch.Tensor | None = None

    def pack(self, reduced: Mapping[int, torch.Tensor]) -> None:
        """Copy the gradients of the share in; 0 where there is none.

        ``reduced``: those that are not in ``grad`` yet, by ``id(parameter)``.
        """
        copies = []
        for number, start, target in self._own:
            parameter = self.parameters[number]
            gradient = reduced.get(id(parameter), parameter.grad)
            if gradient is None:
                target.zero_()
            else:
                flat = local_part(gradient).reshape(-1)
                copies.append((target, flat[start : start + target.numel()]))
        copy_all(copies)

    def carry(self) -> None:
        """Keep the current sum, to add it to the next round's."""
        self.words.zero_()
        self._carried = self.share.clone()

    def add_carried(self) -> None:
        """Add what was kept to what was packed."""
        if self._carried is not None:
            self.share.add_(self._carried)

    def gather(self) -> None:
        """Get the other ranks' shares of the sum; every rank of the group has to call it."""
        if self._group is None:
            return
        device = self.parameters[0].device  # what the group's backend can take
        share = torch.empty_like(self.share, device=device)
        copy_all([(share, self.share)])
        self._gathered = self.flat if share.is_cpu else share.new_empty(self.flat.shape)
        all_gather(self._gathered, share, self._group)

    def unpack(self, weight: float, wanted: Sequence[bool]) -> None:
        """Set the gradients to the members' sum over ``weight``; None where not ``wanted``."""
        source = self.flat if self._gathered is None else self._gathered
        self._carried = self._gathered = None
        flats = torch.split(source[: sum(self._sizes)], self._sizes) if self._sizes else ()
        copies = []
        for parameter, flat, has in zip(self.parameters, flats, wanted, strict=True):
            if not has:
                parameter.grad = None
                continue
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
            gradient = local_part(parameter.grad)
            if gradient.device == flat.device:
                torch.div(flat.view(gradient.shape), weight, out=gradient)
            else:
                copies.append((gradient, flat.view(gradient.shape)))
        copy_all(copies)
        for gradient, _ in copies:
            gradient.div_(weight)


def _overlaps(
    sizes: Sequence[int], flats: Sequence[torch.Tensor], first: int, stop: int
) -> Iterable[tuple[int, int, torch.Tensor]]:
    """The index, offset and view of each parameter's part of the flat range ``first:stop``."""
    at = 0
    for number, (size, flat) in enumerate(zip(sizes, flats, strict=True)):
        start, end = max(0, first - at), min(size, stop - at)
        if start < end:
            yield number, start, flat[start:end]
        at += size


def make_buckets(
    parameters: Iterable[torch.Tensor],
    words: int,
    groups: Mapping[int, dist.ProcessGroup] | None = None,
    bucket_bytes: int = BUCKET_BYTES,
) -> list[Bucket]:
    """Buckets of parameters that need gradients, last ones first, as backward makes them.

    The last one has room for ``words`` numbers, and one for each parameter; it is not shared,
    because every lane has to hear them.  ``groups``: ranks that have a parameter's gradient in
    common, by ``id(parameter)``.
    """
    found = _split(parameters, groups or {}, bucket_bytes)
    words += sum(len(some) for some, _ in found)
    if not found or found[-1][0][0].dtype is not torch.float32 or found[-1][1] is not None:
        found.append(([], None))
    last = Bucket(found.pop()[0], words, torch.float32)
    return [*(Bucket(some, group=group) for some, group in found), last]


def _split(
    parameters: Iterable[torch.Tensor], groups: Mapping[int, dist.ProcessGroup], bucket_bytes: int
) -> list[tuple[list[torch.Tensor], dist.ProcessGroup | None]]:
    full: list[tuple[list[torch.Tensor], dist.ProcessGroup | None]] = []
    pending: dict[object, list[torch.Tensor]] = {}
    nbytes: dict[object, int] = {}
    for parameter in reversed([p for p in parameters if p.requires_grad]):
        group = groups.get(id(parameter))
        kind = parameter.dtype, group
        size = local_part(parameter).numel() * parameter.element_size()
        if pending.get(kind) and nbytes[kind] + size > bucket_bytes:
            full.append((pending.pop(kind), group))
        if kind not in pending:
            pending[kind], nbytes[kind] = [], 0
        pending[kind].append(parameter)
        nbytes[kind] += size
    return full + [(some, groups.get(id(some[0]))) for some in pending.values()]

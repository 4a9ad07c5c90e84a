"""Packs gradients into a few flat host tensors, which the replica groups all-reduce in place.

A parameter's ``grad`` stays unchanged until the average is known.  So an all-reduce that a failure
has aborted is retried by packing again, and needs no backup of the gradients.

Under DDP, all ranks of a replica group have the same gradients, which need to cross between the
groups only once.  Each rank therefore sends only its *share* of a bucket, an equal slice of it, and
the ranks then all-gather the summed shares within their group.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import torch
import torch.distributed as dist

from ftrain.runtime.extensions.replicas.staging import copy_all, host_buffer
from ftrain.runtime.state.tensors.sharding import local_part

BUCKET_BYTES = 25 * 1024 * 1024  # DDP's default
# torch 2.13 has a new name for this collective.
all_gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor


class Bucket:
    """A flat host buffer for some gradients of one dtype.

    For each all-reduce, ``Gradients`` calls :meth:`pack` and sums :attr:`share` over the replica
    groups.  It then calls :meth:`gather` and :meth:`unpack`, or :meth:`carry` if the optimizer step
    needs another all-reduce.  In that one, a single replica group calls :meth:`add_carried` after
    :meth:`pack`.

    Args:
        parameters: the parameters whose gradients (or local shards of them) the bucket holds.
        words: how many numbers of metadata follow the gradients.
        dtype: the buffer's type; by default that of the first parameter.
        group: DDP's process group, whose ranks have the same gradients; None without DDP.

    Attributes:
        flat: the whole buffer: gradients, metadata, and padding to a multiple of the ranks.
        share: the slice of ``flat`` that this rank sends, and in which it receives the sum.
        metadata: the slice of ``flat`` that holds the metadata.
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
        ranks = group.size() if group is not None else 1
        rank = group.rank() if group is not None else 0
        share_size = -(-(sum(sizes) + words) // ranks)  # rounded up
        padding = share_size * ranks - sum(sizes) - words

        self.flat = host_buffer(share_size * ranks, dtype or parameters[0].dtype, parameters)
        self.share = self.flat[rank * share_size : (rank + 1) * share_size]
        *views, self.metadata, _ = torch.split(self.flat, [*sizes, words, padding])
        self._sizes = sizes
        self._gathered: torch.Tensor | None = None  # all shares' sums, on the parameters' device
        self._own_parts = list(_overlaps(sizes, views, rank * share_size, (rank + 1) * share_size))
        self._carried: torch.Tensor | None = None  # the share's sum from earlier all-reduces

    def pack(self, reduced: Mapping[int, torch.Tensor]) -> None:
        """Copy the gradients into this rank's share, with zeros for a parameter that has none.

        ``reduced`` holds the gradients that DDP has averaged but not yet written to ``grad``, by
        ``id(parameter)``.
        """
        copies = []
        for index, start, target in self._own_parts:
            parameter = self.parameters[index]
            gradient = reduced.get(id(parameter), parameter.grad)
            if gradient is None:
                target.zero_()
            else:
                flat = local_part(gradient).reshape(-1)
                copies.append((target, flat[start : start + target.numel()]))
        copy_all(copies)

    def carry(self) -> None:
        """Keep a copy of the summed gradients, without the metadata, for :meth:`add_carried`."""
        self.metadata.zero_()
        self._carried = self.share.clone()

    def add_carried(self) -> None:
        """Add the sum that :meth:`carry` has kept, if any, to the packed gradients."""
        if self._carried is not None:
            self.share.add_(self._carried)

    def gather(self) -> None:
        """Get the other ranks' shares of the sum.  This is a collective of the bucket's group."""
        if self._group is None:
            return
        # The group's backend may accept only tensors on the parameters' device, as NCCL does.
        device = self.parameters[0].device
        share = torch.empty_like(self.share, device=device)
        copy_all([(share, self.share)])
        self._gathered = self.flat if share.is_cpu else share.new_empty(self.flat.shape)
        all_gather(self._gathered, share, self._group)

    def unpack(self, weight: float, wanted: Sequence[bool]) -> None:
        """Set each parameter's ``grad`` to its sum divided by ``weight``.

        ``weight`` is the sum of the weights of the replica groups' gradients (``Batch.round``).
        ``wanted`` says for each parameter whether any replica group had a gradient for it.  If none
        had, ``grad`` becomes None, so that the optimizer skips the parameter.
        """
        source = self.flat if self._gathered is None else self._gathered
        self._carried = None
        self._gathered = None
        sums = torch.split(source[: sum(self._sizes)], self._sizes) if self._sizes else ()

        copies = []
        for parameter, summed, has_gradient in zip(self.parameters, sums, wanted, strict=True):
            if not has_gradient:
                parameter.grad = None
                continue
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
            gradient = local_part(parameter.grad)
            if gradient.device == summed.device:
                torch.div(summed.view(gradient.shape), weight, out=gradient)
            else:
                copies.append((gradient, summed.view(gradient.shape)))

        # Sums that are on another device are copied first, and divided on the gradient's device.
        copy_all(copies)
        for gradient, _ in copies:
            gradient.div_(weight)


def _overlaps(
    sizes: Sequence[int], views: Sequence[torch.Tensor], first: int, stop: int
) -> Iterable[tuple[int, int, torch.Tensor]]:
    """Yield the part of each parameter that lies in the range ``first:stop`` of a flat buffer.

    ``views`` are the parameters' consecutive slices of that buffer.  Each result is the parameter's
    index, the part's offset within the parameter, and the part's slice of the buffer.
    """
    offset = 0
    for index, (size, view) in enumerate(zip(sizes, views, strict=True)):
        start = max(0, first - offset)
        end = min(size, stop - offset)
        if start < end:
            yield index, start, view[start:end]
        offset += size


def make_buckets(
    parameters: Iterable[torch.Tensor],
    words: int,
    groups: Mapping[int, dist.ProcessGroup] | None = None,
    bucket_bytes: int = BUCKET_BYTES,
) -> list[Bucket]:
    """Return buckets for the parameters that require gradients, in the order in which to send them.

    Args:
        parameters: in model order.  The buckets begin with the last ones, as backward does.
        words: the last bucket gets room for so many numbers of metadata, and one per parameter.
        groups: the ranks that have the same gradient of a parameter, by ``id(parameter)``.
        bucket_bytes: a bucket's largest size, unless a single parameter is larger.
    """
    contents = _split(parameters, groups or {}, bucket_bytes)
    words += sum(len(content) for content, _ in contents)

    # The metadata needs float32 to be exact.  It can't be divided into shares either, because every
    # rank reads it before gathering.  If the last bucket does not qualify, add an empty one.
    last_qualifies = False
    if contents:
        last_parameters, last_group = contents[-1]
        last_qualifies = last_parameters[0].dtype is torch.float32 and last_group is None
    if not last_qualifies:
        contents.append(([], None))
    last_parameters, _ = contents.pop()
    last = Bucket(last_parameters, words, torch.float32)
    return [*(Bucket(content, group=group) for content, group in contents), last]


def _split(
    parameters: Iterable[torch.Tensor], groups: Mapping[int, dist.ProcessGroup], bucket_bytes: int
) -> list[tuple[list[torch.Tensor], dist.ProcessGroup | None]]:
    """Return each bucket's parameters and process group.  A bucket has one dtype and one group."""
    full: list[tuple[list[torch.Tensor], dist.ProcessGroup | None]] = []
    # For each (dtype, group), the bucket that is being filled, and its size so far.
    pending: dict[object, list[torch.Tensor]] = {}
    nbytes: dict[object, int] = {}
    for parameter in reversed([p for p in parameters if p.requires_grad]):
        group = groups.get(id(parameter))
        kind = parameter.dtype, group
        size = local_part(parameter).numel() * parameter.element_size()
        if pending.get(kind) and nbytes[kind] + size > bucket_bytes:
            full.append((pending.pop(kind), group))
        if kind not in pending:
            pending[kind] = []
            nbytes[kind] = 0
        pending[kind].append(parameter)
        nbytes[kind] += size
    return full + [(content, groups.get(id(content[0]))) for content in pending.values()]

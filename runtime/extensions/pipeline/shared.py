"""Keeps the copies of a parameter equal, if several ranks hold it.

Those are the replicas of a stage, the stages that share a tied embedding, and the two stages that
hold ``first`` or ``last`` under CheckFree+.  The copies start with one rank's values, and get the
sum of their gradients in every step.  Each rank's optimizer then makes the same update.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch import nn

from ftrain.runtime.state.tensors.sharding import local_part

_BUCKET_BYTES = 32 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class SharedParameters:
    """Parameters, or shards of them, that each of ``ranks`` holds and lists in the same order.

    Both methods are collectives of ``group``, which is None if ``ranks`` are all ranks.
    """

    ranks: tuple[int, ...]
    group: dist.ProcessGroup | None
    parameters: Sequence[nn.Parameter]

    @torch.no_grad()
    def broadcast(self) -> None:
        """Give every rank the first rank's values.  Called at set-up and after a rebuild."""
        for bucket in _buckets(self.parameters):
            shards = [local_part(parameter) for parameter in bucket]
            flat = torch.cat([tensor.reshape(-1) for tensor in shards])
            dist.broadcast(flat, self.ranks[0], self.group)
            for tensor, part in zip(shards, _unflatten(flat, shards), strict=True):
                tensor.copy_(part)

    @torch.no_grad()
    def sum_gradients(self) -> None:
        """Sum the gradients over the ranks.  A parameter that no rank used gets no gradient."""
        for bucket in _buckets([p for p in self.parameters if p.requires_grad]):
            dense = [_dense_gradient(p) for p in bucket]
            shards = [local_part(gradient) for gradient in dense]

            # One flag for each parameter follows the gradients, so that the same all-reduce counts
            # the ranks that used it.  A rank that used all needs neither a copy to its GPU nor the
            # counts, so it does not wait for the GPU.
            is_used = [p.grad is not None for p in bucket]
            if all(is_used):
                flags = shards[0].new_ones(len(is_used))
            else:
                flags = shards[0].new_tensor(is_used)
            flat = torch.cat([*(gradient.reshape(-1) for gradient in shards), flags])
            dist.all_reduce(flat, group=self.group)
            use_counts = is_used if all(is_used) else flat[-len(bucket) :].tolist()

            for tensor, part in zip(shards, _unflatten(flat, shards), strict=True):
                tensor.copy_(part)
            for parameter, gradient, uses in zip(bucket, dense, use_counts, strict=True):
                parameter.grad = gradient if uses else None


def _dense_gradient(parameter: nn.Parameter) -> torch.Tensor:
    """The parameter's gradient as a dense tensor; zeros if it has none."""
    if parameter.grad is None:
        return torch.zeros_like(parameter)
    return parameter.grad if parameter.grad.layout is torch.strided else parameter.grad.to_dense()


@contextmanager
def summing_gradients(shared: Sequence[SharedParameters]) -> Iterator[None]:
    """Sum over the ranks the gradients that are computed inside the ``with`` block.

    With gradient accumulation, those of earlier calls are summed already.  They are set aside
    meanwhile, and added at the end.
    """
    earlier = {p: p.grad for one in shared for p in one.parameters if p.grad is not None}
    for parameter in earlier:
        parameter.grad = None
    yield
    for one in shared:
        one.sum_gradients()
    for parameter, gradient in earlier.items():
        parameter.grad = gradient if parameter.grad is None else gradient.add_(parameter.grad)


def _buckets(parameters: Sequence[nn.Parameter]) -> Iterator[list[nn.Parameter]]:
    """Yield runs of parameters with one dtype and about ``_BUCKET_BYTES``, one per collective."""
    bucket: list[nn.Parameter] = []
    nbytes = 0
    for parameter in parameters:
        if bucket and (nbytes >= _BUCKET_BYTES or parameter.dtype != bucket[0].dtype):
            yield bucket
            bucket = []
            nbytes = 0
        bucket.append(parameter)
        nbytes += parameter.nbytes
    if bucket:
        yield bucket


def _unflatten(flat: torch.Tensor, bucket: Sequence[torch.Tensor]) -> Iterator[torch.Tensor]:
    """Yield consecutive views of ``flat`` in the shapes of the bucket's tensors."""
    start = 0
    for parameter in bucket:
        yield flat[start : start + parameter.numel()].view(parameter.shape)
        start += parameter.numel()

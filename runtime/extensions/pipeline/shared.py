"""Keeps parameters equal that several ranks hold: replicas of a stage, and tied embeddings."""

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
    """Parameters, or the shards of them, that these ranks hold in the same order."""

    ranks: tuple[int, ...]
    group: dist.ProcessGroup | None
    parameters: Sequence[nn.Parameter]

    @torch.no_grad()
    def broadcast(self) -> None:
        """Give every rank the values of the first."""
        for bucket in _buckets(self.parameters):
            own = [local_part(parameter) for parameter in bucket]
            flat = torch.cat([tensor.reshape(-1) for tensor in own])
            dist.broadcast(flat, self.ranks[0], self.group)
            for tensor, part in zip(own, _parts(flat, own), strict=True):
                tensor.copy_(part)

    @torch.no_grad()
    def sum_gradients(self) -> None:
        """Sum over the ranks.  A parameter that no rank used keeps no gradient."""
        for bucket in _buckets([p for p in self.parameters if p.requires_grad]):
            dense = [_dense_gradient(p) for p in bucket]
            own = [local_part(gradient) for gradient in dense]
            has = [p.grad is not None for p in bucket]
            # Only a rank with an unused parameter waits for its GPU, to learn who else used it.
            used = own[0].new_ones(len(has)) if all(has) else own[0].new_tensor(has)
            flat = torch.cat([*(gradient.reshape(-1) for gradient in own), used])
            dist.all_reduce(flat, group=self.group)
            users = has if all(has) else flat[-len(bucket) :].tolist()
            for tensor, part in zip(own, _parts(flat, own), strict=True):
                tensor.copy_(part)
            for parameter, gradient, n in zip(bucket, dense, users, strict=True):
                parameter.grad = gradient if n else None


def _dense_gradient(parameter: nn.Parameter) -> torch.Tensor:
    if parameter.grad is None:
        return torch.zeros_like(parameter)
    return parameter.grad if parameter.grad.layout is torch.strided else parameter.grad.to_dense()


@contextmanager
def summing_gradients(shared: Sequence[SharedParameters]) -> Iterator[None]:
    """Sum the gradients that the block computes.  Earlier ones are summed already."""
    earlier = {p: p.grad for one in shared for p in one.parameters if p.grad is not None}
    for parameter in earlier:
        parameter.grad = None
    yield
    for one in shared:
        one.sum_gradients()
    for parameter, gradient in earlier.items():
        parameter.grad = gradient if parameter.grad is None else gradient.add_(parameter.grad)


def _buckets(parameters: Sequence[nn.Parameter]) -> Iterator[list[nn.Parameter]]:
    bucket: list[nn.Parameter] = []
    nbytes = 0
    for parameter in parameters:
        if bucket and (nbytes >= _BUCKET_BYTES or parameter.dtype != bucket[0].dtype):
            yield bucket
            bucket, nbytes = [], 0
        bucket.append(parameter)
        nbytes += parameter.nbytes
    if bucket:
        yield bucket


def _parts(flat: torch.Tensor, bucket: Sequence[torch.Tensor]) -> Iterator[torch.Tensor]:
    start = 0
    for parameter in bucket:
        yield flat[start : start + parameter.numel()].view(parameter.shape)
        start += parameter.numel()

"""The arithmetic of CheckFree (arXiv 2506.15461), free of any communication."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

import torch

from ftrain.runtime.state.tensors.sharding import local_part


def gradient_norm(parameters: Iterable[torch.Tensor]) -> float:
    """The L2 norm of all gradients of ``parameters`` together."""
    return float(gradient_norm_on(parameters, torch.device("cpu")))


def gradient_norm_on(parameters: Iterable[torch.Tensor], device: torch.device) -> torch.Tensor:
    """Return the gradients' L2 norm as a float64 scalar on ``device``, without waiting for a GPU.

    Only the local shard of a DTensor counts.
    """
    norms = [
        torch.linalg.vector_norm(
            local_part(p.grad), dtype=torch.promote_types(p.grad.dtype, torch.float32)
        )
        for p in parameters
        if p.grad is not None
    ]
    if not norms:
        return torch.zeros((), dtype=torch.float64, device=device)
    total: torch.Tensor = torch.stack(norms).double().norm()
    return total.to(device)


def neighbour_weights(norms: Sequence[float], power: float) -> list[float]:
    """Return the neighbours' weights in the average, in proportion to ``norm ** power``.

    The weights add up to 1.  They are equal if any gradient norm is zero or not finite.
    """
    if not all(0 < norm < math.inf for norm in norms):
        return [1 / len(norms)] * len(norms)
    # Dividing by the largest norm first keeps the power from overflowing.
    raised = [math.pow(norm / max(norms), power) for norm in norms]
    return [value / sum(raised) for value in raised]


@torch.no_grad()
def average_into(
    target: torch.Tensor, sources: Sequence[torch.Tensor], weights: Sequence[float]
) -> None:
    """Overwrite ``target`` with the weighted sum of ``sources``, computed in float32 or wider."""
    wide = torch.promote_types(target.dtype, torch.float32)
    total = sources[0].to(wide) * weights[0]
    for source, weight in zip(sources[1:], weights[1:], strict=True):
        total.add_(source, alpha=weight)
    target.copy_(total)


def swapped_order(stages: int) -> list[int]:
    """The order in which CheckFree+ runs the stages for half of the micro-batches."""
    return [1, 0, *range(2, stages - 2), stages - 1, stages - 2]

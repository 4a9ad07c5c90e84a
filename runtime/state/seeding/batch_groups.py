"""The ranks that share a batch, such as those of a tensor-parallel group."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec
import torch

from ftrain.runtime.state.tensors.sharding import is_dtensor


class BatchGroup(msgspec.Struct, frozen=True):
    """One rank's group.  Under plain data parallelism each rank is a group of its own."""

    number: int  # the data-parallel rank
    size: int = 1
    stride: int = 1  # between the numbers of its ranks

    @property
    def kind(self) -> tuple[int, int]:
        """The kind of layout, equal on all ranks.  While it stays, each rank keeps its role."""
        return self.size, self.stride


def batch_group_of(models: Iterable[torch.nn.Module], rank: int, world_size: int) -> BatchGroup:
    """The group by the parameters' device meshes: their dimensions that FSDP2 has not added."""
    data_parallel = 1
    candidates: list[list[int]] = []
    for mesh, data_dimensions in dict.fromkeys(_meshes(models)):
        if (coordinate := mesh.get_coordinate()) is None:
            continue
        data_parallel = max(data_parallel, math.prod(mesh.shape[:data_dimensions]))
        ranks = mesh.mesh[tuple(coordinate[:data_dimensions])]
        candidates.append(sorted(ranks.reshape(-1).tolist()))
    # The ranks of an expert-parallel dimension read different batches, and FSDP2 shards the other
    # parameters over them too.
    fitting = [ranks for ranks in candidates if 1 < len(ranks) <= world_size // data_parallel]
    if not fitting:
        return BatchGroup(rank)
    ranks = min(fitting, key=len)
    size = len(ranks)
    stride = ranks[1] - ranks[0]
    return BatchGroup(rank // (size * stride) * stride + rank % stride, size, stride)


def _meshes(models: Iterable[torch.nn.Module]) -> Iterator[tuple[Any, int]]:
    """Each DTensor parameter's mesh, and how many of its first dimensions are data-parallel."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    for model in models:
        units = [one for one in model.modules() if fsdp and isinstance(one, fsdp.FSDPModule)]
        inside = {id(part) for unit in units for part in unit.modules()}
        for module in model.modules():
            for parameter in module.parameters(recurse=False):
                if not is_dtensor(parameter):
                    continue
                mesh = parameter.device_mesh
                if id(module) not in inside:
                    yield mesh, mesh.ndim - 1
                else:  # HSDP replicates over one dimension, and shards over the next
                    is_hybrid = parameter.placements[0].is_replicate()
                    yield mesh, min(mesh.ndim, 1 + is_hybrid)

"""FSDP2 inside a stage: what is supported, and how it is set up."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import nn

from ftrain.runtime.extensions.pipeline.partition import Partition, within
from ftrain.runtime.state.tensors.sharding import is_dtensor, local_part

ADVICE = (
    "pass Pipeline(shard=True), or call fully_shard(..., mesh=pipeline.mesh) on the stage's blocks "
    "and then on pipeline.module"
)


def is_unit(module: nn.Module) -> bool:
    """Whether ``fully_shard`` was applied to this module."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    return fsdp is not None and isinstance(module, fsdp.FSDPModule)


def units_in(module: nn.Module) -> list[Any]:
    """The modules to which ``fully_shard`` was applied."""
    return list(filter(is_unit, module.modules()))


def sum_gradients(units: Sequence[Any]) -> None:
    """Make FSDP2 add the replicas' gradients: the loss is already divided by their number."""
    for unit in units:
        unit.set_gradient_divide_factor(1.0)
        unit.set_force_sum_reduction_for_comms(True)  # gloo has no scaled sum


def problems(
    module: nn.Module, partition: Partition, ranks: range, device: torch.device
) -> Iterator[str]:
    """What is unsupported in the sharding of a stage that runs on ``ranks``."""
    units = [path for path, one in module.named_modules() if is_unit(one)]
    for path in filter(None, units):
        if not within(path, partition.units):
            yield f"fully_shard was applied to {path}, which the pipeline never calls: {ADVICE}"
    for name, parameter in module.named_parameters():
        if not is_dtensor(parameter):
            continue
        *outer, inner = parameter.placements
        managed = "" in units or within(name, units)
        found = sorted(parameter.device_mesh.mesh.flatten().tolist())
        if not managed or inner.is_partial() or not all(one.is_replicate() for one in outer):
            yield (
                f"{name} is sharded, but not by FSDP2 within its stage, and a Pipeline has no "
                f"tensor parallelism: {ADVICE}"
            )
        elif found != list(ranks):
            yield (
                f"{name} is sharded over ranks {found}, and its stage runs on ranks "
                f"{list(ranks)}: {ADVICE}"
            )
        elif local_part(parameter).device.type != device.type:
            yield f"{name} is not on {device}: a Pipeline does not support FSDP2's CPU offloading"
    tensors = dict(module.named_parameters(remove_duplicate=False))
    for name, tensor in tensors.items():
        first = partition.first_name.get(name, name)
        if (other := tensors.get(first, tensor)) is not tensor and (
            is_dtensor(tensor) or is_dtensor(other)
        ):
            yield (
                f"fully_shard has untied {first} and {name}: leave both to "
                "fully_shard(pipeline.module, mesh=pipeline.mesh)"
            )


def layouts(module: nn.Module, ranks: range) -> dict[str, str]:
    """For each sharded parameter, a text that is equal on ranks whose shards correspond."""
    return {
        name: f"{p.placements} on {((p.device_mesh.mesh - ranks.start) // ranks.step).tolist()}"
        for name, p in module.named_parameters(remove_duplicate=False)
        if is_dtensor(p)
    }


def difference(
    found: Sequence[Sequence[Mapping[str, str]]], partition: Partition, *, checkfree: bool
) -> str:
    """What has to be sharded alike and is not; ``found``: :func:`layouts` by stage and replica."""
    for stage, replicas in enumerate(found):
        if any(one != replicas[0] for one in replicas):
            return f"the replicas of stage {stage} are sharded differently: {ADVICE}"
    for name, stages in partition.stages_of.items():
        if len({found[stage][0].get(name) for stage in stages}) > 1:
            return f"{name} is sharded differently on stages {sorted(stages)}: {ADVICE}"
    blocks = [
        {
            (index, name.removeprefix(path)): layout
            for index, path in enumerate(paths)
            for name, layout in replicas[0].items()
            if within(name, [path])
        }
        for paths, replicas in zip(partition.blocks, found, strict=True)
    ]
    if checkfree and any(one != blocks[0] for one in blocks):
        return f"CheckFree averages shards, so all stages' blocks must be sharded alike: {ADVICE}"
    return ""

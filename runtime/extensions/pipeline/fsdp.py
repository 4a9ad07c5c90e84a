"""Checks and sets up FSDP2 inside a stage, for ``Pipeline.fix_sharding``.

A stage may be sharded over its own replicas, and in no other way.  In this file, a *unit* is a
module to which ``fully_shard`` was applied.
"""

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
    """Yield an error message for each unsupported sharding in the stage that runs on ``ranks``."""
    # The path of the stage's root module is "".
    units = [path for path, submodule in module.named_modules() if is_unit(submodule)]
    for path in filter(None, units):
        if not within(path, partition.units):
            yield f"fully_shard was applied to {path}, which the pipeline never calls: {ADVICE}"
    for name, parameter in module.named_parameters():
        if not is_dtensor(parameter):
            continue
        # FSDP2 shards along the mesh's last dimension, and HSDP replicates along the one before.
        *outer, inner = parameter.placements
        managed = "" in units or within(name, units)
        mesh_ranks = sorted(parameter.device_mesh.mesh.flatten().tolist())
        if not managed or inner.is_partial() or not all(p.is_replicate() for p in outer):
            yield (
                f"{name} is sharded, but not by FSDP2 within its stage, and a Pipeline has no "
                f"tensor parallelism: {ADVICE}"
            )
        elif mesh_ranks != list(ranks):
            yield (
                f"{name} is sharded over ranks {mesh_ranks}, and its stage runs on ranks "
                f"{list(ranks)}: {ADVICE}"
            )
        elif local_part(parameter).device.type != device.type:
            yield f"{name} is not on {device}: a Pipeline does not support FSDP2's CPU offloading"

    # Sharding the modules of a tied parameter separately gives each of them its own copy.
    tensors = dict(module.named_parameters(remove_duplicate=False))
    for name, tensor in tensors.items():
        first = partition.first_name.get(name, name)
        tied = tensors.get(first, tensor)
        if tied is not tensor and (is_dtensor(tensor) or is_dtensor(tied)):
            yield (
                f"fully_shard has untied {first} and {name}: leave both to "
                "fully_shard(pipeline.module, mesh=pipeline.mesh)"
            )


def layouts(module: nn.Module, ranks: range) -> dict[str, str]:
    """Describe how each sharded parameter is sharded, as a text that ranks can compare.

    The mesh is given in replica numbers instead of ranks, so that stages can be compared too.
    """
    return {
        name: f"{p.placements} on {((p.device_mesh.mesh - ranks.start) // ranks.step).tolist()}"
        for name, p in module.named_parameters(remove_duplicate=False)
        if is_dtensor(p)
    }


def difference(
    found: Sequence[Sequence[Mapping[str, str]]], partition: Partition, *, checkfree: bool
) -> str:
    """Return an error message if ranks that must be sharded alike are not; otherwise "".

    Those are the replicas of a stage, the stages that share a parameter, and under CheckFree the
    blocks of all stages.  ``found`` has each rank's :func:`layouts`, by stage and replica.
    """
    for stage, replicas in enumerate(found):
        if any(replica != replicas[0] for replica in replicas):
            return f"the replicas of stage {stage} are sharded differently: {ADVICE}"
    for name, stages in partition.stages_of.items():
        if len({found[stage][0].get(name) for stage in stages}) > 1:
            return f"{name} is sharded differently on stages {sorted(stages)}: {ADVICE}"
    # Key each stage's layouts by the block's index within the stage, and the name in the block.
    blocks = [
        {
            (index, name.removeprefix(path)): layout
            for index, path in enumerate(paths)
            for name, layout in replicas[0].items()
            if within(name, [path])
        }
        for paths, replicas in zip(partition.blocks, found, strict=True)
    ]
    if checkfree and any(of_stage != blocks[0] for of_stage in blocks):
        return f"CheckFree averages shards, so all stages' blocks must be sharded alike: {ADVICE}"
    return ""

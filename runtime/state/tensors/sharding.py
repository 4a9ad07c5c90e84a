"""This rank's place among the ranks, and which ranks hold which bytes in common."""

from __future__ import annotations

import sys
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, TypeGuard

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from ftrain.checkpoint.boxes import Placement
from ftrain.checkpoint.protocol.rank_sets import key_of as key_of
from ftrain.checkpoint.protocol.rank_sets import ranks_of as ranks_of
from ftrain.comms.protocol.messages import Share
from ftrain.runtime.state.tensors.fsdp1 import reshard_fsdp1
from ftrain.runtime.state.tensors.strided import is_strided, strided_shard

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor

DECLARATION = "state_is_replicated"  # of an optimizer or DDP module: it overrides ftrain's rules
# A part's place: the whole tensor's name and shape, its origin in that, its first element in the
# rank's tensor, and its shape.
PartPlace = tuple[str, list[int], list[int], int, list[int]]
_PLAIN = frozenset({torch.Tensor, torch.nn.Parameter})


@dataclass(frozen=True, slots=True)
class GroupView:
    """A rank's place in its replica group."""

    rank: int
    world_size: int
    node: int
    local_ranks: tuple[int, ...]  # global ranks on this node

    def share(self, key: str) -> Share:
        """This rank's part of what the ranks in ``key`` hold in common, on this node."""
        members = sorted(set(self.local_ranks).intersection(ranks_of(key)))
        return Share(key, self.node, members.index(self.rank), len(members))


class ModelPart(torch.nn.Module, ABC):
    """A module that holds a part of a larger model, such as a pipeline stage."""

    @abstractmethod
    def holders(self) -> Iterable[tuple[torch.Tensor, Collection[int]]]:
        """Each parameter, with the ranks on which it is equal; for a DTensor, its local shard."""

    def owners(self, parameter: torch.Tensor) -> Collection[int]:
        """The ranks that hold any shard of a DTensor."""
        return parameter.device_mesh.mesh.flatten().tolist() if is_dtensor(parameter) else ()

    def whole_model(self) -> torch.nn.Module:
        """The module whose class and configuration an export describes."""
        return self

    def description(self) -> dict[str, Any]:
        """Further entries for exports; see runtime/state/models/description.py."""
        return {}

    def held_elsewhere(self, name: str) -> bool:
        """Whether the model has a tensor or module of this name on other ranks only."""
        return False


def is_dtensor(tensor: torch.Tensor) -> TypeGuard[DTensor]:
    """Whether it is a DTensor.  Avoids the 0.7 s import, which any DTensor's creator has done."""
    if type(tensor) in _PLAIN:
        return False
    module = sys.modules.get("torch.distributed.tensor")
    return module is not None and isinstance(tensor, module.DTensor)


def local_part(tensor: torch.Tensor) -> torch.Tensor:
    """The plain tensor on this rank behind a parameter or moment (a DTensor's local shard)."""
    tensor = tensor.detach()
    if is_dtensor(tensor):
        local: torch.Tensor = tensor.to_local()
        return local
    return tensor


def dtensor_holding(tensor: DTensor, world_size: int) -> Holding:
    """What this rank's shard is, and which ranks have the same one, by placement.

    A tensor whose mesh has not all ranks may be another one elsewhere, as a plain one may.
    """
    if any(placement.is_partial() for placement in tensor.placements):
        key = key_of([dist.get_rank()])
        return Holding(key, Placement.whole(tuple(local_part(tensor).shape), key))
    mesh = tensor.device_mesh
    owner = "" if mesh.size() == world_size else key_of(mesh.mesh.reshape(-1).tolist())
    return Holding(_dtensor_key(tensor), replace(_shard_place(tensor), owner=owner))


def _shard_place(tensor: DTensor) -> Placement:
    mesh = tensor.device_mesh
    coordinate = mesh.get_coordinate()
    if coordinate is not None and any(map(is_strided, tensor.placements)):
        shape, place = strided_shard(tuple(tensor.shape), tensor.placements, mesh.shape, coordinate)
        # ``DTensor.from_local`` accepts a shard of any shape, which the skips would not fit.
        if shape == tensor._local_tensor.shape:
            return place
    return one_box_place(tensor)


def shard_shape(shape: tuple[int, ...], mesh: Any, placements: Sequence[Any]) -> tuple[int, ...]:
    """The shape of this rank's shard of a DTensor."""
    from torch.distributed.tensor._utils import compute_local_shape_and_global_offset

    coordinate = mesh.get_coordinate()
    if coordinate is not None and any(map(is_strided, placements)):
        return strided_shard(shape, placements, mesh.shape, coordinate)[0]
    return tuple(compute_local_shape_and_global_offset(shape, mesh, placements)[0])


def one_box_place(tensor: DTensor) -> Placement:
    """The place of this rank's shard if that is one box, as torch computes it."""
    from torch.distributed.tensor._utils import compute_local_shape_and_global_offset

    shape = tuple(tensor.shape)
    _, origin = compute_local_shape_and_global_offset(shape, tensor.device_mesh, tensor.placements)
    return Placement(shape, tuple(origin) or (0,) * len(shape))


def _dtensor_key(tensor: DTensor) -> str:
    """The ranks whose local shard equals this rank's."""
    mesh = tensor.device_mesh
    coordinate = mesh.get_coordinate()
    if coordinate is None:
        return key_of([dist.get_rank()])
    index = tuple(
        slice(None) if placement.is_replicate() else coordinate[dim]
        for dim, placement in enumerate(tensor.placements)
    )
    return key_of(int(rank) for rank in mesh.mesh[index].reshape(-1).tolist())


@dataclass(frozen=True, slots=True)
class Holding:
    """Which ranks hold the same bytes of a tensor, and what part of the job's tensor they are."""

    key: str
    place: Placement

    @staticmethod
    def of_plain(tensor: torch.Tensor, ranks: Collection[int], world_size: int) -> Holding:
        """The holding of a tensor of which each of ``ranks`` has a full copy.  Other ranks, such as
        other pipeline stages, may have a different tensor of the same name."""
        key = key_of(ranks)
        owner = "" if len(ranks) == world_size else key
        return Holding(key, Placement.whole(tuple(tensor.shape), owner))


def holdings(
    models: Iterable[torch.nn.Module], rank: int, world_size: int, *, ddp_differs: bool = False
) -> dict[int, Holding]:
    """The :class:`Holding` of each parameter, by ``id()``.  DTensors go by their placements, DDP's
    parameters by its process group (unless ``ddp_differs``), and the rest are this rank's own."""
    found: dict[int, Holding] = {}
    for model in models:
        for parameter in model.parameters():
            found[id(parameter)] = (
                dtensor_holding(parameter, world_size)
                if is_dtensor(parameter)
                else Holding.of_plain(parameter, [rank], world_size)
            )
    for model in models:
        for module in model.modules():
            if isinstance(module, ModelPart):
                for tensor, holders in module.holders():
                    found[id(tensor)] = _part_holding(module, tensor, holders, world_size)
            if isinstance(module, DistributedDataParallel):
                if ddp_differs or _trains_locally(module):
                    continue
                ranks = dist.get_process_group_ranks(module.process_group)
                ignored = module.parameters_to_ignore
                for name, parameter in module.module.named_parameters():
                    if name not in ignored and not is_dtensor(parameter):
                        found[id(parameter)] = Holding.of_plain(parameter, ranks, world_size)
    return found


def _part_holding(
    part: ModelPart, tensor: torch.Tensor, holders: Collection[int], world_size: int
) -> Holding:
    if not is_dtensor(tensor):
        return Holding.of_plain(tensor, holders, world_size)
    owner = Holding.of_plain(tensor, part.owners(tensor), world_size).place.owner
    return Holding(key_of(holders), replace(dtensor_holding(tensor, world_size).place, owner=owner))


def declared_replicated(module: Any) -> bool | None:
    """What the script says of a DDP module, or of the model inside it; None: nothing."""
    declared = vars(module).get(DECLARATION, vars(module.module).get(DECLARATION))
    return None if declared is None else bool(declared)


def _trains_locally(module: Any) -> bool:
    """Whether a DDP module's parameters drift apart, as under the post-local SGD hook."""
    if (declared := declared_replicated(module)) is not None:
        return not declared
    return any(hasattr(state, "start_localSGD_iter") for _, state in module._comm_hooks)


def moment_holding(
    parameter: torch.Tensor, holding: Holding, value: torch.Tensor, world_size: int, own: str = ""
) -> Holding:
    """The holding of the optimizer state ``value`` of a parameter whose holding is ``holding``.

    ``own``: this rank's key, if each rank keeps the state of other parameters (ZeRO-1).
    """
    if is_dtensor(value):
        alike = is_dtensor(parameter) and all(
            getattr(value, name) == getattr(parameter, name)
            for name in ("shape", "placements", "device_mesh")
        )
        return holding if alike else dtensor_holding(value, world_size)
    if is_dtensor(parameter):
        if value.shape == local_part(parameter).shape:
            return holding
        # Step counts and the like are equal wherever the parameter is; the rest is the shard's own.
        owner = holding.place.owner if value.numel() == 1 else holding.key
        return Holding(holding.key, Placement.whole(tuple(value.shape), owner))
    place = Placement.whole(tuple(value.shape), holding.place.owner)
    return Holding(own or holding.key, place)


def reshard(models: Collection[torch.nn.Module]) -> None:
    """Make FSDP modules drop the gathered parameters that an evaluation may have left."""
    reshard_fsdp1(models)
    if (fsdp := sys.modules.get("torch.distributed.fsdp")) is not None:
        for module in (module for model in models for module in model.modules()):
            if isinstance(module, fsdp.FSDPModule):
                module.reshard()

"""The master weights and optimizer state of a DeepSpeed optimizer, cut by model parameter.

DeepSpeed flattens each parameter group and gives every rank a partition of it.  A snapshot holds
views of those partitions, each placed in its flattened parameter, so it does not depend on the
number of ranks or on DeepSpeed's padding.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

from ftrain.checkpoint.boxes import Placement
from ftrain.checkpoint.tensors import StateTensor
from ftrain.comms.errors import RestoreLimitError, SessionError, StateError
from ftrain.runtime.state.tensors.sharding import key_of

_MASTER = "master"


@dataclass(frozen=True, slots=True)
class Fragment:
    """``count`` elements of a flattened parameter from ``start``, at ``offset`` in a partition."""

    parameter: torch.Tensor
    start: int
    count: int
    offset: int


@dataclass(frozen=True, slots=True)
class Partition:
    """A tensor that the inner optimizer updates, and the parameters that it is cut from.

    Args:
        fragments: one for each parameter; empty if all of it is on other ranks.
        flat: False: ``master`` is a copy of one parameter, in its shape.
        aliased: the parameters' own memory is the master.
    """

    master: torch.Tensor
    fragments: tuple[Fragment, ...]
    flat: bool = True
    aliased: bool = False

    def view(self, tensor: torch.Tensor, fragment: Fragment) -> torch.Tensor:
        """A fragment's elements of the master, or of optimizer state in the master's shape."""
        tensor = tensor.detach()
        return tensor.narrow(0, fragment.offset, fragment.count) if self.flat else tensor


def shard_of(parameter: Any) -> Fragment:
    """The part of a ZeRO-3 parameter that this rank's ``ds_tensor`` holds, without the padding."""
    size = parameter.ds_tensor.ds_numel
    start = min(size * dist.get_rank(parameter.ds_process_group), parameter.ds_numel)
    return Fragment(parameter, start, min(size, parameter.ds_numel - start), 0)


def full_shape(parameter: torch.Tensor) -> tuple[int, ...]:
    """The shape of a parameter, also while ZeRO-3 has released it."""
    return tuple(getattr(parameter, "ds_shape", parameter.shape))


class PartitionedOptimizer:
    """The state of one of DeepSpeed's optimizer wrappers, under the name ``name``."""

    def __init__(self, name: str, engine: Any, names: Mapping[int, str]) -> None:
        """``names``: of the parameters in a snapshot, by ``id``."""
        self.name = name
        self._wrapper = engine.optimizer
        self._stage = int(engine.zero_optimization_stage())
        self._partitions = list(_partitions(self._wrapper))
        self._ranks = dist.get_world_size()
        self._share = key_of([dist.get_rank()] if self._stage else range(self._ranks))
        if not names.keys() >= self.trained():
            raise SessionError(
                f"{name} trains a parameter that is not in its engine's model: make it a parameter "
                "of that model"
            )
        self._names = names

    @property
    def inner(self) -> torch.optim.Optimizer:
        """The torch optimizer that steps on the partitions."""
        found: torch.optim.Optimizer = self._wrapper.optimizer
        return found

    def trained(self) -> set[int]:
        """``id()`` of each model parameter that it updates."""
        return {id(one.parameter) for part in self._partitions for one in part.fragments}

    # ---- capture

    def flat_tensors(self) -> list[torch.Tensor]:
        """The tensors that :meth:`tensors` are views of."""
        return [tensor for part in self._partitions for tensor in self._elementwise(part).values()]

    def tensors(self) -> Iterator[StateTensor]:
        """This rank's part of each parameter's master weights and optimizer state."""
        for part in self._partitions:
            elementwise = self._elementwise(part)
            for fragment in (one for one in part.fragments if one.count):
                shape = full_shape(fragment.parameter)
                place = Placement.whole(shape)
                if part.flat:
                    place = Placement((torch.Size(shape).numel(),), (fragment.start,))
                for key, tensor in elementwise.items():
                    name = f"{self.name}/{self._names[id(fragment.parameter)]}/{key}"
                    yield StateTensor(name, part.view(tensor, fragment), self._share, place)

    def skeleton(self) -> dict[str, Any]:
        """What changes only together with :meth:`tensors`."""
        groups: list[list[str]] = [[] for _ in self.inner.param_groups]
        for number, part in enumerate(self._partitions):
            groups[self._group_of(number)] += self._members(part)
        partitions = [
            {
                "params": self._members(part),
                "dtypes": {key: t.dtype for key, t in self._elementwise(part).items()},
            }
            for part in self._partitions
        ]
        return {
            "stage": self._stage,
            "ranks": self._ranks,
            "groups": groups,
            "partitions": partitions,
        }

    def values(self) -> list[dict[str, Any]]:
        """For each partition, the optimizer state that is not per element, such as step counts."""
        return [
            {k: v for k, v in self._state(part).items() if not _is_elementwise(v, part)}
            for part in self._partitions
        ]

    # ---- restore

    def fixed_key(self, values: Sequence[Mapping[str, Any]]) -> str:
        """The key of an entry of :meth:`values` that fits only these partitions; else ""."""
        shaped = (k for one in values for k, v in one.items() if getattr(v, "ndim", 0))
        return next(shaped, "") if self._stage else ""

    def require_fit(self, skeleton: Mapping[str, Any], values: Sequence[Mapping[str, Any]]) -> None:
        """Raise StateError unless the saved state can be loaded here."""
        stages = {skeleton["stage"], self._stage}
        if len(stages) > 1 and stages != {1, 2}:
            raise RestoreLimitError(
                f"the saved run used ZeRO stage {skeleton['stage']} and this script uses stage "
                f"{self._stage}: keep the stage, or export the weights and import them into a new "
                "run"
            )
        mine = self.skeleton()
        if skeleton["groups"] != mine["groups"]:
            raise StateError(
                f"{self.name} has other parameters or groups here than in the saved run: use "
                "another run directory for another model"
            )
        members = [[part["params"] for part in one["partitions"]] for one in (skeleton, mine)]
        same_cut = members[0] == members[1] and skeleton["ranks"] == self._ranks
        if not same_cut and (key := self.fixed_key(values)):
            raise RestoreLimitError(
                f"{self.name}'s state {key!r} can't be partitioned anew: launch with "
                f"{skeleton['ranks']} ranks and the same DeepSpeed configuration"
            )

    def load(self, skeleton: Mapping[str, Any], values: Sequence[Mapping[str, Any]]) -> None:
        """Create the optimizer state; its elements are filled through :meth:`tensors`."""
        saved = {
            name: (part["dtypes"], own)
            for part, own in zip(skeleton["partitions"], values, strict=True)
            for name in part["params"]
        }
        self.inner.state.clear()
        for part in self._partitions:
            dtypes, own = saved[self._members(part)[0]]
            # Several partitions may take one saved step count, which optimizers change in place.
            state = {k: v.clone() if isinstance(v, torch.Tensor) else v for k, v in own.items()}
            for key in (key for key in dtypes if key != _MASTER):
                state[key] = torch.zeros_like(part.master, dtype=dtypes[key])  # padding stays 0
            if state:
                self.inner.state[part.master] = state

    def link_state(self) -> None:
        """Point DeepSpeed's ``safe_get_full_optimizer_state`` at the loaded state."""
        if self.inner.state and hasattr(self._wrapper, "_hp_optimizer_states_linked"):
            self._wrapper._hp_optimizer_states_linked = False
            self._wrapper._lazy_init_hp_params_optimizer_state()

    def refresh_masters(self) -> None:
        """Copy the model's parameters into the master weights."""
        for part in self._partitions:
            for fragment in part.fragments:
                parameter: Any = fragment.parameter
                if hasattr(parameter, "ds_tensor"):
                    source = parameter.ds_tensor[: fragment.count]
                elif part.flat:
                    source = parameter.reshape(-1).narrow(0, fragment.start, fragment.count)
                else:
                    source = parameter
                part.view(part.master, fragment).copy_(source.detach())

    # ---- details

    def _state(self, part: Partition) -> Mapping[str, Any]:
        state: Mapping[str, Any] = self.inner.state.get(part.master, {})
        return state

    def _elementwise(self, part: Partition) -> dict[str, torch.Tensor]:
        found = {k: v for k, v in self._state(part).items() if _is_elementwise(v, part)}
        return found if part.aliased else {_MASTER: part.master, **found}

    def _members(self, part: Partition) -> list[str]:
        return [self._names[id(fragment.parameter)] for fragment in part.fragments]

    def _group_of(self, number: int) -> int:
        if self._stage == 3:  # its groups are empty between steps
            return int(self._wrapper.sub_group_to_group_id[number])
        master, groups = self._partitions[number].master, self.inner.param_groups
        return next(n for n, one in enumerate(groups) if id(master) in map(id, one["params"]))


def _is_elementwise(value: Any, part: Partition) -> bool:
    return isinstance(value, torch.Tensor) and value.dim() > 0 and value.shape == part.master.shape


def _partitions(wrapper: Any) -> Iterator[Partition]:
    match type(wrapper).__name__:
        case "DeepSpeedZeroOptimizer_Stage3":
            yield from map(
                _stage3_partition,
                wrapper.fp16_groups,
                wrapper.fp32_partitioned_groups_flat,
                strict=False,
            )
        case "DeepSpeedZeroOptimizer":
            masters = wrapper.single_partition_of_fp32_groups
            yield from map(
                _flat_partition,
                wrapper.bit16_groups,
                wrapper.bit16_groups_flat,
                masters,
                strict=False,
            )
        case "BF16_Optimizer":
            masters = wrapper.fp32_groups_flat_partition
            yield from map(
                _flat_partition,
                wrapper.bf16_groups,
                wrapper.bf16_groups_flat,
                masters,
                strict=False,
            )
        case "FP16_Optimizer":
            masters = wrapper.fp32_groups_flat
            yield from map(
                _flat_partition,
                wrapper.fp16_groups,
                wrapper.fp16_groups_flat,
                masters,
                strict=False,
            )
        case _:
            for group, masters in zip(wrapper.fp16_groups, wrapper.fp32_groups, strict=True):
                for parameter, master in zip(group, masters, strict=True):
                    fragment = Fragment(parameter, 0, parameter.numel(), 0)
                    yield Partition(master, (fragment,), flat=False)


def _stage3_partition(parameters: Sequence[Any], master: torch.Tensor) -> Partition:
    """The master is this rank's shards, one after the other."""
    fragments, offset = [], 0
    for parameter in parameters:
        shard = shard_of(parameter)
        fragments.append(Fragment(parameter, shard.start, shard.count, offset))
        offset += parameter.ds_tensor.ds_numel
    aliased = master.data_ptr() == parameters[0].ds_tensor.data_ptr()
    return Partition(master, tuple(fragments), aliased=aliased)


def _flat_partition(
    parameters: Sequence[torch.Tensor], flat: torch.Tensor, master: torch.Tensor
) -> Partition:
    """The parameters are views of ``flat``, and the master copies it or one rank's part."""
    first = 0 if master.numel() == flat.numel() else dist.get_rank() * master.numel()
    fragments = []
    for parameter in parameters:
        at = (parameter.data_ptr() - flat.data_ptr()) // flat.element_size()
        if not 0 <= at <= flat.numel() - parameter.numel():
            raise SessionError(
                "a parameter was moved or converted after deepspeed.initialize, so DeepSpeed no "
                "longer updates it: do that before"
            )
        start, stop = max(at, first), min(at + parameter.numel(), first + master.numel())
        if start < stop:
            fragments.append(Fragment(parameter, start - at, stop - start, start - first))
        else:
            fragments.append(Fragment(parameter, 0, 0, 0))
    return Partition(master, tuple(fragments))

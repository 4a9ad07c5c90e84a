"""The master weights and state of a Megatron optimizer, cut by model parameter.

The distributed optimizer's ``state_dict()`` has neither.  A snapshot holds views of the live
tensors, each placed in its flattened parameter, so it does not depend on the data-parallel size.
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
from ftrain.runtime.integrations.megatron import is_a
from ftrain.runtime.integrations.megatron.layout import ModelChunks, unsupported
from ftrain.runtime.state.optimizers.loss_scale import ScaledUpdate
from ftrain.runtime.state.optimizers.step_hooks import StepHooks
from ftrain.runtime.state.tensors.sharding import Holding, key_of

_MASTER = "master"
_KNOWN = ("DistributedOptimizer", "Float16OptimizerWithFloat16Params", "FP32Optimizer")
_REFUSED = {
    "optimizer_cpu_offload": "the optimizer offloaded to the CPU",
    "use_precision_aware_optimizer": "the precision-aware optimizer",
}


@dataclass(frozen=True, slots=True)
class Slice:
    """The elements of a flattened parameter from ``start`` on, which ``inner`` updates in ``main``.

    Args:
        holders: the ranks that have this slice.
        whole: ranks whose slices make up one copy of the parameter.
    """

    parameter: torch.Tensor
    main: torch.Tensor
    start: int
    inner: torch.optim.Optimizer
    holders: Sequence[int]
    whole: Sequence[int]

    def holding(self, *, differs: bool) -> Holding:
        """The slice's holders and placement; ``differs``: the holders' values are not the same."""
        shape = (self.parameter.numel(),)
        if differs and len(self.holders) > 1:
            place = Placement(shape, (self.start,), key_of(self.whole))
            return Holding(key_of([dist.get_rank()]), place)
        return Holding(key_of(self.holders), Placement(shape, (self.start,)))

    def elementwise(self) -> dict[str, torch.Tensor]:
        """The tensors with one element for each of the slice's."""
        found = {key: one for key, one in self._state.items() if self._is_elementwise(one)}
        # Parameters in float32 are their own master weights.
        return found if self.main.dtype is self.parameter.dtype else {_MASTER: self.main, **found}

    def values(self) -> dict[str, Any]:
        """The rest of its state, such as the step count."""
        return {key: one for key, one in self._state.items() if not self._is_elementwise(one)}

    @property
    def _state(self) -> Mapping[str, Any]:
        state: Mapping[str, Any] = self.inner.state.get(self.main, {})
        return state

    def _is_elementwise(self, value: Any) -> bool:
        return (
            isinstance(value, torch.Tensor) and value.dim() > 0 and value.shape == self.main.shape
        )


class _ScaledStepHooks(StepHooks):
    def __init__(self, scalers: Sequence[Any]) -> None:
        super().__init__()
        self._scalers = scalers

    def scaled_update(self) -> ScaledUpdate | None:
        """``step`` returns first whether it has updated.  The first scaler scales the loss."""
        if self._cancelled or not self._scalers:
            return None
        applied = self._result[0] if isinstance(self._result, tuple) else self._result
        scaler = self._scalers[0]
        return ScaledUpdate((not applied,), scaler.scale, getattr(scaler, "hysteresis", 1))


class WrappedOptimizer:
    """One of Megatron's optimizers under the name ``name``, with all that are chained in it."""

    def __init__(self, name: str, optimizer: Any, models: Sequence[ModelChunks]) -> None:
        self.name, self.optimizer = name, optimizer
        self.leaves = [one for one, _ in _chained(optimizer) if not is_a(one, "ChainedOptimizer")]
        for leaf in self.leaves:
            _require_supported(leaf)
        replicas = {id(p): (p, model.replicas(p)) for model in models for p in model.parameters()}
        self.slices = [
            self._slice(leaf, replicas, *found, layer_wise=layer_wise)
            for leaf, layer_wise in _chained(optimizer)
            if leaf in self.leaves and leaf.optimizer is not None
            for found in _mains(leaf, [parameter for parameter, _ in replicas.values()])
        ]

    def hooks(self) -> StepHooks:
        """Step hooks around the whole update, which after an overflow steps no inner optimizer."""
        hooks = _ScaledStepHooks(self._scalers())
        for one, _ in _chained(self.optimizer):
            hooks.around(one, "step", cancelled=(False, None, None))
            hooks.around(one, "step_with_ready_grads", cancelled=False)
        return hooks

    # ---- capture

    def tensors(self, names: Mapping[int, str], *, differs: bool) -> Iterator[StateTensor]:
        """This rank's slices of the master weights and the optimizer state."""
        for one in self.slices:
            holding, name = one.holding(differs=differs), names[id(one.parameter)]
            for key, tensor in one.elementwise().items():
                flat = tensor.detach().view(-1)
                yield StateTensor(f"{self.name}/{name}/{key}", flat, holding.key, holding.place)

    def skeleton(self, names: Mapping[int, str]) -> dict[str, Any]:
        """What changes only together with :meth:`tensors`."""
        by_main = {id(one.main): names[id(one.parameter)] for one in self.slices}
        groups = [[by_main[id(p)] for p in one["params"]] for one in self.optimizer.param_groups]
        partitions = [
            {
                "params": [by_main[id(one.main)]],
                "dtypes": {key: t.dtype for key, t in one.elementwise().items() if key != _MASTER},
            }
            for one in self.slices
        ]
        return {"groups": groups, "partitions": partitions}

    def loss_scales(self) -> list[dict[str, Any]]:
        """The state of the loss scalers."""
        return [scaler.state_dict() for scaler in self._scalers()]

    # ---- restore

    def require_fit(self, skeleton: Mapping[str, Any], scales: Sequence[Any]) -> None:
        """Raise StateError unless the saved optimizer had as many groups and loss scalers."""
        saved = len(skeleton["groups"]), [sorted(one) for one in scales]
        if saved != (len(self.optimizer.param_groups), [sorted(one) for one in self.loss_scales()]):
            raise StateError(
                f"{self.name} has other parameter groups or another kind of loss scale than in the "
                "saved run: keep the optimizer's settings and the precision, or start from "
                "Megatron's own checkpoint with a new --run-dir"
            )

    def load(
        self,
        names: Mapping[int, str],
        skeleton: Mapping[str, Any],
        values: Sequence[Mapping[str, Any]],
    ) -> None:
        """Create the optimizer state; its elements are filled through :meth:`tensors`."""
        saved = {
            part["params"][0]: (part["dtypes"], own)
            for part, own in zip(skeleton["partitions"], values, strict=True)
        }
        group_of = {
            id(p): n for n, g in enumerate(self.optimizer.param_groups) for p in g["params"]
        }
        for one in self.slices:
            one.inner.state.pop(one.main, None)
            name = names[id(one.parameter)]
            if name not in saved:  # another data-parallel rank had it
                name = self._template(group_of[id(one.main)], skeleton["groups"], saved)
            dtypes, own = saved[name]
            state = {key: _copied(value) for key, value in own.items()}
            state |= {key: torch.empty_like(one.main, dtype=kind) for key, kind in dtypes.items()}
            if state:
                one.inner.state[one.main] = state

    def load_settings(
        self,
        groups: Sequence[Mapping[str, Any]],
        skeleton: Mapping[str, Any],
        scales: Sequence[Mapping[str, Any]],
    ) -> None:
        """Load the parameter groups' values and the loss scales."""
        saved = list(zip(groups, skeleton["groups"], strict=True))
        # Fused optimizers count their steps in the groups that have parameters on the rank.
        counts = [values["step"] for values, members in saved if members and "step" in values]
        for group, (values, members) in zip(self.optimizer.param_groups, saved, strict=True):
            if "step" not in values:  # a rollback to before the first update
                group.pop("step", None)
            group.update(values)
            if counts and group["params"] and not members:
                group["step"] = _copied(counts[0])
        for scaler, state in zip(self._scalers(), scales, strict=True):
            scaler.load_state_dict(state)

    # ---- details

    def _template(
        self, group: int, groups: Sequence[Sequence[str]], saved: Mapping[str, tuple[Any, Any]]
    ) -> str:
        """A saved parameter whose state has the keys and the step count of those in ``group``."""
        kinds = [type(leaf.optimizer) for leaf in self.leaves for _ in leaf.param_groups]
        alike = (names for names, kind in zip(groups, kinds, strict=True) if kind is kinds[group])
        for name in (name for names in (groups[group], *alike) for name in names):
            if not any(map(_is_shaped, saved[name][1].values())):
                return name
        raise RestoreLimitError(
            f"the state of {self.name} ({kinds[group].__name__}) can't be divided anew among "
            "the data-parallel ranks: launch with as many ranks as the saved run had"
        )

    def _scalers(self) -> list[Any]:
        return [one for leaf in self.leaves if (one := getattr(leaf, "grad_scaler", None))]

    def _slice(
        self,
        leaf: Any,
        replicas: Mapping[int, tuple[torch.Tensor, list[int]]],
        parameter: torch.Tensor,
        main: torch.Tensor,
        start: int,
        *,
        layer_wise: bool,
    ) -> Slice:
        if id(parameter) not in replicas:
            raise SessionError(
                f"{self.name} trains a parameter that is not in the Session's Megatron model: pass "
                "all model chunks, as get_megatron_optimizer() got them"
            )
        rank, ranks = dist.get_rank(), replicas[id(parameter)][1]
        whole = ranks if layer_wise else [rank]
        if is_a(leaf, "DistributedOptimizer"):  # there may be several instances of it
            whole = dist.get_process_group_ranks(leaf.data_parallel_group)
        holders = ranks[ranks.index(rank) % len(whole) :: len(whole)]
        return Slice(parameter, main, start, leaf.optimizer, holders, whole)


def _copied(value: Any) -> Any:
    """One saved step count may get several users, and optimizers change it in place."""
    return value.clone() if isinstance(value, torch.Tensor) else value


def _is_shaped(value: Any) -> bool:
    return isinstance(value, list | tuple | dict) or bool(getattr(value, "ndim", 0))


def _chained(optimizer: Any, *, layer_wise: bool = False) -> Iterator[tuple[Any, bool]]:
    """The optimizer and its inner ones, each with whether replicas have different parameters."""
    layer_wise = layer_wise or is_a(optimizer, "LayerWiseDistributedOptimizer")
    yield optimizer, layer_wise
    for one in optimizer.chained_optimizers if is_a(optimizer, "ChainedOptimizer") else ():
        yield from _chained(one, layer_wise=layer_wise)


def _mains(leaf: Any, parameters: Sequence[Any]) -> Iterator[tuple[Any, Any, int]]:
    """Each model parameter, what the inner optimizer updates for it, and where in it that lies."""
    groups = leaf.optimizer.param_groups
    if not is_a(leaf, "DistributedOptimizer"):
        by_main = {id(p.main_param): p for p in parameters if hasattr(p, "main_param")}
        yield from ((by_main.get(id(p), p), p, 0) for group in groups for p in group["params"])
        return
    for bucket in (one for buffer in leaf.gbuf_ranges for some in buffer.values() for one in some):
        for parameter, ranges in bucket["param_map"].items():
            group, index = leaf.model_param_group_index_map[parameter]
            yield parameter, groups[group]["params"][index], ranges["param"].start


def _require_supported(leaf: Any) -> None:
    if not any(is_a(leaf, name) for name in _KNOWN):
        raise unsupported(type(leaf).__name__, "use an optimizer from get_megatron_optimizer()")
    for setting, what in _REFUSED.items():
        if getattr(leaf.config, setting):
            raise unsupported(what, f"leave out --{setting.replace('_', '-')}")

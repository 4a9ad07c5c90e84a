"""The master weights and state of a Megatron optimizer, cut by model parameter.

The distributed optimizer's ``state_dict()`` has neither.  A snapshot holds views of the live
tensors, each placed in its flattened parameter, so it does not depend on the data-parallel size.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist

from ftrain.checkpoint.tensors import StateTensor
from ftrain.comms.errors import RestoreLimitError, SessionError, StateError
from ftrain.runtime.integrations.megatron import is_a
from ftrain.runtime.integrations.megatron.layout import ModelChunks
from ftrain.runtime.integrations.megatron.slices import (
    MASTER,
    OffloadedSlice,
    PrecisionAwareSlice,
    Slice,
    SubOptimizers,
)
from ftrain.runtime.integrations.megatron.support import (
    chained,
    leaves_of,
    require_supported_optimizer,
)
from ftrain.runtime.state.optimizers.loss_scale import ScaledUpdate
from ftrain.runtime.state.optimizers.step_hooks import StepHooks

# The offloading optimizer puts its own arguments into each group, and two of them are classes.
_OFFLOAD_ARGUMENTS = frozenset(
    {
        *("cpu_optimizer_cls", "gpu_optimizer_cls", "offload_fraction", "param_update_in_fp32"),
        *("pin_cpu_grads", "pin_cpu_params", "overlap_cpu_optimizer_d2h_h2d"),
    }
)
_PLAIN = "in float32 on the GPU"
_NEW_RUN = "start from Megatron's own checkpoint with a new --run-dir"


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
        has_fp8_parameters = any(model.has_fp8_parameters for model in models)
        require_supported_optimizer(optimizer, has_fp8_parameters=has_fp8_parameters)
        self.leaves = leaves_of(optimizer)
        self._storage = _storage_of(self.leaves[0].config) if self.leaves else _PLAIN
        self.has_scaled_state = any(_has_scaled_state(leaf.config) for leaf in self.leaves)
        self._offloading = {
            leaf.optimizer: SubOptimizers(leaf.optimizer)
            for leaf in self.leaves
            if is_a(leaf.optimizer, "HybridDeviceOptimizer")
        }
        replicas = {id(p): (p, model.replicas(p)) for model in models for p in model.parameters()}
        self.slices = [
            self._slice(leaf, replicas, *found, layer_wise=layer_wise)
            for leaf, layer_wise in chained(optimizer)
            if leaf in self.leaves and leaf.optimizer is not None
            for found in _mains(leaf, [parameter for parameter, _ in replicas.values()])
        ]
        for one in self.slices:
            if isinstance(one, OffloadedSlice) and "betas" in one.inner.defaults:
                one.allocate()
        self._update_mirrors()

    def torch_optimizers(self) -> list[Any]:
        """All that are inside it."""
        inner = [leaf.optimizer for leaf in self.leaves if leaf.optimizer is not None]
        return [*inner, *self._sub_optimizers()]

    def hooks(self) -> StepHooks:
        """Step hooks around the whole update, which after an overflow steps no inner optimizer."""
        hooks = _ScaledStepHooks(self._scalers())
        for one, _ in chained(self.optimizer):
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
                "range": one.span,
                "dtypes": {key: t.dtype for key, t in one.elementwise().items() if key != MASTER},
            }
            for one in self.slices
        ]
        return {"groups": groups, "partitions": partitions, "storage": self._storage}

    def groups(self) -> list[dict[str, Any]]:
        """The values of the parameter groups."""
        return [
            {k: one for k, one in group.items() if k != "params" and k not in _OFFLOAD_ARGUMENTS}
            for group in self.optimizer.param_groups
        ]

    def scales(self) -> torch.Tensor | None:
        """The scales of the state that is in float16 or FP8, if any is."""
        scales = self._live_scales()
        return torch.cat(scales) if scales else None

    def loss_scales(self) -> list[dict[str, Any]]:
        """The state of the loss scalers."""
        return [scaler.state_dict() for scaler in self._scalers()]

    # ---- restore

    def require_fit(self, skeleton: Mapping[str, Any], scales: Sequence[Any]) -> None:
        """Raise StateError unless the saved optimizer had such state, groups and loss scalers."""
        if (storage := skeleton.get("storage", _PLAIN)) != self._storage:
            raise StateError(
                f"the state of {self.name} is {self._storage} here, and was {storage} in the saved "
                f"run: keep the optimizer's settings, or {_NEW_RUN}"
            )
        saved = len(skeleton["groups"]), [sorted(one) for one in scales]
        if saved != (len(self.optimizer.param_groups), [sorted(one) for one in self.loss_scales()]):
            raise StateError(
                f"{self.name} has other parameter groups or another kind of loss scale than in the "
                f"saved run: keep the optimizer's settings and the precision, or {_NEW_RUN}"
            )

    def load(
        self,
        names: Mapping[int, str],
        skeleton: Mapping[str, Any],
        groups: Sequence[Mapping[str, Any]],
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
        count = _step_count(groups, skeleton)
        for one in self.slices:
            name = names[id(one.parameter)]
            if name not in saved:  # another data-parallel rank had it
                name = self._template(group_of[id(one.main)], skeleton["groups"], saved)
            dtypes, own = saved[name]
            state = {key: _copied(value) for key, value in own.items()}
            if isinstance(one, OffloadedSlice) and count is not None:
                state.setdefault("step", count)  # the slice was on the GPU in the saved run
            one.create_state(dtypes, state)
        # After a rollback these counts are too high.  A step copies them from the outer groups.
        for optimizer in self._sub_optimizers():
            for group in optimizer.param_groups:
                group.pop("step", None)
        self._update_mirrors()

    def load_scales(self, skeleton: Mapping[str, Any], saved: torch.Tensor | None) -> None:
        """After :meth:`load`: load :meth:`scales`, which are valid only for the saved slices."""
        if not (scales := self._live_scales()):
            return
        ranges = [one.span for one in self.slices]
        if saved is None or ranges != [tuple(part["range"]) for part in skeleton["partitions"]]:
            raise RestoreLimitError(
                f"the state of {self.name} in float16 or FP8 has a scale for each rank's slice, so "
                "it can't be divided anew: launch with the ranks and the bucket size of the saved "
                f"run, or {_NEW_RUN}"
            )
        for live, value in zip(scales, saved, strict=True):
            live.copy_(value)

    def load_settings(
        self,
        groups: Sequence[Mapping[str, Any]],
        skeleton: Mapping[str, Any],
        scales: Sequence[Mapping[str, Any]],
    ) -> None:
        """Load the parameter groups' values and the loss scales."""
        saved = zip(groups, skeleton["groups"], strict=True)
        count = _step_count(groups, skeleton)
        for group, (values, members) in zip(self.optimizer.param_groups, saved, strict=True):
            if "step" not in values:  # a rollback to before the first update
                group.pop("step", None)
            group.update(values)
            if count is not None and group["params"] and not members:
                group["step"] = _copied(count)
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

    def _live_scales(self) -> list[torch.Tensor]:
        return [scale for one in self.slices for scale in one.scales()]

    def _sub_optimizers(self) -> list[Any]:
        return [one for hybrid in self._offloading for one in hybrid.sub_optimizers]

    def _update_mirrors(self) -> None:
        """As after a step: Megatron's checkpoints and our groups are read from these mirrors."""
        for hybrid in self._offloading:
            hybrid._sync_sub_optimizers_state_to_hdo()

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
        fields = parameter, main, start, leaf.optimizer, holders, whole
        if leaf.optimizer in self._offloading:
            return OffloadedSlice(*fields, self._offloading[leaf.optimizer])
        if leaf.config.use_precision_aware_optimizer and hasattr(leaf.optimizer, "_scales"):
            return PrecisionAwareSlice(*fields)
        return Slice(*fields)


def _step_count(groups: Sequence[Mapping[str, Any]], skeleton: Mapping[str, Any]) -> Any:
    """Fused optimizers count their steps in the groups that have parameters on the rank."""
    saved = zip(groups, skeleton["groups"], strict=True)
    return next((values["step"] for values, members in saved if members and "step" in values), None)


def _copied(value: Any) -> Any:
    """One saved step count may get several users, and optimizers change it in place."""
    return value.clone() if isinstance(value, torch.Tensor) else value


def _is_shaped(value: Any) -> bool:
    return isinstance(value, list | tuple | dict) or bool(getattr(value, "ndim", 0))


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


def _has_scaled_state(config: Any) -> bool:
    """Whether some of the state is in float16 or FP8.  Offloaded state is always float32."""
    dtypes = {config.main_params_dtype, config.exp_avg_dtype, config.exp_avg_sq_dtype}
    applies = config.use_precision_aware_optimizer and not config.optimizer_cpu_offload
    return bool(applies and dtypes & {torch.float16, torch.uint8})


def _storage_of(config: Any) -> str:
    """How an optimizer with this configuration keeps its state.  Checkpoints hold the text."""
    if config.optimizer_cpu_offload:
        return "offloaded to the CPU"
    if not config.use_precision_aware_optimizer:
        return _PLAIN
    master = "Megatron's own"
    if config.use_precision_aware_optimizer_no_fp8_or_ds_fp8:
        master = f"{config.main_params_dtype}{', as remainders' * config.store_param_remainders}"
    return (
        f"precision-aware (exp_avg: {config.exp_avg_dtype}; exp_avg_sq: {config.exp_avg_sq_dtype}; "
        f"master weights: {master})"
    )

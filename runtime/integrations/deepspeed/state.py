"""The training state of a script whose models are DeepSpeed engines."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import zip_longest
from math import prod
from typing import Any

import torch

from ftrain.checkpoint.boxes import Box, Placement
from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.checkpoint.tensors import StateTensor
from ftrain.comms.errors import RestoreLimitError, SessionError
from ftrain.runtime.adapters import Adapter, register
from ftrain.runtime.base.patching import catalog as private
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.integrations.deepspeed.partitions import (
    PartitionedOptimizer,
    full_shape,
    shard_of,
)
from ftrain.runtime.integrations.deepspeed.progress import (
    EngineStepHooks,
    is_accumulating,
    load_progress,
    prevent_training,
    progress_of,
)
from ftrain.runtime.integrations.deepspeed.support import (
    engines_in,
    optimizer_types,
    require_engines,
    require_supported,
)
from ftrain.runtime.state.schedules.hyperparameters import Hyperparameters, groups_of
from ftrain.runtime.state.tensors.sharding import Holding, key_of
from ftrain.runtime.state.training_state import StateLayout, TrainingState, named


def state_type(
    models: Mapping[str, torch.nn.Module], optimizers: Mapping[str, Any], replicas: str | None
) -> type[TrainingState]:
    """The class that saves these models and optimizers; SessionError if there is none."""
    if "deepspeed" not in sys.modules:
        return TrainingState
    if not any(map(engines_in, models.values())):
        require_engines(models, optimizers)
        return TrainingState
    if replicas is not None:
        raise SessionError(
            f"Session(replicas={replicas!r}) does not support DeepSpeed, which averages the "
            "gradients itself: leave out replicas"
        )
    return EngineState


class EngineState(TrainingState):
    """Adds each engine's optimizer partitions, scheduler, counters and loss scale.

    An optimizer may be DeepSpeed's wrapper or the one that it wraps.

    Release 0.1.0 saved an engine as a plain model, together with its inner optimizer.  The tensors
    of such a run have other names and owners, so it keeps that layout to its end: its restore sets
    this object up again without engines, and it then acts as a plain ``TrainingState``.
    """

    finds_stages_by_names = False

    def __init__(
        self,
        models: Mapping[str, torch.nn.Module],
        optimizers: Mapping[str, Any],
        objects: Mapping[str, Any],
        rank: int,
        world_size: int = 1,
        *,
        override_hyperparameters: bool = False,
    ) -> None:
        self._given = dict(optimizers), dict(objects)
        self._has_released_layout = False
        self._engines = [engine for model in models.values() for engine in engines_in(model)]
        for engine in self._engines:
            require_supported(engine, world_size)
        self._stepping = _by_optimizer(self._engines, optimizers)
        wrapped = {n: e for n, e in self._stepping.items() if e.optimizer is not e.basic_optimizer}
        plain = {name: one for name, one in optimizers.items() if name not in wrapped}
        require_engines(models, plain)
        super().__init__(
            models,
            plain,
            _with_schedulers(objects, self._stepping),
            rank,
            world_size,
            override_hyperparameters=override_hyperparameters,
        )
        self._partitioned = {n: PartitionedOptimizer(n, e, self._names) for n, e in wrapped.items()}
        self._step_hooks: list[Any] = [EngineStepHooks(engine) for engine in wrapped.values()]
        # Without a wrapper, only the engine's GradScaler shows an update that it skips.
        unwrapped = (engine for name, engine in self._stepping.items() if name not in wrapped)
        self.inner_scalers = [engine.torch_autocast_z0_gradscaler for engine in unwrapped]
        self._skeleton = b""
        self._seen_steps: dict[str, int] = {}
        self.hyperparameters = Hyperparameters(self._with_inner() | self._inner(), self.objects)

    def hookable(self) -> list[torch.optim.Optimizer]:
        """See :meth:`TrainingState.hookable`."""
        return [*super().hookable(), *self._step_hooks]

    def prevent_updates(self, patches: Patches, on_update: Callable[[], None]) -> None:
        """See :meth:`TrainingState.prevent_updates`."""
        for engine in self._stepping.values():
            prevent_training(engine, patches, on_update)

    def resize_obstacle(self) -> str:
        """See :meth:`TrainingState.resize_obstacle`."""
        for name, one in self._partitioned.items():
            if key := one.fixed_key(one.values()):
                return f"{name}'s state {key!r} can't be partitioned anew"
        return super().resize_obstacle()

    # ---- capture

    def small(self, layout: StateLayout) -> dict[str, Any]:
        """See :meth:`TrainingState.small`."""
        if self._has_released_layout:
            return super().small(layout)
        self._warn_of_open_accumulation()
        small = super().small(layout)
        small["groups"] |= groups_of(self._inner())
        small["deepspeed"] = {
            "layout": self._skeleton,
            "values": {name: one.values() for name, one in self._partitioned.items()},
            "progress": {name: progress_of(engine) for name, engine in self._stepping.items()},
        }
        return small

    def _lay_out(self) -> StateLayout:
        layout = super()._lay_out()
        self._skeleton = encode_tree({n: one.skeleton() for n, one in self._partitioned.items()})
        partitions = [tensor for one in self._partitioned.values() for tensor in one.tensors()]
        return replace(layout, tensors=(*layout.tensors, *partitions))

    def _find_holdings(self) -> dict[int, Holding]:
        found = super()._find_holdings()
        for parameter in (p for engine in self._engines for p in engine.module.parameters()):
            if hasattr(parameter, "ds_tensor"):
                place = Placement((parameter.ds_numel,), (shard_of(parameter).start,))
                found[id(parameter)] = Holding(key_of([self.rank]), place)
            else:
                found[id(parameter)] = Holding.of_plain(
                    parameter, range(self.world_size), self.world_size
                )
        return found

    def _shape(self, parameter: torch.Tensor) -> tuple[int, ...]:
        return super()._shape(parameter) if self._has_released_layout else full_shape(parameter)

    def _local(self, parameter: torch.Tensor) -> torch.Tensor:
        shard = getattr(parameter, "ds_tensor", None)
        if shard is None or self._has_released_layout:
            return super()._local(parameter)
        local: torch.Tensor = shard.detach()[: shard_of(parameter).count]
        return local

    def _trained(self) -> set[int]:
        return super()._trained().union(*(one.trained() for one in self._partitioned.values()))

    def _watched(self) -> Sequence[torch.Tensor]:
        if self._has_released_layout:
            return super()._watched()
        # ZeRO-3 replaces a parameter's memory in every forward pass, and keeps that of its shard.
        stored = [getattr(parameter, "ds_tensor", parameter) for parameter in self._parameters]
        return stored + [flat for one in self._partitioned.values() for flat in one.flat_tensors()]

    def _warn_of_open_accumulation(self) -> None:
        for name, engine in self._stepping.items():
            before, self._seen_steps[name] = self._seen_steps.get(name), engine.global_steps
            if before not in (None, engine.global_steps) and is_accumulating(engine):
                warnings.warn(
                    "a step of the Session called engine.step() again after the update, and "
                    "accumulated gradients are not saved, so a resumed run may differ: run one "
                    "micro-batch per step, or gradient_accumulation_steps of them",
                    stacklevel=1,
                )

    # ---- restore

    def load_small(self, small: Mapping[str, Any], *, from_peer: bool = False) -> None:
        """See :meth:`TrainingState.load_small`."""
        saved = small.get("deepspeed")
        is_released = saved is None and all(map(_is_torch_optimizer, self._given[0].values()))
        if is_released and not self._has_released_layout:
            self._use_released_layout()
        if self._has_released_layout:
            super().load_small(small, from_peer=from_peer)
            return
        skeletons = decode_tree(saved["layout"]) if saved else {}
        if skeletons.keys() != self._partitioned.keys():
            raise RestoreLimitError(
                f"DeepSpeed keeps master weights for the optimizers {sorted(self._partitioned)} "
                f"here, and for {sorted(skeletons)} in the saved run: keep the ZeRO stage and the "
                "precision, or export the weights and import them into a new run"
            )
        for name, one in self._partitioned.items():
            one.require_fit(skeletons[name], small["deepspeed"]["values"][name])
        super().load_small(small, from_peer=from_peer)
        for name, one in self._partitioned.items():
            one.load(skeletons[name], small["deepspeed"]["values"][name])
        self._load_progress(small)

    def _use_released_layout(self) -> None:
        """Forget the engines, and save the script's own optimizers and objects from now on."""
        warnings.warn(
            "this run was saved without DeepSpeed's counters and loss scale, and continues "
            "without them: engine.global_steps starts at 0 again. A new run saves them",
            stacklevel=1,
        )
        arguments = self.models, *self._given, self.rank, self.world_size
        self._has_released_layout = True
        self.finds_stages_by_names = True
        self._engines = []
        self._stepping = {}
        self._partitioned = {}
        self._step_hooks = []
        super().__init__(*arguments, override_hyperparameters=self.overrides)
        self.adopted_topology = self.topology()

    def reload_small(
        self, small: Mapping[str, Any], nested: Mapping[str, torch.Tensor] | None = None
    ) -> None:
        """See :meth:`TrainingState.reload_small`."""
        super().reload_small(small, nested)
        self._load_progress(small)

    def fill_parameters(
        self, tensors: Sequence[StateTensor], fill: Callable[[Sequence[StateTensor]], None]
    ) -> None:
        """See :meth:`TrainingState.fill_parameters`; the master weights follow the parameters."""
        shapes = {name: self._shape(p) for name, p in self.aliases().items()}
        boxes = [_as_boxes(one, shapes.get(one.name, one.place.shape)) for one in tensors]
        for parts in zip_longest(*boxes):  # one call fills one box of each tensor
            fill([part for part in parts if part is not None])
        for one in self._partitioned.values():
            one.refresh_masters()

    def all_ranks_loaded(self) -> None:
        """See :meth:`TrainingState.all_ranks_loaded`."""
        for one in self._partitioned.values():
            one.link_state()
        for engine in self._engines:
            if engine.zero_optimization_partition_weights():
                # Drop what was gathered from the old shards, and gather the persistent parameters.
                if engine.basic_optimizer is None:
                    engine.optimizer.partition_all_parameters()
                else:
                    engine.optimizer.checkpoint_event_prologue()
                    engine.optimizer.checkpoint_event_epilogue()

    def _load_progress(self, small: Mapping[str, Any]) -> None:
        for name, inner in self._inner().items():
            for group, values in zip(inner.param_groups, small["groups"][name], strict=True):
                group.update(values)
        saved = small.get("deepspeed", {}).get("progress", {})
        for name in saved.keys() & self._stepping.keys():
            load_progress(self._stepping[name], saved[name])
        self._seen_steps.clear()

    def _inner(self) -> dict[str, torch.optim.Optimizer]:
        return {name: one.inner for name, one in self._partitioned.items()}


def _is_torch_optimizer(optimizer: Any) -> bool:
    return isinstance(optimizer, torch.optim.Optimizer)


def _by_optimizer(engines: Sequence[Any], optimizers: Mapping[str, Any]) -> dict[str, Any]:
    """The engines that train, by the name under which the script registered their optimizers."""
    found = {}
    for engine in (one for one in engines if one.basic_optimizer is not None):
        own = (engine.optimizer, engine.basic_optimizer)
        names = [name for name, one in optimizers.items() if id(one) in map(id, own)]
        if len(names) != 1:
            raise SessionError(
                f"Session(optimizer=…) holds a DeepSpeed engine's optimizer {len(names)} times: "
                "pass the one that deepspeed.initialize returned, once"
            )
        found[names[0]] = engine
    return found


def _with_schedulers(objects: Mapping[str, Any], engines: Mapping[str, Any]) -> dict[str, Any]:
    """``objects``, and the engines' schedulers that are not among them."""
    given = {
        id(one) for key, value in objects.items() for one in named(value, key, object).values()
    }
    found = dict(objects)
    for name, engine in engines.items():
        if engine.lr_scheduler is not None and id(engine.lr_scheduler) not in given:
            found[f"scheduler.{name}" if "scheduler" in found else "scheduler"] = (
                engine.lr_scheduler
            )
    return found


def _as_boxes(tensor: StateTensor, shape: tuple[int, ...]) -> list[StateTensor]:
    """A shard of a flattened parameter as views that are boxes of the parameter in its shape."""
    if tensor.place.shape == shape:
        return [tensor]
    found, start, at = [], tensor.place.origin[0], 0
    for box in Box((0,) * len(shape), shape).runs(start, start + tensor.tensor.numel()):
        view = tensor.tensor[at : at + prod(box.shape)].view(box.shape)
        found.append(replace(tensor, tensor=view, place=Placement(shape, box.origin)))
        at += box.volume
    return found


def _features(models: Iterable[torch.nn.Module]) -> Iterator[private.Feature]:
    if any(map(engines_in, models)):
        yield private.DEEPSPEED_SESSION


def _engine_state(*arguments: Any) -> type[TrainingState] | None:
    return EngineState if state_type(*arguments) is EngineState else None


register(Adapter(features=_features, optimizer_types=optimizer_types, state_type=_engine_state))

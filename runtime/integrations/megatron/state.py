"""The training state of a script whose model and optimizer are Megatron-Core's."""

from __future__ import annotations

import hashlib
import importlib
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import chain, filterfalse
from types import SimpleNamespace
from typing import Any

import torch

from ftrain.checkpoint.boxes import Placement
from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.checkpoint.formats.header import SMALL_BYTES_MAX
from ftrain.comms.errors import RestoreLimitError, SessionError, StateError
from ftrain.runtime.adapters import Adapter, register
from ftrain.runtime.integrations.megatron import VERSIONS, is_a
from ftrain.runtime.integrations.megatron.fp8 import CastParameters
from ftrain.runtime.integrations.megatron.layout import OTHER_LAYOUT, ModelChunks
from ftrain.runtime.integrations.megatron.objects import (
    SCHEDULED,
    SchedulerState,
    TrackerState,
    is_tracker,
)
from ftrain.runtime.integrations.megatron.optimizer import WrappedOptimizer
from ftrain.runtime.integrations.megatron.support import unwrapped
from ftrain.runtime.integrations.versions import check_version
from ftrain.runtime.state.optimizers.replication import Unequal
from ftrain.runtime.state.schedules.hyperparameters import Hyperparameters
from ftrain.runtime.state.seeding.batch_groups import BatchGroup
from ftrain.runtime.state.tensors.sharding import Holding, key_of, ranks_of
from ftrain.runtime.state.training_state import StateLayout, TrainingState


class MegatronState(TrainingState):
    """Adds the optimizers' slices, the loss scale and the RNG tracker, in Megatron's layout."""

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
        check_version(VERSIONS)
        self._given = [*models.values(), *optimizers.values()]
        models = _with_chunks(models)
        self._chunks = {n: m for n, m in models.items() if isinstance(m, ModelChunks)}
        self._wrapped = {
            name: WrappedOptimizer(name, one, list(self._chunks.values()))
            for name, one in optimizers.items()
            if is_a(one, "MegatronOptimizer")
        }
        self._require_optimizers()
        self._slices = {id(s.parameter): s for one in self._wrapped.values() for s in one.slices}
        self._model_of = {id(p): m for m in self._chunks.values() for p in m.parameters()}
        self._cast = CastParameters(list(self._chunks.values()), self._slices.values())
        super().__init__(
            models,
            {name: one for name, one in optimizers.items() if name not in self._wrapped},
            _with_tracker(objects),
            rank,
            world_size,
            override_hyperparameters=override_hyperparameters,
        )
        self._schedulers = {
            name: SchedulerState(one, override=override_hyperparameters)
            for name, one in self.objects.items()
            if is_a(one, "OptimizerParamScheduler")
        }
        self.objects |= self._schedulers
        self._step_hooks: list[Any] = [one.hooks() for one in self._wrapped.values()]
        for hooks in self._step_hooks:
            hooks.register_step_post_hook(lambda _: self._cast.updated())
        self._records = encode_tree({name: one.record() for name, one in self._chunks.items()})
        self._skeleton = b""
        self._trackers: list[tuple[TrackerState, Any]] = []  # loaded, until the loop starts
        others = {n: one for n, one in self.objects.items() if n not in self._schedulers}
        self.hyperparameters = Hyperparameters(self._with_inner() | self._settings(), others)

    @property
    def data_place(self) -> tuple[int, int]:
        """See :attr:`TrainingState.data_place`."""
        return self._first.data_place

    @cached_property
    def batch_group(self) -> BatchGroup:
        """All ranks of one data-parallel replica.  Their order has no stride, and a restore gives
        each the state of a saved rank with the same part of the model."""
        number, groups = self.data_place
        return BatchGroup(number, self.world_size // groups, stride=0)

    def hookable(self) -> list[torch.optim.Optimizer]:
        """See :meth:`TrainingState.hookable`."""
        return [*super().hookable(), *self._step_hooks]

    def saves(self, optimizer: torch.optim.Optimizer) -> bool:
        """See :meth:`TrainingState.saves`."""
        is_inner = any(optimizer in one.torch_optimizers() for one in self._wrapped.values())
        return is_inner or super().saves(optimizer)

    def wrappers(self) -> list[Any]:
        """See :meth:`TrainingState.wrappers`."""
        leaves = [leaf for one in self._wrapped.values() for leaf in one.leaves]
        held = (o for o in self.objects.values() if isinstance(o, TrackerState | SchedulerState))
        inner = (inner for one in self._wrapped.values() for inner in one.torch_optimizers())
        return [*self._given, *leaves, *inner, *(one.wrapped for one in held)]

    def topology(self, saved_names: Mapping[str, str] | None = None) -> str:
        """A digest that is equal on all ranks; :meth:`load_small` compares their parameters."""
        return hashlib.blake2b(encode_tree(self._first.sizes), digest_size=16).hexdigest()

    def resize_obstacle(self) -> str:
        """See :meth:`TrainingState.resize_obstacle`."""
        for name, one in self._wrapped.items():
            if one.has_scaled_state:
                return f"{name} has state in float16 or FP8, with a scale for each rank's slice"
        return super().resize_obstacle()

    def import_obstacle(self, model: str) -> str:
        """See :meth:`TrainingState.import_obstacle`."""
        return "into Megatron's layout" if model in self._chunks else super().import_obstacle(model)

    def end_set_up(self) -> str:
        """Like the default generators, the tracker is set when the loop starts."""
        for tracker, saved in self._trackers:
            tracker.load_state_dict(saved)
        self._trackers = []
        return super().end_set_up()

    # ---- replicas

    def compared_shares(self) -> list[str] | None:
        """See :meth:`TrainingState.compared_shares`."""
        if len(self._first.dense_ranks) == len(self._first.expert_ranks) == 1:
            return None
        shares = {one.share for one in self.layout().tensors}
        return sorted(share for share in shares if len(ranks_of(share)) > 1)

    def shared_with(self, ranks: str) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
        """What ``ranks`` share: parameters (frozen too, which DDP leaves out), other tensors."""
        parameters = self.named_parameters()
        shared = [one for one in self.layout().tensors if one.share == ranks]
        return (
            [one.tensor for one in shared if one.name in parameters],
            [one.tensor for one in shared if one.name not in parameters],
        )

    def set_unequal(self, unequal: Unequal) -> None:
        """See :meth:`TrainingState.set_unequal`."""
        for model in self._chunks.values():
            model.replicas_differ = unequal is Unequal.PARAMETERS
        super().set_unequal(unequal)

    # ---- capture

    def small(self, layout: StateLayout) -> dict[str, Any]:
        """See :meth:`TrainingState.small`."""
        small, wrapped = super().small(layout), self._wrapped.items()
        small["groups"] |= {name: one.groups() for name, one in wrapped}
        small["partitioned"] = {
            "layout": self._skeleton,
            "values": {name: [part.values() for part in one.slices] for name, one in wrapped},
            "scales": {name: one.scales() for name, one in wrapped if one.has_scaled_state},
        }
        small["megatron"] = {
            "models": self._records,
            "loss_scales": {name: one.loss_scales() for name, one in wrapped},
            # A quick description may be made in every step, and the checksum reads all weights.
            "cast": None if self._quick else self._cast.state(),
        }
        return small

    def _lay_out(self) -> StateLayout:
        layout, wrapped = super()._lay_out(), self._wrapped.values()
        self._skeleton = encode_tree({one.name: one.skeleton(self._names) for one in wrapped})
        slices = (one.tensors(self._names, differs=bool(self.unequal)) for one in wrapped)
        return replace(layout, tensors=(*layout.tensors, *chain.from_iterable(slices)))

    def _inline_bytes(self, name: str) -> float:
        """Transformer Engine's extra state is a tensor of bytes, which is never looked into."""
        return SMALL_BYTES_MAX // 2 if name in self._chunks else super()._inline_bytes(name)

    def _path(self, model: str, inner: str, parameter: torch.Tensor) -> str:
        names = self._chunks[model].names if model in self._chunks else {}
        return super()._path(model, names.get(id(parameter), inner), parameter)

    def _is_derived(self, parameter: torch.Tensor) -> bool:
        model = self._model_of.get(id(parameter))
        return model is not None and id(parameter) in model.cast

    def _find_holdings(self) -> dict[int, Holding]:
        found = super()._find_holdings()
        for model in self._chunks.values():
            found |= {id(p): self._holding(model, p) for p in model.parameters()}
        return found

    def _holding(self, model: ModelChunks, parameter: torch.Tensor) -> Holding:
        own = key_of([self.rank])
        if model.is_gathered_late(parameter):
            if (part := self._slices.get(id(parameter))) is not None:
                return part.holding(differs=model.replicas_differ)
            return Holding(own, Placement.whole((parameter.numel(),)))
        shape = (parameter.numel(),) if parameter.is_contiguous() else tuple(parameter.shape)
        if model.replicas_differ or model.is_own(parameter):
            return Holding(own, Placement.whole(shape, own))
        return Holding(key_of(model.replicas(parameter)), Placement.whole(shape))

    def _local(self, parameter: torch.Tensor) -> torch.Tensor:
        model = self._model_of.get(id(parameter))
        if model is None or not parameter.is_contiguous():
            return super()._local(parameter)
        flat, part = parameter.detach().view(-1), self._slices.get(id(parameter))
        if not model.is_gathered_late(parameter):
            return flat
        return flat[:0] if part is None else part.of(flat)

    def _trained(self) -> set[int]:
        """An optimizer on another data-parallel rank may have all of a parameter."""
        reduced = (model.reduced for model in self._chunks.values() if self._wrapped)
        return super()._trained().union(self._slices, *reduced)

    def _watched(self) -> Sequence[torch.Tensor]:
        state = (tensor for one in self._slices.values() for tensor in one.elementwise().values())
        return [*filterfalse(self._is_derived, self._parameters), *state]

    # ---- restore

    def counterpart(
        self, small: dict[str, Any], read: Callable[[int], dict[str, Any]], ranks: int
    ) -> dict[str, Any]:
        """The non-sharded state of a saved rank with the same part of the model."""
        name, model = next(iter(self._chunks.items()))
        model.require_sizes(self._saved_records(small["state"])[name])
        stage_ranks = self.world_size // model.stages  # by default, a stage's ranks are consecutive
        stage, place = divmod(self.rank, stage_ranks)
        likely = stage * (ranks // model.stages) + place % (ranks // model.stages)
        for one in chain([small], map(read, (likely, *range(ranks)))):
            if self._saved_records(one["state"])[name]["position"] == model.position:
                return one
        raise RestoreLimitError(
            f"no saved rank had rank {self.rank}'s part of the model: {OTHER_LAYOUT}"
        )

    def load_small(self, small: Mapping[str, Any], *, from_peer: bool = False) -> None:
        """See :meth:`TrainingState.load_small`."""
        for name, record in self._saved_records(small).items():
            self._chunks[name].require_fit(record)
        skeletons = decode_tree(small["partitioned"]["layout"])
        if skeletons.keys() != self._wrapped.keys():
            raise StateError(
                f"the saved run has Megatron's optimizers {sorted(skeletons)}, and this script "
                f"{sorted(self._wrapped)}: register the same ones, or use another run directory"
            )
        for name, one in self._wrapped.items():
            one.require_fit(skeletons[name], small["megatron"]["loss_scales"][name])
        super().load_small(small, from_peer=from_peer)
        saved = small["partitioned"]
        for name, one in self._wrapped.items():
            one.load(self._names, skeletons[name], small["groups"][name], saved["values"][name])
            one.load_scales(skeletons[name], saved.get("scales", {}).get(name))
        self._load_settings(small)
        self._cast.expect(small["megatron"].get("cast"))
        trackers = (one for one in self.objects.values() if isinstance(one, TrackerState))
        self._trackers = [(one, one.state_dict()) for one in trackers]

    def reload_small(
        self, small: Mapping[str, Any], nested: Mapping[str, torch.Tensor] | None = None
    ) -> None:
        """See :meth:`TrainingState.reload_small`."""
        super().reload_small(small, nested)
        self._load_settings(small)

    def all_ranks_loaded(self) -> None:
        """Make the copies that are not saved, and gather what each rank has only a slice of."""
        models = self._chunks.values()
        with torch.no_grad():
            for part in self._slices.values():
                part.finish_load()
            if any(model.has_fp8_parameters for model in models):
                for one in self._wrapped.values():
                    one.optimizer.quantize_and_sync_model_params_from_main_params()
                self._cast.compare()
            for model in models:
                if model.has_fp8_parameters:  # the cast has gathered them
                    continue
                for wrapper in model.overlapped:
                    wrapper.start_param_sync(force_sync=True)

    def _load_settings(self, small: Mapping[str, Any]) -> None:
        skeletons = decode_tree(small["partitioned"]["layout"])
        for name, one in self._wrapped.items():
            scales = small["megatron"]["loss_scales"][name]
            one.load_settings(small["groups"][name], skeletons[name], scales)
        for scheduler in self._schedulers.values():
            if notice := scheduler.apply_changes():
                self.hyperparameters.message, self.hyperparameters.overridden = notice, True

    def _saved_records(self, small: Mapping[str, Any]) -> dict[str, Any]:
        saved = small.get("megatron")
        records: dict[str, Any] = decode_tree(saved["models"]) if saved else {}
        if records.keys() != self._chunks.keys():
            raise StateError(
                f"the saved run has the Megatron models {sorted(records)}, and this script "
                f"{sorted(self._chunks)}: give the Session the objects that it had then, or use "
                "another run directory"
            )
        return records

    # ---- details

    @property
    def _first(self) -> ModelChunks:
        return next(iter(self._chunks.values()))

    def _settings(self) -> dict[str, Any]:
        """The optimizers' groups without what training changes.  A run that began with Megatron's
        own checkpoint had other values of that in its set-up than a restart has."""
        left_out = {"step", *(SCHEDULED if self._schedulers else ())}
        return {
            name: SimpleNamespace(
                param_groups=[
                    {key: value for key, value in group.items() if key not in left_out}
                    for group in one.groups()
                ]
            )
            for name, one in self._wrapped.items()
        }

    def _require_optimizers(self) -> None:
        if not self._chunks:
            raise SessionError(
                "Session(optimizer=…) got Megatron's optimizer without its model: pass the model "
                "chunks that get_megatron_optimizer() got"
            )
        chained = [one.optimizer for one in self._wrapped.values()]
        known = {id(chunk) for one in chained for chunk in getattr(one, "model_chunks", ())}
        for name, model in self._chunks.items():
            for wrapper in model.wrappers:
                config = wrapper.ddp_config
                sliced = config.use_distributed_optimizer or config.overlap_param_gather
                sliced = sliced or config.fp8_param_gather
                if sliced and wrapper.params_with_grad and id(wrapper) not in known:
                    raise SessionError(
                        f"{name} is trained by Megatron's distributed optimizer, which the Session "
                        "lacks: pass what get_megatron_optimizer() returned, not the one in it"
                    )


def _with_chunks(models: Mapping[str, torch.nn.Module]) -> dict[str, torch.nn.Module]:
    """A list of one model's chunks becomes one model."""
    ours = {name: one for name, one in models.items() if is_a(one, "MegatronModule")}
    listed = [name for name in models if re.fullmatch(r"model\d+", name)]
    interleaved = all(getattr(unwrapped(models[n]), "vp_stage", None) is not None for n in listed)
    if not (listed and ours.keys() >= set(listed) and (interleaved or len(listed) == 1)):
        listed = []
    found: dict[str, torch.nn.Module] = {}
    if listed:
        found["model"] = ModelChunks([models[name] for name in listed])
    for name, one in models.items():
        if name not in listed:
            found[name] = ModelChunks([one]) if name in ours else one
    return found


def _with_tracker(objects: Mapping[str, Any]) -> dict[str, Any]:
    """``objects`` with the global tracker under a fixed name, whether the script gave it or not."""
    tracker = importlib.import_module("megatron.core.tensor_parallel").get_cuda_rng_tracker()
    found = {n: one for n, one in objects.items() if getattr(one, "wrapped", None) is not tracker}
    return found | {"megatron.rng_tracker": TrackerState(tracker)}


def _optimizer_types() -> list[type]:
    kind = getattr(sys.modules.get("megatron.core.optimizer"), "MegatronOptimizer", None)
    return [] if kind is None else [kind]


def _state_type(
    models: Mapping[str, torch.nn.Module], optimizers: Mapping[str, Any], replicas: str | None
) -> type[TrainingState] | None:
    """A bare model with a torch optimizer is saved like any other."""
    wrapped = any(is_a(one, "DistributedDataParallel") for one in models.values())
    if not (wrapped or any(is_a(one, "MegatronOptimizer") for one in optimizers.values())):
        return None
    if replicas is not None:
        raise SessionError(
            f"Session(replicas={replicas!r}) does not support Megatron, which averages the "
            "gradients itself: leave out replicas"
        )
    return MegatronState


register(
    Adapter(
        optimizer_types=_optimizer_types,
        unwrap_object=lambda value: TrackerState(value) if is_tracker(value) else value,
        state_type=_state_type,
    )
)

"""Finds a script's DeepSpeed engines, and refuses versions and settings that Session can't save."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Iterator, Mapping
from typing import Any

import torch

from ftrain.comms.errors import SessionError
from ftrain.runtime.integrations.versions import require_version

_OPTIMIZERS = frozenset(
    {
        "DeepSpeedZeroOptimizer",
        "DeepSpeedZeroOptimizer_Stage3",
        "BF16_Optimizer",
        "FP16_Optimizer",
        "FP16_UnfusedOptimizer",
    }
)
_ZERO_OPTIONS = (
    "zenflow",
    "reflow",
    "zero_quantized_weights",
    "zero_quantized_nontrainable_weights",
    "zeropp_loco_param",
)
_FEATURES = {  # by the engine's method that says whether it is on
    "curriculum_learning_enabled": "curriculum learning",
    "curriculum_enabled_legacy": "curriculum learning",
    "random_ltd_enabled": "random layerwise token dropping",
    "pld_enabled": "progressive_layer_drop",
    "is_deepcompile_enabled": "DeepCompile",
}


def engines_in(model: torch.nn.Module) -> list[Any]:
    """The DeepSpeed engines among a model's modules.  DeepSpeed is not imported for this."""
    kind = getattr(sys.modules.get("deepspeed.runtime.engine"), "DeepSpeedEngine", ())
    return [module for module in model.modules() if isinstance(module, kind)]


def optimizer_types() -> tuple[type, ...]:
    """What ``Session(optimizer=)`` may be: DeepSpeed's wrappers are no torch optimizers."""
    module = sys.modules.get("deepspeed.runtime.base_optimizer")
    return (torch.optim.Optimizer, *([module.DeepSpeedOptimizer] if module else []))


def require_supported(engine: Any, world_size: int) -> None:
    """Raise SessionError if a snapshot would miss some of this engine's state."""
    require_version("deepspeed")
    if found := list(dict.fromkeys(_unsupported(engine, world_size))):
        raise SessionError(
            f"Session does not support DeepSpeed with {', '.join(found)}: train without that, or "
            "without a Session and with ftrain.deepspeed.use() and engine.save_checkpoint"
        )
    methods = getattr(engine._config, "compression_config", {}).values()
    if any(one.get("shared_parameters", {}).get("enabled") for one in methods):
        warnings.warn(
            "the schedule of DeepSpeed's compression_training is not saved: a restart begins it "
            "again, which changes the results unless every schedule_offset is 0",
            stacklevel=1,
        )


def require_engines(models: Mapping[str, torch.nn.Module], optimizers: Mapping[str, Any]) -> None:
    """Raise SessionError for a ZeRO-3 model or a DeepSpeed optimizer without its engine."""
    for name, model in models.items():
        managed = {id(p) for engine in engines_in(model) for p in engine.module.parameters()}
        others = [p for p in model.parameters() if id(p) not in managed]
        if any(hasattr(p, "ds_id") for p in others):
            raise SessionError(
                f"{name} is partitioned by ZeRO-3: give Session the engine that "
                "deepspeed.initialize returned for it"
            )
        if any(hasattr(p, "_hp_mapping") for p in others):
            warnings.warn(
                f"{name} is trained by DeepSpeed, whose counters, scheduler and loss scale are not "
                "saved: give Session the engine that deepspeed.initialize returned for it",
                stacklevel=1,
            )
    for name, optimizer in optimizers.items():
        is_torchs = isinstance(optimizer, torch.optim.Optimizer)
        if not is_torchs and isinstance(optimizer, optimizer_types()):
            raise SessionError(
                f"{name} is a {type(optimizer).__name__}, and no model is its DeepSpeed engine: "
                "pass Session(model=engine, optimizer=optimizer)"
            )


def _unsupported(engine: Any, world_size: int) -> Iterator[str]:
    zero = engine._config.zero_config
    yield from (f"zero_optimization.{key}" for key in _ZERO_OPTIONS if getattr(zero, key, None))
    for key, most in (("zero_hpz_partition_size", 1), ("mics_shard_size", 0)):
        if getattr(zero, key, most) > most:
            yield f"zero_optimization.{key}"
    for key in ("offload_optimizer", "offload_param"):
        offload = getattr(zero, key)
        if getattr(offload, "device", "") == "nvme":
            yield f"{key}.device=nvme"
        if getattr(offload, "super_offload", False):
            yield f"{key}.super_offload"
        if getattr(offload, "ratio", 1.0) < 1.0:
            yield f"{key}.ratio below 1"
    yield from (text for method, text in _FEATURES.items() if getattr(engine, method, bool)())
    if engine.pipeline_parallelism:
        yield "pipeline parallelism"
    elif engine.dp_world_size != world_size or engine.autotp_size() > 1:
        yield "tensor or sequence parallelism"
    elif not engine.enable_backward_allreduce:
        yield "enable_backward_allreduce=False"
    if engine.has_moe_layers:
        yield "MoE layers"
    if any(hasattr(p, "ds_optim_param") for p in engine.module.parameters()):
        yield "OptimizedLinear layers"
    if engine.basic_optimizer is not None:
        inner = type(engine.basic_optimizer).__name__
        if inner.startswith(("Muon", "Onebit", "ZeroOne")):  # state that is not per element
            yield f"the optimizer {inner}"
        wrapper = type(engine.optimizer).__name__
        if engine.optimizer is not engine.basic_optimizer and wrapper not in _OPTIMIZERS:
            yield f"the optimizer {wrapper}"

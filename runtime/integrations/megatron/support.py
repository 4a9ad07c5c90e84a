"""The settings of Megatron whose state ftrain can't save or restore."""

from __future__ import annotations

import importlib
from collections.abc import Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist

from ftrain.comms.errors import SessionError
from ftrain.runtime.integrations.megatron import is_a
from ftrain.runtime.state.tensors.sharding import is_dtensor
from ftrain.runtime.state.tensors.tensor_parts import is_wrapper

_OPTIMIZERS = ("DistributedOptimizer", "Float16OptimizerWithFloat16Params", "FP32Optimizer")
_FP8_TENSORS = ("Float8Tensor", "Float8BlockwiseQTensor", "MXFP8Tensor")
_GROUPS = ("tp", "pp", "cp", "ep", "expt_tp", "dp", "dp_cp", "expt_dp")
_WITHOUT_FP8 = "leave out --fp8-param-gather"


class UnsupportedError(SessionError):
    """``what`` names a setting whose state ftrain can't save, and ``remedy`` an alternative."""

    def __init__(self, what: str, remedy: str) -> None:
        super().__init__(f"ftrain does not support Megatron with {what}: {remedy}")


def unwrapped(model: Any) -> Any:
    """The module inside Megatron's data-parallel and precision wrappers."""
    while is_a(model, "_BaseDataParallel") or is_a(model, "Float16Module"):
        model = model.module
    return model


def groups_of_model(module: Any) -> Any:
    """The module's process groups, or the global ones if it was given only those that it uses."""
    own = getattr(module, "pg_collection", None)
    if all(getattr(own, key, None) is not None for key in _GROUPS):
        return own
    groups = importlib.import_module("megatron.core.process_groups_config")
    return groups.ProcessGroupCollection.use_mpu_process_groups()


def chained(optimizer: Any, *, layer_wise: bool = False) -> Iterator[tuple[Any, bool]]:
    """The optimizer and its inner ones, each with whether replicas have different parameters."""
    layer_wise = layer_wise or is_a(optimizer, "LayerWiseDistributedOptimizer")
    yield optimizer, layer_wise
    for one in optimizer.chained_optimizers if is_a(optimizer, "ChainedOptimizer") else ():
        yield from chained(one, layer_wise=layer_wise)


def leaves_of(optimizer: Any) -> list[Any]:
    """The optimizers in a chain, each of which has one torch optimizer or none."""
    return [one for one, _ in chained(optimizer) if not is_a(one, "ChainedOptimizer")]


def gathers_fp8(chunk: Any) -> bool:
    """Whether a model chunk is set up for FP8 parameters."""
    return is_a(chunk, "DistributedDataParallel") and bool(chunk.ddp_config.fp8_param_gather)


def require_supported_model(chunks: Sequence[Any]) -> None:
    """Raise UnsupportedError unless this rank's chunks of one model can be saved and restored."""
    for chunk in chunks:
        if is_a(chunk, "_BaseDataParallel") and not is_a(chunk, "DistributedDataParallel"):
            raise UnsupportedError(
                type(chunk).__name__,
                "use its DistributedDataParallel and the distributed optimizer",
            )
        for name, parameter in chunk.named_parameters():
            if is_wrapper(parameter) or is_dtensor(parameter):
                _require_trained_fp8(chunk, name, parameter)
    groups = groups_of_model(unwrapped(chunks[0]))
    if groups.dp_cp.size() * groups.tp.size() * groups.pp.size() != dist.get_world_size():
        raise UnsupportedError(
            "weight rematerialization (GTP), or modules on separate sets of ranks",
            "divide the ranks by data, tensor, pipeline, context and expert parallelism only",
        )


def require_supported_optimizer(optimizer: Any, *, has_fp8_parameters: bool) -> None:
    """Raise UnsupportedError unless this optimizer's state can be saved and restored."""
    for leaf in leaves_of(optimizer):
        if not any(is_a(leaf, name) for name in _OPTIMIZERS):
            raise UnsupportedError(
                type(leaf).__name__, "use an optimizer from get_megatron_optimizer()"
            )
        # Only Megatron's development branch has it.  The state then moves within each step.
        if getattr(leaf.config, "chunked_optimizer_state_offload", False):
            raise UnsupportedError(
                "chunked_optimizer_state_offload", "use --optimizer-cpu-offload, or no offloading"
            )
        # In this case Megatron has no master weights of its own, and its load casts nothing.
        if has_fp8_parameters and leaf.config.use_precision_aware_optimizer_no_fp8_or_ds_fp8:
            raise UnsupportedError(
                "FP8 parameters whose master weights are inside the precision-aware optimizer, as "
                "with delayed scaling, CPU offload or master weights in fp16",
                f"use another FP8 recipe with master weights in fp32 on the GPU, or {_WITHOUT_FP8}",
            )


def _require_trained_fp8(chunk: Any, name: str, parameter: torch.Tensor) -> None:
    kind = type(parameter).__name__
    if kind not in _FP8_TENSORS or not gathers_fp8(chunk):
        raise UnsupportedError(
            f"this kind of parameter ({name} is a {kind})",
            "leave out FSDP, --fp4-param-gather and --moe-single-grouped-weight. FP8 parameters "
            "need --fp8-param-gather",
        )
    if not parameter.requires_grad:
        raise UnsupportedError(
            f"frozen FP8 parameters, which have no master weights ({name})", _WITHOUT_FP8
        )

"""What Megatron needs on the emulator. The reference and ftrain's run share it."""

import sys
from functools import partial
from pathlib import Path, PosixPath
from unittest import mock

import torch
from megatron.core import fp8_utils, optimizer, tensor_parallel
from megatron.core.datasets import utils
from megatron.core.ops.norm.torch_norm import WrappedTorchNorm
from megatron.core.optimizer import distrib_optimizer, optimizer_config
from megatron.core.transformer import transformer_config
from megatron.core.transformer.module import Float16Module
from te_python import float8, fused_adam, mxfp8
from te_python import utils as te_utils

sys.path.append(str(Path(__file__).parents[2] / "scripts/frameworks"))
import te_stand_ins as te  # noqa: F401 - for the scripts

LINEAR = tensor_parallel.ColumnParallelLinear, tensor_parallel.RowParallelLinear
E4M3 = float8.DType.kFloat8E4M3


class FusedAdam(fused_adam.FusedAdam):
    """With CPU offload, Megatron's checkpoints name this class, so it has to be importable."""


def install():
    """Give Megatron the parts of Transformer Engine that run here, as its imports would."""
    optimizer.Adam = distrib_optimizer.Adam = FusedAdam
    torch.serialization.add_safe_globals([FusedAdam])
    optimizer.USING_PYTORCH_OPTIMIZER = False
    distrib_optimizer.HAVE_APEX_OR_TE = distrib_optimizer.USING_TE_OPTIMIZER = True
    for module in (optimizer, optimizer_config, fp8_utils, transformer_config):
        module.is_te_min_version = lambda *_, **__: True
    _with_fused_adam(optimizer_config.OptimizerConfig, "validate")
    _install_fp8()
    _allow_sequence_parallel_norms()
    utils.compile_helpers = lambda: None  # it runs make, and the wheel has no Makefile
    PosixPath.__module__ = "pathlib"  # as before Python 3.13: Megatron unpickles only that name


def _with_fused_adam(owner, name):
    """This method imports FusedAdam to look at its arguments."""
    names = [f"transformer_engine{inner}" for inner in ("", ".pytorch", ".pytorch.optimizers")]
    modules = mock.patch.dict(sys.modules, dict.fromkeys(names, fused_adam))
    method = getattr(owner, name)

    def with_modules(*arguments, **named):
        with modules:
            return method(*arguments, **named)

    setattr(owner, name, with_modules)


def _allow_sequence_parallel_norms():
    """Experts with tensor parallelism need it.  Transformer Engine's norms allow it."""
    create = WrappedTorchNorm.__new__

    def create_marked(kind, config, *arguments, **named):
        with mock.patch.object(config, "sequence_parallel", False):
            norm = create(kind, config, *arguments, **named)
        for parameter in norm.parameters():
            parameter.sequence_parallel = config.sequence_parallel
        return norm

    WrappedTorchNorm.__new__ = create_marked


def _install_fp8():
    fp8_utils.HAVE_TE_FP8_TENSOR_CLASS = fp8_utils.HAVE_TE_MXFP8TENSOR = True
    fp8_utils.FP8_TENSOR_CLASS = float8.QuantizedTensor
    fp8_utils.MXFP8Tensor = mxfp8.MXFP8Tensor
    fp8_utils.te_post_all_gather_processing = te_utils.post_all_gather_processing
    fp8_utils._modify_underlying_storage_impl = te_utils.replace_raw_data
    fp8_utils._quantize_param_shard_impl = partial(
        te_utils.quantize_master_weights, manual_post_all_gather_processing=True
    )
    wrap = Float16Module.__init__

    def wrap_and_quantize(self, config, module):
        wrap(self, config, module)
        if config.fp8_param:
            _quantize_weights(module, config.fp8_recipe)

    Float16Module.__init__ = wrap_and_quantize


def _quantize_weights(model, recipe):
    """Give the local linear layers FP8 weights, as Transformer Engine's layers have them."""
    for name, layer in model.named_modules():
        if isinstance(layer, LINEAR) and "decoder" in name:
            layer.weight = _quantized(layer.weight, recipe)


def _quantized(weight, recipe):
    if recipe == "mxfp8":
        quantizer = mxfp8.MXFP8Quantizer(E4M3)
    elif recipe == "delayed":
        scale, amax = (torch.full([1], value, device="cuda") for value in (64.0, 0.0))
        quantizer = float8.Float8Quantizer(scale, amax, E4M3)
    else:
        quantizer = float8.Float8CurrentScalingQuantizer(E4M3, weight.device)
    initial = weight.detach()
    with torch.no_grad():
        quantized = torch.nn.Parameter(quantizer(initial), weight.requires_grad)
    vars(quantized).update(vars(weight))
    quantized.get_high_precision_init_val = initial.cpu
    quantized.clear_high_precision_init_val = lambda: None
    return quantized

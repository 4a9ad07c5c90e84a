"""Transformer Engine's own FusedAdam and FP8 tensors, which run here on ``te_kernels.py``.

Its packages are imported without their ``__init__``, which would load the compiled libraries.
Afterwards they leave ``sys.modules`` again, so that Megatron does not try to use the layers.
"""

import importlib
import sys
from pathlib import Path
from types import ModuleType

import te_kernels

# .ci/gpu-setup installs it.
ROOT = Path(sys.prefix, "transformer-engine/site-packages/transformer_engine")
assert ROOT.is_dir(), "Transformer Engine is not installed: run .ci/gpu-setup"


def _package(name, **names):
    package = ModuleType(f"transformer_engine{name}")
    vars(package).update(names, __path__=[str(ROOT) + name.replace(".", "/")])
    sys.modules[package.__name__] = package


def _imported(name):
    return importlib.import_module(f"transformer_engine.pytorch.{name}")


sys.modules["transformer_engine_torch"] = te_kernels
for _name in ("", ".pytorch", ".pytorch.optimizers"):
    _package(_name)
_package(".common", decode_cudnn_version=None)
_package(".debug.pytorch.debug_quantization", DebugQuantizedTensor=type("Absent", (), {}))
_package(".pytorch.dynamo", register_value_opaque_quantizer=lambda kind: None)

fused_adam = _imported("optimizers.fused_adam")
float8 = _imported("tensor.float8_tensor")
mxfp8 = _imported("tensor.mxfp8_tensor")
utils = _imported("tensor.utils")
for _name in [one for one in sys.modules if one.startswith("transformer_engine")]:
    del sys.modules[_name]

"""For warm images: Megatron, whose import would initialize CUDA to tune unused kernels."""

import importlib
from types import SimpleNamespace
from unittest import mock

import torch

GPU = SimpleNamespace(name="", major=8, minor=0, shared_memory_per_block_optin=0)
with mock.patch.object(torch.cuda, "get_device_properties", return_value=GPU):
    for name in ("training", "core.tokenizers.text.text_tokenizer", "training.losses"):
        importlib.import_module(f"megatron.{name}")
assert not torch.cuda.is_initialized()

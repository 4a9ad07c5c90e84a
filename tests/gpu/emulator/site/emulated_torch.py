"""Replaces torch's CUDA kernels with the emulator's, and turns off those without a CPU kernel."""

import ctypes
import os
import warnings

import torch

CYCLES_PER_S = 2e9

_driver = ctypes.CDLL("libcuda.so.1")


def _sleep(cycles):
    stream = ctypes.c_void_p(torch.cuda.current_stream().cuda_stream)
    torch.cuda.check_error(_driver.emulator_busy(stream, ctypes.c_double(cycles / CYCLES_PER_S)))


def _dropout(x, p, train):
    """The CPU's kernel would draw from the CPU's generator, not from the GPU's."""
    if train is False:
        return x.clone(), torch.ones_like(x, dtype=torch.bool)
    keep = torch.empty_like(x).bernoulli_(1 - p)
    return x * keep * (1 / (1 - p) if p < 1 else 1.0), keep.bool()


def _rms_norm(x, normalized_shape, weight=None, eps=None):
    """The backward pass of the fused operator has no CPU kernel."""
    square = x.float().square().mean(tuple(range(-len(normalized_shape), 0)), keepdim=True)
    normed = x * torch.rsqrt(square + (torch.finfo(x.dtype).eps if eps is None else eps))
    return (normed if weight is None else normed * weight).to(x.dtype)


_kernels = ctypes.CDLL(os.path.join(os.path.dirname(__file__), "libkernels.so"))
_kernels.emulator_replace_kernels()
_library = torch.library.Library("aten", "IMPL")
with warnings.catch_warnings():
    warnings.simplefilter("ignore")  # torch warns that a kernel is overridden
    _library.impl("native_dropout", _dropout, "CUDA")
torch.rms_norm = _rms_norm
torch.cuda._sleep = _sleep
torch._C._set_cudnn_enabled(False)
torch.backends.cuda.enable_flash_sdp(False)
torch.backends.cuda.enable_mem_efficient_sdp(False)
torch.backends.cuda.enable_cudnn_sdp(False)

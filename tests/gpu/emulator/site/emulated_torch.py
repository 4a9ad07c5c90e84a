"""The Python side of the emulated GPU, and the controls that tests use."""

import ctypes
import os
import warnings

import torch

runtime = ctypes.CDLL("libcuda.so.1")
ctypes.CDLL(os.path.join(os.environ["EMULATED_GPU_BUILD"], "libkernels.so")).emulator_replace_kernels()


def _stream():
    return ctypes.c_void_p(torch.cuda.current_stream().cuda_stream)


def busy(seconds):
    """Enqueue a kernel that takes this long."""
    runtime.emulator_busy(_stream(), ctypes.c_double(seconds))


def _dropout(x, p, train):  # the CPU's kernel would draw from the CPU's generator
    keep = torch.empty_like(x).bernoulli_(1 - p if train is not False else 1.0)
    return x * keep * (1 / (1 - p) if p < 1 and train is not False else 1.0), keep.bool()


def _rms_norm(x, shape, weight=None, eps=None):  # the fused backward has no CPU kernel
    square = x.float().square().mean(tuple(range(-len(shape), 0)), keepdim=True)
    normed = x * torch.rsqrt(square + (torch.finfo(x.dtype).eps if eps is None else eps))
    return (normed if weight is None else normed * weight).to(x.dtype)


_library = torch.library.Library("aten", "IMPL")
with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    _library.impl("native_dropout", _dropout, "CUDA")
torch.rms_norm = _rms_norm
torch.cuda._sleep = lambda cycles: busy(cycles / 2e9)
torch.cuda._raw_device_count_nvml = lambda: int(os.environ.get("EMULATED_GPU_DEVICES", 4))
torch._C._set_cudnn_enabled(False)
torch.backends.cuda.enable_flash_sdp(False)
torch.backends.cuda.enable_mem_efficient_sdp(False)
torch.backends.cuda.enable_cudnn_sdp(False)

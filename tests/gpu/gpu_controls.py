"""Controls for GPU tests and their job scripts. They work on emulated and on real GPUs."""

import ctypes
import os

import torch

EMULATED = "EMULATED_GPU_BUILD" in os.environ
CYCLES_PER_S = 2e9  # about the clock of a data center GPU


def _driver():
    return ctypes.CDLL("libcuda.so.1")


def _current_stream():
    return ctypes.c_void_p(torch.cuda.current_stream().cuda_stream)


def busy(seconds):
    """Enqueue a kernel that takes about this long on the current stream."""
    torch.cuda._sleep(int(seconds * CYCLES_PER_S))


def fault():
    """Enqueue a kernel that fails. After it has run, every CUDA call of this process fails."""
    if EMULATED:
        _driver().emulator_fault(_current_stream())
    else:
        torch._assert_async(torch.zeros((), device="cuda"))


def contexts():
    """The indices of the GPUs on which this process has a context."""
    found = []
    for device in range(torch.cuda.device_count()):
        flags, active = ctypes.c_uint(), ctypes.c_int()
        _driver().cuDevicePrimaryCtxGetState(device, ctypes.byref(flags), ctypes.byref(active))
        if active.value:
            found.append(device)
    return found

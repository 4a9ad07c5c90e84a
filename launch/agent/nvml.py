"""Reads the GPUs' memory use from NVIDIA's management library, which does not initialize CUDA."""

from __future__ import annotations

import ctypes
from collections.abc import Mapping
from dataclasses import dataclass

_PROCESSES_MAX = 1024  # on one GPU
_NOT_AVAILABLE = 2**64 - 1


@dataclass(frozen=True, slots=True)
class GpuUsage:
    """The memory in use on one GPU."""

    used_bytes: int
    processes: Mapping[int, int]  # pid -> bytes

    @property
    def unlisted_bytes(self) -> int:
        """What the driver attributes to no process that it shows."""
        return self.used_bytes - sum(self.processes.values())


Usage = Mapping[int, GpuUsage]  # by the index that nvidia-smi shows


class _Memory(ctypes.Structure):
    _fields_ = tuple((name, ctypes.c_ulonglong) for name in ("total", "free", "used"))


class _Process(ctypes.Structure):
    _fields_ = (
        ("pid", ctypes.c_uint),
        ("used", ctypes.c_ulonglong),
        ("gpu_instance", ctypes.c_uint),
        ("compute_instance", ctypes.c_uint),
    )


class Nvml:
    """The library, for one thread at a time.  Any call may block while the driver is busy.

    Raises OSError or AttributeError if this host has no usable library.
    """

    def __init__(self) -> None:
        self._library = ctypes.CDLL("libnvidia-ml.so.1")
        self._list_processes = self._library.nvmlDeviceGetComputeRunningProcesses_v3
        self._open = False

    def usage(self) -> Usage:
        """The GPUs that answer, whatever ``CUDA_VISIBLE_DEVICES`` says."""
        self._open = self._open or self._library.nvmlInit_v2() == 0
        count = ctypes.c_uint()
        if not self._open or self._library.nvmlDeviceGetCount_v2(ctypes.byref(count)):
            return {}
        return {gpu: found for gpu in range(count.value) if (found := self._usage_of(gpu))}

    def close(self) -> None:
        """Close the devices until the next :meth:`usage`: an open GPU can't be reset."""
        if self._open:
            self._open = False
            self._library.nvmlShutdown()

    def _usage_of(self, gpu: int) -> GpuUsage | None:
        handle, memory = ctypes.c_void_p(), _Memory()
        count, processes = ctypes.c_uint(_PROCESSES_MAX), (_Process * _PROCESSES_MAX)()
        if (
            self._library.nvmlDeviceGetHandleByIndex_v2(gpu, ctypes.byref(handle))
            or self._list_processes(handle, ctypes.byref(count), processes)
            or self._library.nvmlDeviceGetMemoryInfo(handle, ctypes.byref(memory))
        ):
            return None
        listed = processes[: count.value]
        return GpuUsage(memory.used, {p.pid: p.used for p in listed if p.used != _NOT_AVAILABLE})

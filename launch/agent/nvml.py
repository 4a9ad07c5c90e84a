"""Reads the GPUs' memory use from NVIDIA's management library, which does not initialize CUDA."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass

from ftrain.launch.common.cluster.hardware import load_nvml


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


class Nvml:
    """The library, for one thread at a time.  Any call may block while the driver is busy.

    Raises OSError or ImportError if this host has no usable library.
    """

    def __init__(self) -> None:
        self._nvml = load_nvml()
        self._open = False

    def usage(self) -> Usage:
        """The GPUs that answer, whatever ``CUDA_VISIBLE_DEVICES`` says."""
        nvml, usage = self._nvml, {}
        with suppress(nvml.NVMLError):
            if not self._open:
                nvml.nvmlInit()
                self._open = True
            for gpu in range(nvml.nvmlDeviceGetCount()):
                with suppress(nvml.NVMLError):
                    handle = nvml.nvmlDeviceGetHandleByIndex(gpu)
                    listed = nvml.nvmlDeviceGetComputeRunningProcesses(handle)
                    sizes = {p.pid: p.usedGpuMemory for p in listed if p.usedGpuMemory is not None}
                    usage[gpu] = GpuUsage(nvml.nvmlDeviceGetMemoryInfo(handle).used, sizes)
        return usage

    def close(self) -> None:
        """Close the devices until the next :meth:`usage`: an open GPU can't be reset."""
        if self._open:
            self._open = False
            with suppress(self._nvml.NVMLError):
                self._nvml.nvmlShutdown()

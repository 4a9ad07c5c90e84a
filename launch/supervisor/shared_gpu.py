"""Decides whether the ranks share a GPU, and says so."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from ftrain.comms.environment import inherited_environment
from ftrain.configs.schema import FtrainConfig, LaunchConfig
from ftrain.launch.common.cluster.devices import shared_device
from ftrain.launch.common.cluster.hardware import load_nvml


def with_shared_gpu(config: FtrainConfig) -> FtrainConfig:
    """Local nodes are a rehearsal, so they share the GPU of a host that has only one.

    Nodes with several ranks do so only on request.  Their ``LOCAL_RANK`` would change, also in a
    script that trains on the CPU.
    """
    launch = config.launch
    is_drill = launch.local_nodes > 1 and launch.nproc_per_node == 1
    if launch.share_gpu or not is_drill or _visible_gpus() != 1:
        return config
    return replace(config, launch=replace(launch, share_gpu=True))


def sharing_notes(settings: LaunchConfig) -> list[str]:
    """The line that a launch with a shared GPU begins with."""
    if not settings.share_gpu or not _visible_gpus():
        return []
    device = shared_device()
    local_rank = "; each has LOCAL_RANK=0" if settings.nproc_per_node > 1 else ""
    return [
        f"the ranks on this host share GPU {device} and take turns on it, "
        f"so no rank is judged slow{local_rank}"
    ]


def _visible_gpus() -> int:
    """Counts with NVML, because importing torch would delay the launch."""
    try:
        nvml = load_nvml()
    except OSError, ImportError:
        return 0
    count = 0
    with suppress(nvml.NVMLError):
        nvml.nvmlInit()
        try:
            count = nvml.nvmlDeviceGetCount()
        finally:
            nvml.nvmlShutdown()
    visible = inherited_environment().get("CUDA_VISIBLE_DEVICES")
    if visible is None:
        return count
    return min(count, len(visible.split(","))) if shared_device() else 0

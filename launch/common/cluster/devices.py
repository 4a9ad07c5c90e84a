"""torchrun's ``--virtual-local-rank`` and ``--numa-binding``: a rank's GPU and the CPUs near it."""

from __future__ import annotations

import inspect
import os
from typing import Any

from ftrain.comms.environment import (
    inherited_environment,
    launch_context,
    rank_environment,
    watch_context,
)
from ftrain.comms.errors import UsageError
from ftrain.configs.schema import LaunchConfig
from ftrain.runtime.base.patching.catalog import NUMA_BINDING, check


def virtual_device(settings: LaunchConfig, local_rank: int) -> str | None:
    """A rank's ``CUDA_VISIBLE_DEVICES``; None without ``launch.virtual_local_rank``.

    Raises :class:`UsageError` if the launcher sees too few GPUs.
    """
    if not settings.virtual_local_rank:
        return None
    visible = inherited_environment().get("CUDA_VISIBLE_DEVICES")
    if visible is None:
        return str(local_rank)
    devices = visible.split(",")
    if local_rank >= len(devices):
        raise UsageError(
            f"--virtual-local-rank: CUDA_VISIBLE_DEVICES={visible} has no GPU for local rank"
            f" {local_rank}: list more GPUs, or lower --nproc-per-node"
        )
    return devices[local_rank].strip()


def bind_to_numa_node() -> None:
    """Apply ``launch.numa_binding`` to this rank. Raises :class:`UsageError` if that fails."""
    context = launch_context() or watch_context()
    if context is None or not context.config.launch.numa_binding:
        return
    settings = context.config.launch
    gpu = 0 if settings.virtual_local_rank else rank_environment().local_rank
    check([NUMA_BINDING])
    try:
        from torch.numa import binding

        options = binding.NumaOptions(binding.AffinityMode(settings.numa_binding))
        cpus_of = binding._get_validated_logical_cpus_to_bind_to
        # Newer versions of torch have renamed this keyword.
        is_newer = "device_index" in inspect.signature(cpus_of).parameters
        index: dict[str, Any] = {"device_index" if is_newer else "gpu_index": gpu}
        cpus = cpus_of(**index, numa_options=options)
        for thread in os.listdir("/proc/self/task"):  # looking up the GPU has started some
            os.sched_setaffinity(int(thread), cpus)
    except Exception as error:  # torch raises many types for a missing GPU or sysfs entry
        raise UsageError(
            f"--numa-binding {settings.numa_binding}: no CPUs were found for GPU {gpu}"
            f" ({type(error).__name__}: {error}): leave the option out on this host"
        ) from None

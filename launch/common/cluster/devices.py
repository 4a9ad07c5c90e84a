"""A rank's GPU, under ``--virtual-local-rank`` and ``--share-gpu``, and the CPUs near it."""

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

# NCCL takes ranks that share a GPU for hosts of their own.  They must not look for NVLink or RDMA
# between them, and their kernels need few blocks, because a socket is the limit.
_SHARED_GPU_NCCL = {
    "NCCL_NET": "Socket",
    "NCCL_MNNVL_ENABLE": "0",
    "NCCL_NVLS_ENABLE": "0",
    "NCCL_MAX_CTAS": "2",
}


def virtual_device(settings: LaunchConfig, local_rank: int) -> str | None:
    """A rank's ``CUDA_VISIBLE_DEVICES``; None without ``launch.virtual_local_rank``.

    Raises :class:`UsageError` if the launcher sees too few GPUs.
    """
    if not settings.virtual_local_rank or settings.share_gpu:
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


def shared_device() -> str:
    """The GPU that ranks would share: the first visible one, or "" if the user has hidden all."""
    first = inherited_environment().get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0].strip()
    return "" if first.startswith("-") else first


def shared_gpu_environment(settings: LaunchConfig) -> dict[str, str]:
    """What all ranks of a host have under ``launch.share_gpu``.  The user's NCCL variables stay."""
    if not settings.share_gpu:
        return {}
    on_one_host = settings.local_nodes or settings.nnodes == 1
    defaults = _SHARED_GPU_NCCL | ({"NCCL_SOCKET_IFNAME": "lo"} if on_one_host else {})
    own = inherited_environment()
    variables = {name: own.get(name, value) for name, value in defaults.items()}
    return variables | {"CUDA_VISIBLE_DEVICES": shared_device()}


def nccl_host_id(settings: LaunchConfig, node: int, local_rank: int) -> str | None:
    """A rank's ``NCCL_HOSTID``; None without ``launch.share_gpu``.

    NCCL refuses two ranks only if their GPU and this ID are equal.  It reads the ID once, and a
    spare's or a survivor's process may become another rank.  Its node and local rank stay.
    """
    if not settings.share_gpu:
        return None
    return f"{inherited_environment().get('NCCL_HOSTID', 'ftrain')}-{node}-{local_rank}"


def bind_to_numa_node() -> None:
    """Apply ``launch.numa_binding`` to this rank. Raises :class:`UsageError` if that fails."""
    context = launch_context() or watch_context()
    if context is None or not context.config.launch.numa_binding:
        return
    settings = context.config.launch
    gpu = 0 if settings.sees_one_gpu else rank_environment().local_rank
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

"""Whether NCCL could use a host's InfiniBand and RoCE ports.

A container sees the host's ports in sysfs even if it has none of their devices.  NCCL then falls
back to TCP without an error.
"""

from __future__ import annotations

import ctypes
import os
import re
import resource
from contextlib import suppress
from pathlib import Path

from ftrain.launch.common.output.formatting import size_text

_CAP_IPC_LOCK = 14
_LOCKED_BYTES_MIN = 1 << 30  # the usual defaults are 64 KiB and 8 MiB
HELP = "docs/reference/clusters.md#infiniband-and-roce"


def openable_devices(root: Path = Path("/")) -> set[str]:
    """The adapters, such as ``mlx5_0``, whose verbs device this process may open."""
    names = set()
    for verbs in root.glob("sys/class/infiniband_verbs/uverbs*"):
        with suppress(OSError):  # a device cgroup refuses only the open
            os.close(os.open(root / "dev/infiniband" / verbs.name, os.O_RDWR))
            names.add((verbs / "ibdev").read_text().strip())
    return names


def process_warnings(root: Path = Path("/"), library: str = "libibverbs.so.1") -> list[str]:
    """What else keeps this process from using a device that it can open."""
    warnings = []
    try:
        ctypes.CDLL(library)
    except OSError:
        warnings.append(f"{library} can't be loaded, so NCCL would use TCP: install rdma-core")
    limit = resource.getrlimit(resource.RLIMIT_MEMLOCK)[0]
    if 0 <= limit < _LOCKED_BYTES_MIN and not _may_lock_memory(root):
        warnings.append(
            f"locked memory is limited to {size_text(limit)}, so NCCL may fail to register its"
            f" buffers: set `ulimit -l unlimited`, or give the container IPC_LOCK ({HELP})"
        )
    return warnings


def _may_lock_memory(root: Path) -> bool:
    """The capability lifts the limit, except in a user namespace."""
    with suppress(OSError):  # a kernel may have no user namespaces
        if (root / "proc/self/uid_map").read_text().split() != ["0", "0", str(2**32 - 1)]:
            return False
    found = re.search(rb"CapEff:\s*(\w+)", (root / "proc/self/status").read_bytes())
    return bool(found and int(found[1], 16) >> _CAP_IPC_LOCK & 1)

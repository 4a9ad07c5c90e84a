"""How much memory this process may use, and how much of it is free.

Only the NUMA nodes that :mod:`ftrain.comms.host.numa` calls usable are counted.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from ftrain.comms.host.kernel_files import cgroup_directories, keyed_numbers, read_text
from ftrain.comms.host.numa import MemoryNodes, memory_nodes, node_meminfo

_UNLIMITED_BYTES = 1 << 60  # cgroup v1 writes "no limit" as a number near 2**63

# A cgroup's limits, each with the file that has what counts against it.
_LIMITS = (
    ("memory.max", "memory.current"),
    ("memory.high", "memory.current"),  # beyond it the kernel stalls the job
    ("memory.limit_in_bytes", "memory.usage_in_bytes"),
    ("memory.memsw.limit_in_bytes", "memory.memsw.usage_in_bytes"),
)


@dataclass(frozen=True, slots=True)
class HostMemory:
    """The memory that this process shares with the others of its host or cgroup."""

    limit_bytes: int
    free_bytes: int  # that can be taken without swapping or being killed


def available_memory_bytes(root: Path = Path("/")) -> int:
    """Memory that can be taken without swapping or being killed, in bytes."""
    return host_memory(root).free_bytes


def host_memory(root: Path = Path("/")) -> HostMemory:
    """The least that the host, its usable nodes and every visible cgroup (v1 or v2) allow.

    Page cache counts as free, because the kernel gives it back. ``root`` is for tests.
    """
    host = keyed_numbers(root / "proc/meminfo")
    bounds = [HostMemory(host["MemTotal"], host["MemAvailable"])]
    if (nodes := memory_nodes(root)) is not None:
        usable = node_meminfo(nodes.usable, root)
        if usable["MemTotal"]:  # a sandbox may hide the nodes' files
            free_bytes = _free_or_cached_bytes(usable) - _reserved_bytes(host, nodes)
            bounds.append(HostMemory(usable["MemTotal"], free_bytes))
    for depth, directory in enumerate(cgroup_directories(root, "memory")):
        bounds += _cgroup_bounds(directory, is_own=depth == 0)
    return HostMemory(
        limit_bytes=min(bound.limit_bytes for bound in bounds),
        free_bytes=max(0, min(bound.free_bytes for bound in bounds)),
    )


def may_have_hidden_limit(root: Path = Path("/")) -> bool:
    """Whether this container has no memory limit, and can't see those of the cgroups above it.

    With cgroup v2, no file shows a limit from outside the cgroup namespace.
    """
    is_container = (root / "sys/fs/cgroup/memory.max").exists()  # the real root has no such file
    directories = cgroup_directories(root, "memory")
    limits = (_number(directory, name) for directory in directories for name, _ in _LIMITS)
    return is_container and all(limit is None for limit in limits)


def unused_bytes(nodes: MemoryNodes, root: Path = Path("/")) -> int:
    """What the usable nodes can supply without dropping page cache."""
    reserved_bytes = _reserved_bytes(keyed_numbers(root / "proc/meminfo"), nodes)
    return max(0, node_meminfo(nodes.usable, root)["MemFree"] - reserved_bytes)


def _free_or_cached_bytes(meminfo: Counter[str]) -> int:
    slab_bytes = meminfo["KReclaimable"] or meminfo["SReclaimable"]
    return meminfo["MemFree"] + meminfo["Active(file)"] + meminfo["Inactive(file)"] + slab_bytes


def _reserved_bytes(host: Counter[str], nodes: MemoryNodes) -> int:
    """The usable nodes' part of what the kernel keeps free for itself.

    A node has no ``MemAvailable``, so this comes from the host's.  The kernel keeps nearly all of
    its reserves on the nodes with CPUs.
    """
    host_bytes = max(0, _free_or_cached_bytes(host) - host["MemAvailable"])
    return host_bytes * len(nodes.usable) // max(len(nodes.usable), len(nodes.with_cpus))


def _cgroup_bounds(directory: Path, *, is_own: bool) -> list[HostMemory]:
    """What each limit of a cgroup leaves.  Pages on a GPU's node count against them too."""
    limits = [(_number(directory, limit), usage) for limit, usage in _LIMITS]
    if not is_own and all(limit is None for limit, _ in limits):
        return []  # memory.stat is slow to read near the top of the tree
    stat = keyed_numbers(f"{directory}/memory.stat")
    # With cgroup v1, this shows a container the limits above its own cgroup.
    limits.append((stat.get("hierarchical_memory_limit"), "memory.usage_in_bytes"))
    bounds = []
    for limit, usage_file in limits:
        if limit is None or limit >= _UNLIMITED_BYTES:
            continue
        if (usage := _number(directory, usage_file)) is not None:
            bounds.append(HostMemory(limit, limit - max(0, usage - _reclaimable_bytes(stat))))
    return bounds


def _reclaimable_bytes(stat: Counter[str]) -> int:
    """The page cache on the kernel's two reclaim lists and its caches of inodes and names.

    ``file`` and ``cache`` would be wrong: they include shared memory, such as snapshots, and
    locked pages.  Only cgroup v1 has ``total_`` keys, which include child cgroups.
    """
    keys = ("active_file", "inactive_file", "slab_reclaimable")
    return sum(stat[f"total_{key}"] or stat[key] for key in keys)


def _number(directory: Path, name: str) -> int | None:
    """None if the file is not there, or says that there is no limit."""
    text = read_text(f"{directory}/{name}").strip()
    return int(text) if text.isdecimal() and int(text) < _UNLIMITED_BYTES else None

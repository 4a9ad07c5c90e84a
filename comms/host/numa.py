"""Which NUMA nodes hold the CPUs' memory, and which hold that of GPUs or other devices."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from ftrain.comms.host.kernel_files import keyed_numbers, read_text

_NODES = "sys/devices/system/node"
_CPUSET = re.compile(r"^Mems_allowed_list:\s*(\S+)", re.M)
_MEMBIND = re.compile(r"\w+ bind(?:=[a-z|]+)?:(\S+)\s")
# The kernel walks the pages of each mapping that it reports, so little more than a line is read.
_FIRST_MAPPING_BYTES = 128


@dataclass(frozen=True, slots=True)
class MemoryNodes:
    """The NUMA nodes that have memory, as this process may use them."""

    with_cpus: frozenset[int]  # on the whole host
    usable: frozenset[int]  # that ftrain counts and takes memory from
    avoided: frozenset[int]  # without CPUs, but the kernel would take memory from them too


def memory_nodes(root: Path = Path("/")) -> MemoryNodes | None:
    """The host's nodes; None if all of its memory is usable.  ``root`` is for tests."""
    with_memory = _numbers(read_text(root / _NODES / "has_memory"))
    if len(with_memory) < 2:
        return None
    with_cpus = with_memory & _numbers(read_text(root / _NODES / "has_cpu"))
    allowed = _allowed(root, with_memory)
    usable = allowed & with_cpus or allowed
    if usable == with_memory:
        return None
    return MemoryNodes(with_cpus, usable, allowed - usable)


def node_cpus(root: Path = Path("/")) -> dict[int, frozenset[int]]:
    """The CPUs of each node that has any."""
    return {
        node: cpus
        for node in _numbers(read_text(root / _NODES / "has_cpu"))
        if (cpus := _numbers(read_text(root / _NODES / f"node{node}/cpulist")))
    }


def node_meminfo(nodes: Iterable[int], root: Path = Path("/")) -> Counter[str]:
    """The sums of these nodes' ``meminfo`` files, in bytes."""
    sums: Counter[str] = Counter()
    for node in nodes:
        sums.update(keyed_numbers(root / _NODES / f"node{node}/meminfo"))
    return sums


def has_gpu_nodes(root: Path = Path("/")) -> bool:
    """Whether NVIDIA's driver can add its GPUs' memory to the host's NUMA nodes.

    The files are not read: that takes a lock of the driver, which a failed GPU may hold.
    """
    return any((root / "proc/driver/nvidia/gpus").glob("*/numa_status"))


def _allowed(root: Path, nodes: frozenset[int]) -> frozenset[int]:
    """The nodes that the cpuset and ``numactl --membind`` leave to this process."""
    cpuset = _CPUSET.search(read_text(root / "proc/self/status"))
    membind = _MEMBIND.match(read_text(root / "proc/self/numa_maps", _FIRST_MAPPING_BYTES))
    for found in (cpuset, membind):
        if found:
            nodes = nodes & _numbers(found[1]) or nodes
    return nodes


def _numbers(text: str) -> frozenset[int]:
    """The numbers in a list such as ``0-3,8``."""
    ranges = re.findall(r"(\d+)(?:-(\d+))?", text)
    return frozenset(n for first, last in ranges for n in range(int(first), int(last or first) + 1))

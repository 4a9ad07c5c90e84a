"""Places a snapshot's pages: in the CPUs' memory, near their rank, and in huge pages.

In this file a *node* is a NUMA node. ``memory.py`` and the other allocators call these functions.

Nearness and huge pages only make copies faster, so it is ignored if the kernel refuses them.
Staying in the CPUs' memory matters more. On some hosts GPU memory appears as NUMA nodes, and the
kernel would rather *spill* snapshots there than drop page cache. ``mbind`` forbids that. Where
``mbind`` is refused, as in a default container, :class:`SpillCheck` tells callers not to allocate.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import platform
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from ftrain.comms.host.host_memory import available_memory_bytes, unused_bytes
from ftrain.comms.host.kernel_files import read_text
from ftrain.comms.host.numa import has_gpu_nodes, memory_nodes, node_cpus, node_meminfo

ALLOW_MBIND = "give the container the capability SYS_NICE (docker run --cap-add SYS_NICE)"

_ROOT = Path("/")
_HUGE_PAGES = "sys/kernel/mm/transparent_hugepage"
_HUGE_PAGES_MIN = 16  # a smaller file gets none, because its last huge page may be mostly unused
_SPILL_BYTES_MIN = 16 * 1024 * 1024  # less is noise: the kernel's counters lag by some MiB
_SYS_MBIND = {"x86_64": 237, "aarch64": 235}  # system call numbers; libc has no function for it
_MPOL_DEFAULT = 0
_MPOL_PREFERRED = 1  # use the given node, or any other if it is full
_MPOL_BIND = 2  # use the nearest of the given nodes that has room, and no other
_NODES_MAX = 1024  # bits in mbind's mask
_WORD_BITS = 8 * ctypes.sizeof(ctypes.c_ulong)
_MAP_FAILED = ctypes.c_void_p(-1).value


def bound_numa_node() -> int:
    """Return the NUMA node that has all CPUs that this thread may use.

    The result is -1 if the CPUs span several nodes, or if the host has only one node with CPUs.
    """
    nodes = node_cpus(_ROOT)
    if len(nodes) < 2:
        return -1
    allowed = os.sched_getaffinity(0)
    return next((node for node, cpus in nodes.items() if allowed <= cpus), -1)


def place_file(fd: int, nbytes: int, node: int) -> None:
    """Make a memfd's future pages come from the CPUs' memory, if possible from ``node`` (-1: any).

    A file has only one policy. If some nodes have to be avoided, the policy does that, and can't
    prefer ``node`` as well. So allocate the pages within :func:`on_cpus_of`. Allocate no more than
    is free, because a bound file can't fall back on other nodes.
    """
    nodes = memory_nodes(_ROOT)
    if nodes is not None and nodes.avoided:
        _set_file_policy(fd, 0, nbytes, _MPOL_BIND, nodes.usable)
    else:
        prefer_numa_node(fd, nbytes, node)


def place_range(fd: int, offset: int, nbytes: int) -> None:
    """Make the future pages of a range of a memfd come from the CPUs' memory, if that has room."""
    if nodes := _nodes_with_room(nbytes):
        _set_file_policy(fd, offset, nbytes, _MPOL_BIND, nodes)


def place_mapping(mapping: mmap.mmap) -> None:
    """Make an anonymous mapping's future pages come from the CPUs' memory, if that has room."""
    if nodes := _nodes_with_room(len(mapping)):
        address = ctypes.addressof(ctypes.c_char.from_buffer(mapping))
        _mbind(address, len(mapping), _MPOL_BIND, nodes)


def _nodes_with_room(nbytes: int) -> frozenset[int]:
    """Return the nodes to bind ``nbytes`` of new memory to, or none if it should not be bound.

    No binding is needed if no node has to be avoided. Binding to full nodes would make the kernel
    kill a rank.
    """
    nodes = memory_nodes(_ROOT)
    if nodes is None or not nodes.avoided or nbytes >= available_memory_bytes(_ROOT):
        return frozenset()
    return nodes.usable


def prefer_numa_node(fd: int, nbytes: int, node: int) -> None:
    """Make the future pages of a memfd's first ``nbytes`` prefer ``node``; -1 does nothing."""
    if 0 <= node < _NODES_MAX:
        _set_file_policy(fd, 0, nbytes, _MPOL_PREFERRED, [node])


@contextmanager
def on_cpus_of(node: int) -> Iterator[None]:
    """Run this thread on a node's CPUs during the block, so that new pages come from that node.

    Unlike :func:`prefer_numa_node`, this can be combined with a binding, and needs no ``mbind``.
    With -1 it does nothing.
    """
    old_cpus = os.sched_getaffinity(0)
    cpus = old_cpus & node_cpus(_ROOT).get(node, frozenset()) if node >= 0 else set()
    if cpus:
        with suppress(OSError):
            os.sched_setaffinity(0, cpus)
    try:
        yield
    finally:
        if cpus:
            with suppress(OSError):
                os.sched_setaffinity(0, old_cpus)


class SpillCheck:
    """Detects that new shared memory would land in GPU memory, where ``mbind`` can't prevent it.

    Create one before allocating. On all other hosts its checks return False. Nodes that have
    neither CPUs nor a GPU need no check: their memory is slower, but the job does not miss it.
    """

    def __init__(self) -> None:
        nodes = memory_nodes(_ROOT)
        has_avoided_nodes = nodes is not None and nodes.avoided
        may_spill = has_avoided_nodes and has_gpu_nodes(_ROOT) and not _may_mbind()
        self._nodes = nodes if may_spill else None
        self._before_bytes = self._shared_bytes()

    @property
    def is_needed(self) -> bool:
        """Whether new memory can end up on a GPU."""
        return self._nodes is not None

    def is_expected(self, nbytes: int) -> bool:
        """Whether the kernel would put a part of ``nbytes`` of new memory on a GPU."""
        return self._nodes is not None and nbytes > unused_bytes(self._nodes, _ROOT)

    def has_happened(self) -> bool:
        """Whether shared memory on the GPUs has grown since this check was created."""
        return self._shared_bytes() - self._before_bytes >= _SPILL_BYTES_MIN

    def _shared_bytes(self) -> int:
        """Return how much shared memory is on the nodes that snapshots should avoid."""
        return 0 if self._nodes is None else node_meminfo(self._nodes.avoided, _ROOT)["Shmem"]


def _set_file_policy(fd: int, offset: int, nbytes: int, mode: int, nodes: Collection[int]) -> None:
    """Set the NUMA policy of a range of a memfd, through a temporary mapping.

    The policy belongs to the file, so it outlasts that mapping.
    """
    libc = ctypes.CDLL(None)
    size = ctypes.c_size_t(nbytes)
    libc.mmap.restype = ctypes.c_void_p  # unlike Python's mmap, it maps beyond the file's end
    address = libc.mmap(None, size, mmap.PROT_READ, mmap.MAP_SHARED, fd, ctypes.c_int64(offset))
    if address != _MAP_FAILED:
        _mbind(address, nbytes, mode, nodes)
        libc.munmap(ctypes.c_void_p(address), size)


def _may_mbind() -> bool:
    """Whether this process is allowed to call ``mbind``, as a call for an empty range shows."""
    return _mbind(0, 0, _MPOL_DEFAULT, ())


def _mbind(address: int, nbytes: int, mode: int, nodes: Collection[int]) -> bool:
    """Set the policy of a range of addresses; False if the kernel or a sandbox refuses."""
    number = _SYS_MBIND.get(platform.machine())
    if number is None:
        return False
    mask = (ctypes.c_ulong * (_NODES_MAX // _WORD_BITS))()
    for node in nodes:
        mask[node // _WORD_BITS] |= 1 << node % _WORD_BITS
    word = ctypes.c_ulong
    arguments = (word(address), word(nbytes), word(mode), mask, word(_NODES_MAX + 1), word(0))
    return not ctypes.CDLL(None).syscall(word(number), *arguments)


def huge_page_bytes() -> int:
    """Return the size of a huge page, or 0 if the kernel has none.

    It is 2 MiB with base pages of 4 KiB, and 512 MiB with base pages of 64 KiB.
    """
    return int(read_text(_ROOT / _HUGE_PAGES / "hpage_pmd_size") or 0)


def huge_pages_need_advice(nbytes: int) -> bool:
    """Whether a memfd of this size should get huge pages through :func:`advise_huge_pages`.

    That applies only in the kernel's ``advise`` mode. In its other modes, advice changes nothing.
    """
    mode = read_text(_ROOT / _HUGE_PAGES / "shmem_enabled")
    if "[advise]" not in mode:
        return False
    least_bytes = _HUGE_PAGES_MIN * huge_page_bytes()
    return 0 < least_bytes <= nbytes


def advise_huge_pages(mapping: mmap.mmap) -> None:
    """Ask the kernel to use huge pages for what is first touched through this mapping."""
    with suppress(OSError):
        mapping.madvise(mmap.MADV_HUGEPAGE)

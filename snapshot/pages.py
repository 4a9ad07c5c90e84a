"""Where a snapshot's pages lie: in the CPUs' memory, near their rank, and in huge pages.

The last two only make copies faster, so a refusal is ignored.  On hosts whose GPU memory appears as
NUMA nodes, the kernel would rather take that than drop page cache.  ``mbind`` forbids it, and where
that call is refused, :class:`SpillCheck` tells the callers not to allocate.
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
_HUGE_PAGES_MIN = 16  # in a file, because the last one may be mostly unused
_SPILL_BYTES_MIN = 16 * 1024 * 1024  # the kernel's counters lag by some MiB
_SYS_MBIND = {"x86_64": 237, "aarch64": 235}  # libc has no function for it
_MPOL_DEFAULT = 0
_MPOL_PREFERRED = 1  # a full node falls back to all others
_MPOL_BIND = 2  # the nearest of the given nodes that has room
_NODES_MAX = 1024
_WORD_BITS = 8 * ctypes.sizeof(ctypes.c_ulong)
_MAP_FAILED = ctypes.c_void_p(-1).value


def bound_numa_node() -> int:
    """The NUMA node with all CPUs that this thread may use; -1 if none, or it is the only one."""
    nodes = node_cpus(_ROOT)
    if len(nodes) < 2:
        return -1
    allowed = os.sched_getaffinity(0)
    return next((node for node, cpus in nodes.items() if allowed <= cpus), -1)


def place_file(fd: int, nbytes: int, node: int) -> None:
    """Take a memfd's future pages from the CPUs' memory, if possible from this node; -1: from any.

    Allocate them within :func:`on_cpus_of`, and only as far as memory is free.
    """
    nodes = memory_nodes(_ROOT)
    if nodes is not None and nodes.avoided:
        _set_file_policy(fd, 0, nbytes, _MPOL_BIND, nodes.usable)
    else:
        prefer_numa_node(fd, nbytes, node)


def place_range(fd: int, offset: int, nbytes: int) -> None:
    """Take the future pages of a part of a memfd from the CPUs' memory, if that has room."""
    if nodes := _nodes_with_room(nbytes):
        _set_file_policy(fd, offset, nbytes, _MPOL_BIND, nodes)


def place_mapping(mapping: mmap.mmap) -> None:
    """Take the future pages of an anonymous mapping from the CPUs' memory, if that has room."""
    if nodes := _nodes_with_room(len(mapping)):
        address = ctypes.addressof(ctypes.c_char.from_buffer(mapping))
        _mbind(address, len(mapping), _MPOL_BIND, nodes)


def _nodes_with_room(nbytes: int) -> frozenset[int]:
    """The nodes to bind new memory to, if any.  Binding to full ones would get a rank killed."""
    nodes = memory_nodes(_ROOT)
    if nodes is None or not nodes.avoided or nbytes >= available_memory_bytes(_ROOT):
        return frozenset()
    return nodes.usable


def prefer_numa_node(fd: int, nbytes: int, node: int) -> None:
    """Take a memfd's future pages, up to ``nbytes``, from this node; -1: from any."""
    if 0 <= node < _NODES_MAX:
        _set_file_policy(fd, 0, nbytes, _MPOL_PREFERRED, [node])


@contextmanager
def on_cpus_of(node: int) -> Iterator[None]:
    """Run this thread on a node's CPUs, so that its new pages come from there first; -1: on any.

    Unlike a preferred node, this goes together with a binding, and needs no ``mbind``.
    """
    before = os.sched_getaffinity(0)
    cpus = before & node_cpus(_ROOT).get(node, frozenset()) if node >= 0 else set()
    if cpus:
        with suppress(OSError):
            os.sched_setaffinity(0, cpus)
    try:
        yield
    finally:
        if cpus:
            with suppress(OSError):
                os.sched_setaffinity(0, before)


class SpillCheck:
    """Watches for new shared memory on GPUs' nodes, where ``mbind`` can't keep it away from them.

    Other nodes without CPUs need no check: memory there is slower, but the job does not miss it.
    """

    def __init__(self) -> None:
        nodes = memory_nodes(_ROOT)
        exposed = nodes is not None and nodes.avoided and has_gpu_nodes(_ROOT) and not _may_mbind()
        self._nodes = nodes if exposed else None
        self._before_bytes = self._shared_bytes()

    @property
    def is_needed(self) -> bool:
        """Whether new memory can end up on a GPU."""
        return self._nodes is not None

    def is_expected(self, nbytes: int) -> bool:
        """Whether the kernel would take a part of ``nbytes`` more from a GPU."""
        return self._nodes is not None and nbytes > unused_bytes(self._nodes, _ROOT)

    def has_happened(self) -> bool:
        """Whether shared memory on the GPUs has grown since this check was created."""
        return self._shared_bytes() - self._before_bytes >= _SPILL_BYTES_MIN

    def _shared_bytes(self) -> int:
        return 0 if self._nodes is None else node_meminfo(self._nodes.avoided, _ROOT)["Shmem"]


def _set_file_policy(fd: int, offset: int, nbytes: int, mode: int, nodes: Collection[int]) -> None:
    """The policy belongs to the file, so it outlasts the mapping through which it is set."""
    libc = ctypes.CDLL(None)
    size = ctypes.c_size_t(nbytes)
    libc.mmap.restype = ctypes.c_void_p  # unlike Python's mmap, it maps beyond the file's end
    address = libc.mmap(None, size, mmap.PROT_READ, mmap.MAP_SHARED, fd, ctypes.c_int64(offset))
    if address != _MAP_FAILED:
        _mbind(address, nbytes, mode, nodes)
        libc.munmap(ctypes.c_void_p(address), size)


def _may_mbind() -> bool:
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
    """The size of a huge page: 2 MiB with pages of 4 KiB, 512 MiB with 64 KiB; 0 without any."""
    return int(read_text(_ROOT / _HUGE_PAGES / "hpage_pmd_size") or 0)


def huge_pages_need_advice(nbytes: int) -> bool:
    """Whether a memfd of this size gets huge pages, but only through :func:`advise_huge_pages`.

    In the kernel's other modes it gets them always or never.
    """
    mode = read_text(_ROOT / _HUGE_PAGES / "shmem_enabled")
    return "[advise]" in mode and nbytes >= _HUGE_PAGES_MIN * huge_page_bytes() > 0


def advise_huge_pages(mapping: mmap.mmap) -> None:
    """Ask for huge pages where this mapping is first touched."""
    with suppress(OSError):
        mapping.madvise(mmap.MADV_HUGEPAGE)

"""Where a slot's pages lie: on its rank's NUMA node, and in huge pages if the kernel allows them.

Both only make copies faster, so a refusal is ignored.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import platform
from contextlib import suppress
from pathlib import Path

_NODES = Path("/sys/devices/system/node")
_HUGE_PAGE_MODE = Path("/sys/kernel/mm/transparent_hugepage/shmem_enabled")
_HUGE_BYTES_MIN = 32 * 1024 * 1024  # the last huge page may be mostly unused
_SYS_MBIND = {"x86_64": 237, "aarch64": 235}  # libc has no function for it
_MPOL_PREFERRED = 1  # a full node falls back to the others
_NODES_MAX = 1024
_WORD_BITS = 8 * ctypes.sizeof(ctypes.c_ulong)
_MAP_FAILED = ctypes.c_void_p(-1).value


def bound_numa_node() -> int:
    """The NUMA node with all CPUs that this thread may use; -1 if none, or it is the only one."""
    with suppress(OSError, ValueError):
        nodes = {int(path.name[4:]): _cpus(path) for path in _NODES.glob("node[0-9]*")}
        allowed = os.sched_getaffinity(0)
        if sum(map(bool, nodes.values())) > 1:
            return next((node for node, cpus in nodes.items() if allowed <= cpus), -1)
    return -1


def _cpus(node: Path) -> set[int]:
    ranges = [part.split("-") for part in (node / "cpulist").read_text().strip().split(",") if part]
    return {cpu for ends in ranges for cpu in range(int(ends[0]), int(ends[-1]) + 1)}


def prefer_numa_node(fd: int, nbytes: int, node: int) -> None:
    """Take a memfd's future pages, up to ``nbytes``, from this node; -1: from any.

    The policy belongs to the file, so it outlasts the mapping through which it is set.
    """
    number = _SYS_MBIND.get(platform.machine())
    if number is None or not 0 <= node < _NODES_MAX:
        return
    libc, size = ctypes.CDLL(None), ctypes.c_size_t(nbytes)
    libc.mmap.restype = ctypes.c_void_p  # unlike Python's mmap, it maps beyond the file's end
    address = ctypes.c_void_p(
        libc.mmap(None, size, mmap.PROT_READ, mmap.MAP_SHARED, fd, ctypes.c_int64(0))
    )
    if address.value == _MAP_FAILED:
        return
    mask = (ctypes.c_ulong * (_NODES_MAX // _WORD_BITS))()
    mask[node // _WORD_BITS] = 1 << node % _WORD_BITS
    word = ctypes.c_long
    libc.syscall(
        word(number), address, size, word(_MPOL_PREFERRED), mask, word(_NODES_MAX + 1), word(0)
    )
    libc.munmap(address, size)


def huge_pages_need_advice(nbytes: int) -> bool:
    """Whether a memfd of this size gets huge pages, but only through :func:`advise_huge_pages`.

    In the kernel's other modes it gets them always or never.
    """
    try:
        return nbytes >= _HUGE_BYTES_MIN and "[advise]" in _HUGE_PAGE_MODE.read_text()
    except OSError:
        return False


def advise_huge_pages(mapping: mmap.mmap) -> None:
    """Ask for huge pages where this mapping is first touched."""
    with suppress(OSError):
        mapping.madvise(mmap.MADV_HUGEPAGE)

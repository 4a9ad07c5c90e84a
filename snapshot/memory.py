"""Memory that outlives its writer: anonymous files, mapped by ranks and the snapshot manager.

A memfd has no name, so nothing is left behind when the last process that holds it is gone.  Pages
are taken from the system when a slot is made (:func:`os.posix_fallocate`), not at the first write:
memory that does not fit is then an error with a number in it rather than a killed process.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import threading
from collections.abc import Callable
from contextlib import suppress

from ftrain.checkpoint.formats.frozen_block import LABEL_BYTES
from ftrain.comms.errors import MemoryShortError
from ftrain.comms.host.file_size_limit import advice_for
from ftrain.comms.host.host_memory import available_memory_bytes, host_memory
from ftrain.comms.host.syscalls import memfd_create
from ftrain.snapshot.pages import (
    ALLOW_MBIND,
    SpillCheck,
    advise_huge_pages,
    huge_page_bytes,
    huge_pages_need_advice,
    on_cpus_of,
    place_file,
    place_mapping,
)
from ftrain.snapshot.protocol.custody import LEAN_SLOTS
from ftrain.snapshot.protocol.memory_plan import MARGIN

_MADV_POPULATE_WRITE = 23  # Linux 5.14; mmap.mmap(..., MAP_POPULATE) would hold the GIL
_PUNCH_HOLE = 3  # FALLOC_FL_PUNCH_HOLE, which needs FALLOC_FL_KEEP_SIZE
_MAP_FIXED = 0x10
_MAP_NORESERVE = 0x4000
_GIB = 1 << 30
_MIB = 1 << 20
_PAGE_BYTES = mmap.PAGESIZE
_BLOCK_BYTES = 512  # unit of st_blocks
_ALLOCATION_BYTES = 256 * _MIB  # between two reports of progress
_ADVICE = (
    "lower snapshot.slots, free memory on this host, or switch snapshots off with snapshot=off"
)
_SPILL = f"(it would take GPU memory, because mbind is refused here): {ALLOW_MBIND}"
_libc = ctypes.CDLL(None)


class Region:
    """One memfd and this process's map of it; the descriptor is owned."""

    __slots__ = ("fd", "nbytes", "view")

    def __init__(self, fd: int) -> None:
        """Take over ``fd`` and map the whole of it."""
        self.fd = fd
        self.nbytes = os.fstat(fd).st_size
        self.view = map_fd(fd, self.nbytes)

    @classmethod
    def create(
        cls,
        name: str,
        nbytes: int,
        on_progress: Callable[[], None] = lambda: None,
        numa_node: int = -1,
    ) -> Region:
        """New memory, all of it allocated; MemoryShortError."""
        fd = memfd_create(name)
        try:
            allocate(fd, nbytes, on_progress, numa_node)
        except MemoryShortError:
            os.close(fd)
            raise
        return cls(fd)

    def close(self) -> None:
        """Close the descriptor; the map goes when nobody uses the view any more."""
        os.close(self.fd)
        self.view = memoryview(b"")


def allocate(
    fd: int, nbytes: int, on_progress: Callable[[], None] = lambda: None, numa_node: int = -1
) -> None:
    """Make a memfd at least this long, with all its pages; MemoryShortError."""
    before = os.fstat(fd)
    place_file(fd, nbytes, numa_node)
    try:
        with on_cpus_of(numa_node):
            _take_pages(fd, nbytes, on_progress)
    except (MemoryShortError, OSError) as error:
        os.ftruncate(fd, before.st_size)
        why = str(error)
        if isinstance(error, OSError):
            why = f"({os.strerror(error.errno or 0)}): {advice_for(error, _ADVICE)}"
        raise MemoryShortError(
            f"no {in_words(nbytes)} of memory for a snapshot slot {why}"
        ) from None


def _take_pages(fd: int, nbytes: int, on_progress: Callable[[], None]) -> None:
    """Allocate piece by piece; raises OSError, or MemoryShortError with only the reason."""
    advise = huge_pages_need_advice(nbytes)
    piece_bytes = max(_ALLOCATION_BYTES, huge_page_bytes() if advise else 0)
    spill = SpillCheck()
    for start in range(0, nbytes, piece_bytes):
        # Asked each time: other ranks allocate too, and the kernel would rather kill some process
        # than say that it has no more.
        missing = nbytes - os.fstat(fd).st_blocks * _BLOCK_BYTES
        if missing > 0 and missing >= (free := available_memory_bytes()):
            raise MemoryShortError(f"({in_words(free)} are free): {_ADVICE}")
        if spill.is_expected(missing):
            raise MemoryShortError(_SPILL)
        size = min(piece_bytes, nbytes - start)
        if advise:
            _take_huge_pages(fd, start, size)
        os.posix_fallocate(fd, start, size)
        if spill.has_happened():
            raise MemoryShortError(_SPILL)
        on_progress()


def _take_huge_pages(fd: int, start: int, nbytes: int) -> None:
    """Allocate through a mapping, because ``fallocate`` can't ask for huge pages."""
    with suppress(OSError):
        os.ftruncate(fd, max(start + nbytes, os.fstat(fd).st_size))
        mapping = map_undumped(fd, nbytes, offset=start)
        advise_huge_pages(mapping)
        populate(memoryview(mapping))


def release_pages(fd: int) -> None:
    """Free a memfd's pages in the background, even where it is still mapped, and close ``fd``.

    Otherwise whoever lets go of it last would wait for that.  Pinned pages stay until unpinned.
    """

    def release() -> None:
        try:
            _libc.fallocate(
                fd, _PUNCH_HOLE, ctypes.c_int64(0), ctypes.c_int64(os.fstat(fd).st_size)
            )
        finally:
            os.close(fd)

    threading.Thread(target=release, name="ftrain-release", daemon=True).start()


def held_bytes() -> int:
    """The memory of all of ftrain's memfds in this process, as far as it is allocated now."""
    blocks: dict[int, int] = {}
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # it was closed meanwhile
            if os.readlink(f"/proc/self/fd/{name}").startswith("/memfd:ftrain-"):
                status = os.fstat(int(name))
                blocks[status.st_ino] = status.st_blocks
    return sum(blocks.values()) * _BLOCK_BYTES


def in_words(nbytes: int) -> str:
    """A size for people: MiB below one GiB."""
    return f"{nbytes / _GIB:.2f} GiB" if nbytes >= _GIB else f"{nbytes / _MIB:.4g} MiB"


def map_undumped(
    fd: int, nbytes: int, flags: int = mmap.MAP_SHARED, *, writable: bool = True, offset: int = 0
) -> mmap.mmap:
    """Map snapshot memory so that core files leave it out; ``fd`` -1: new memory."""
    protection = mmap.PROT_READ | (mmap.PROT_WRITE if writable else 0)
    mapping = mmap.mmap(fd, nbytes, flags, protection, offset=offset)
    _keep_out_of_cores(mapping)
    return mapping


def _keep_out_of_cores(mapping: mmap.mmap) -> None:
    with suppress(OSError):  # a sandbox may not know this advice
        mapping.madvise(mmap.MADV_DONTDUMP)


def map_fd(fd: int, nbytes: int, *, writable: bool = True) -> memoryview:
    """Map ``nbytes`` of a memfd; unmapped when the view and what was cut from it are gone."""
    if nbytes == 0:
        return memoryview(b"")
    mapping = map_undumped(fd, nbytes, writable=writable)
    if writable and huge_pages_need_advice(nbytes):
        advise_huge_pages(mapping)
    return memoryview(mapping)


def map_lazily(nbytes: int) -> memoryview:
    """Private zeros, which take memory only where they are written."""
    mapping = map_undumped(-1, nbytes, mmap.MAP_PRIVATE | _MAP_NORESERVE)
    place_mapping(mapping)
    return memoryview(mapping)


def map_image(slot_fd: int, offset: int, block_fd: int, *, keep_block: bool = False) -> memoryview:
    """Map the first ``offset`` bytes of a slot and a frozen block's data as one writable image.

    With ``keep_block``, writes to the block's part stay in this process. Raises OSError.
    """
    block_bytes = os.fstat(block_fd).st_size - LABEL_BYTES
    private = mmap.MAP_PRIVATE | _MAP_NORESERVE
    mapping = mmap.mmap(-1, offset + block_bytes, flags=private)  # unmaps both parts
    view = memoryview(mapping)
    start = ctypes.addressof(ctypes.c_char.from_buffer(view))
    map_at = ctypes.CDLL(None, use_errno=True).mmap
    map_at.restype = ctypes.c_void_p
    map_at.argtypes = (ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_int64)
    protection = mmap.PROT_READ | mmap.PROT_WRITE
    block_flags = private if keep_block else mmap.MAP_SHARED
    for address, nbytes, flags, fd, skipped in (
        (start, offset, mmap.MAP_SHARED, slot_fd, 0),
        (start + offset, block_bytes, block_flags, block_fd, LABEL_BYTES),
    ):
        if map_at(address, nbytes, protection, flags | _MAP_FIXED, fd, skipped) != address:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    _keep_out_of_cores(mapping)  # only now: the parts have replaced the first mapping
    return view


def populate(view: memoryview) -> None:
    """Enter the pages of a writable map into this process's page table, without the GIL.

    Saves a fault per page later; where the kernel does not know how, nothing happens.
    """
    if view.nbytes:
        address = ctypes.addressof(ctypes.c_char.from_buffer(view))
        before = address % _PAGE_BYTES  # a part of an image may begin inside a 64 KiB page
        size = ctypes.c_size_t(before + view.nbytes)
        _libc.madvise(ctypes.c_void_p(address - before), size, _MADV_POPULATE_WRITE)


class Budget:
    """How much memory the slots of one node may take, of what was available at the start."""

    def __init__(self, *, share_max: float, slots: int, taken_bytes: int) -> None:
        self._share_max = share_max
        self._slots = slots
        self._taken_bytes = taken_bytes
        self.spare_bytes = 0  # allocated for slots that no rank has yet
        self._available_bytes = available_memory_bytes() + taken_bytes
        self._lock = threading.Lock()  # slots of parity are made in another thread

    @property
    def taken_bytes(self) -> int:
        """What is counted so far."""
        return self._taken_bytes

    @property
    def allowed_bytes(self) -> int:
        """The most that may be taken in all."""
        return int(self._available_bytes * self._share_max)

    def room_bytes(self) -> int:
        """How much more may be taken now for what only saves time, such as a cache."""
        memory = host_memory()
        free_bytes = memory.free_bytes - int(MARGIN * memory.limit_bytes)
        return min(self.allowed_bytes - self._taken_bytes, free_bytes + self.spare_bytes)

    def take(self, rank: int, nbytes: int, *, all_bytes: int = 0, slots: int = 0) -> None:
        """Count ``nbytes`` more for ``rank``'s slots; MemoryShortError when that is too much.

        ``all_bytes`` is what the slots of every rank of the node will take if they are alike;
        ``slots`` is their number for each rank, if not the configured one.
        """
        if nbytes <= 0:
            return  # what is taken already is never too much, whatever memory is left now
        with self._lock:
            self._take(rank, nbytes, all_bytes, slots or self._slots)

    def _take(self, rank: int, nbytes: int, all_bytes: int, slots: int) -> None:
        limit = int(self._available_bytes * self._share_max)
        total = self._taken_bytes + nbytes
        free = available_memory_bytes() + self.spare_bytes
        if total > limit or nbytes > free:
            fewer = "lower snapshot.slots, "
            if slots <= LEAN_SLOTS:
                fewer = "no lower snapshot.slots would help, so "
            raise MemoryShortError(
                f"rank {rank}'s {slots} snapshot slots need {in_words(nbytes)} more, those "
                f"of all ranks of this node {in_words(max(total, all_bytes))}, but only "
                f"{in_words(limit)} may be used (snapshot.memory_share_max={self._share_max:g} of "
                f"{in_words(self._available_bytes)}) and {in_words(free)} are free: {fewer}"
                "raise snapshot.memory_share_max, use fewer ranks, or switch snapshots off with "
                "snapshot=off"
            )
        self._taken_bytes = total

    def count(self, nbytes: int) -> None:
        """Count ``nbytes`` more, of whatever; MemoryShortError, in half a sentence."""
        limit = int(self._available_bytes * self._share_max)
        free = available_memory_bytes()
        with self._lock:
            if self._taken_bytes + nbytes > limit or nbytes > free:
                raise MemoryShortError(
                    f"only {in_words(max(0, limit - self._taken_bytes))} more may be used for "
                    f"snapshots on this node, and {in_words(free)} are free"
                )
            self._taken_bytes += nbytes

    def give_back(self, nbytes: int) -> None:
        """``nbytes`` were not taken after all, or are free again."""
        with self._lock:
            self._taken_bytes -= nbytes

"""Allocates and maps the memory of snapshots, and keeps count of how much they may take.

A *slot* holds one rank's snapshot. It is a memfd, an anonymous file that the rank, the snapshot
manager and the agent all have open, so it outlives any one of them. Because it has no name, nothing
is left behind when the last of them ends.

A slot's pages are allocated when it is created (:func:`os.posix_fallocate`), and not at the first
write. A shortage is then an error that gives the sizes, instead of an OOM kill. ``pages.py``
decides where the pages lie.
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

# Linux constants that Python does not export.
_MADV_POPULATE_WRITE = 23  # since Linux 5.14; mmap.mmap(..., MAP_POPULATE) would hold the GIL
_PUNCH_HOLE = 3  # FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, which must be given together
_MAP_FIXED = 0x10
_MAP_NORESERVE = 0x4000

_GIB = 1 << 30
_MIB = 1 << 20
_PAGE_BYTES = mmap.PAGESIZE
_BLOCK_BYTES = 512  # the unit of st_blocks
_ALLOCATION_BYTES = 256 * _MIB  # allocated at a time, with a report of progress after each piece
_ADVICE = (
    "lower snapshot.slots, free memory on this host, or switch snapshots off with snapshot=off"
)
_SPILL = f"(it would take GPU memory, because mbind is refused here): {ALLOW_MBIND}"
_libc = ctypes.CDLL(None)


class Region:
    """A memfd and this process's writable mapping of it. The region owns the descriptor."""

    __slots__ = ("fd", "nbytes", "view")

    def __init__(self, fd: int) -> None:
        """Take ownership of ``fd``, and map the whole file."""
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
        """Create a memfd with all its pages allocated; see :func:`allocate`."""
        fd = memfd_create(name)
        try:
            allocate(fd, nbytes, on_progress, numa_node)
        except MemoryShortError:
            os.close(fd)
            raise
        return cls(fd)

    def close(self) -> None:
        """Close the descriptor. The memory is unmapped once no view of it is left."""
        os.close(self.fd)
        self.view = memoryview(b"")


def allocate(
    fd: int, nbytes: int, on_progress: Callable[[], None] = lambda: None, numa_node: int = -1
) -> None:
    """Extend a memfd to at least ``nbytes``, and allocate all its pages. This can take long.

    If the memory is not available, the file gets its old size back and MemoryShortError is raised.

    Args:
        on_progress: called after each piece.
        numa_node: the NUMA node to take the pages from if possible; -1: any.
    """
    old_status = os.fstat(fd)
    place_file(fd, nbytes, numa_node)
    try:
        with on_cpus_of(numa_node):
            _take_pages(fd, nbytes, on_progress)
    except (MemoryShortError, OSError) as error:
        os.ftruncate(fd, old_status.st_size)
        why = str(error)
        if isinstance(error, OSError):
            why = f"({os.strerror(error.errno or 0)}): {advice_for(error, _ADVICE)}"
        raise MemoryShortError(
            f"no {in_words(nbytes)} of memory for a snapshot slot {why}"
        ) from None


def _take_pages(fd: int, nbytes: int, on_progress: Callable[[], None]) -> None:
    """Allocate the pages piece by piece, checking before each piece that the rest still fits.

    Raises OSError, or a MemoryShortError with only the reason, which :func:`allocate` completes.
    """
    wants_huge_pages = huge_pages_need_advice(nbytes)
    piece_bytes = max(_ALLOCATION_BYTES, huge_page_bytes() if wants_huge_pages else 0)
    spill = SpillCheck()
    for start in range(0, nbytes, piece_bytes):
        # The free memory is read again for each piece, because other ranks allocate too. The kernel
        # would rather kill a process than report that it has no more.
        missing_bytes = nbytes - os.fstat(fd).st_blocks * _BLOCK_BYTES
        if missing_bytes > 0 and missing_bytes >= (free := available_memory_bytes()):
            raise MemoryShortError(f"({in_words(free)} are free): {_ADVICE}")
        if spill.is_expected(missing_bytes):
            raise MemoryShortError(_SPILL)

        size = min(piece_bytes, nbytes - start)
        if wants_huge_pages:
            _take_huge_pages(fd, start, size)
        os.posix_fallocate(fd, start, size)
        if spill.has_happened():
            raise MemoryShortError(_SPILL)
        on_progress()


def _take_huge_pages(fd: int, start: int, nbytes: int) -> None:
    """Try to allocate a range through a mapping, because ``fallocate`` can't ask for huge pages."""
    with suppress(OSError):
        os.ftruncate(fd, max(start + nbytes, os.fstat(fd).st_size))
        mapping = map_undumped(fd, nbytes, offset=start)
        advise_huge_pages(mapping)
        populate(memoryview(mapping))


def release_pages(fd: int) -> None:
    """Free a memfd's pages in a background thread, and close ``fd``.

    Closing alone would free nothing while another process maps the file, and the last process to
    let go would have to wait for the pages to be freed. Pages that a rank has pinned for its GPU
    stay until it unpins them.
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
    """Return the memory that is allocated to all of ftrain's memfds that this process has open.

    Raises OSError if the process is out of descriptors.
    """
    blocks: dict[int, int] = {}  # by inode, because a memfd can have several descriptors
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # the descriptor was closed meanwhile
            if os.readlink(f"/proc/self/fd/{name}").startswith("/memfd:ftrain-"):
                status = os.fstat(int(name))
                blocks[status.st_ino] = status.st_blocks
    return sum(blocks.values()) * _BLOCK_BYTES


def in_words(nbytes: int) -> str:
    """Format a size for a message: in GiB, or in MiB if it is below one GiB."""
    return f"{nbytes / _GIB:.2f} GiB" if nbytes >= _GIB else f"{nbytes / _MIB:.4g} MiB"


def map_undumped(
    fd: int, nbytes: int, flags: int = mmap.MAP_SHARED, *, writable: bool = True, offset: int = 0
) -> mmap.mmap:
    """Map snapshot memory so that core dumps leave it out. With ``fd`` -1 it is anonymous."""
    protection = mmap.PROT_READ | (mmap.PROT_WRITE if writable else 0)
    mapping = mmap.mmap(fd, nbytes, flags, protection, offset=offset)
    _exclude_from_core_dumps(mapping)
    return mapping


def _exclude_from_core_dumps(mapping: mmap.mmap) -> None:
    with suppress(OSError):  # a sandbox may not know this advice
        mapping.madvise(mmap.MADV_DONTDUMP)


def map_fd(fd: int, nbytes: int, *, writable: bool = True) -> memoryview:
    """Map ``nbytes`` of a memfd. It is unmapped when the view and all its slices are gone."""
    if nbytes == 0:
        return memoryview(b"")
    mapping = map_undumped(fd, nbytes, writable=writable)
    if writable and huge_pages_need_advice(nbytes):
        advise_huge_pages(mapping)
    return memoryview(mapping)


def map_lazily(nbytes: int) -> memoryview:
    """Return private, zeroed memory that takes up pages only where it is written."""
    mapping = map_undumped(-1, nbytes, mmap.MAP_PRIVATE | _MAP_NORESERVE)
    place_mapping(mapping)
    return memoryview(mapping)


def map_image(slot_fd: int, offset: int, block_fd: int, *, keep_block: bool = False) -> memoryview:
    """Map a slot and its frozen block as one contiguous, writable image of a rank's snapshot.

    The image is the first ``offset`` bytes of the slot, followed by the block's data. With
    ``keep_block`` the block is mapped copy-on-write, so that writes don't change it. Raises
    OSError.
    """
    block_bytes = os.fstat(block_fd).st_size - LABEL_BYTES

    # Reserve one range of addresses, and map the two files over it. Python's mmap can't map at a
    # given address, so libc does that. Freeing `mapping` unmaps both files.
    private = mmap.MAP_PRIVATE | _MAP_NORESERVE
    mapping = mmap.mmap(-1, offset + block_bytes, flags=private)
    view = memoryview(mapping)
    start = ctypes.addressof(ctypes.c_char.from_buffer(view))
    map_at = ctypes.CDLL(None, use_errno=True).mmap
    map_at.restype = ctypes.c_void_p
    map_at.argtypes = (ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_int64)

    protection = mmap.PROT_READ | mmap.PROT_WRITE
    block_flags = private if keep_block else mmap.MAP_SHARED
    for address, nbytes, flags, fd, file_offset in (
        (start, offset, mmap.MAP_SHARED, slot_fd, 0),
        (start + offset, block_bytes, block_flags, block_fd, LABEL_BYTES),
    ):
        if map_at(address, nbytes, protection, flags | _MAP_FIXED, fd, file_offset) != address:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))

    # This comes last, because mapping the files would have discarded the advice.
    _exclude_from_core_dumps(mapping)
    return view


def populate(view: memoryview) -> None:
    """Enter the pages of a writable mapping into this process's page table, without the GIL.

    This saves a page fault for each page later. On a kernel that can't do it, nothing happens.
    """
    if view.nbytes:
        address = ctypes.addressof(ctypes.c_char.from_buffer(view))
        # madvise needs the start of a page, but with 64 KiB pages a view may begin inside one.
        offset_in_page = address % _PAGE_BYTES
        size = ctypes.c_size_t(offset_in_page + view.nbytes)
        _libc.madvise(ctypes.c_void_p(address - offset_in_page), size, _MADV_POPULATE_WRITE)


class Budget:
    """Counts a node's snapshot memory against the limit of ``snapshot.memory_share_max``.

    The ``SlotStore`` owns it. Slots, frozen blocks, parity and the cache of fetched chunks are
    charged to it before they are allocated. ``memory_planner.py`` decides what to ask for.

    Args:
        share_max: the share that may be taken of the memory that is available at the start.
        slots: the configured number of slots for each rank, for messages.
        taken_bytes: the memory that an earlier manager left. It counts as available and as taken.
    """

    def __init__(self, *, share_max: float, slots: int, taken_bytes: int) -> None:
        self._share_max = share_max
        self._slots = slots
        self._taken_bytes = taken_bytes
        self.spare_bytes = 0  # allocated in advance by SpareSlots, and not charged yet
        self._available_bytes = available_memory_bytes() + taken_bytes
        self._lock = threading.Lock()  # parity slots are allocated in another thread

    @property
    def taken_bytes(self) -> int:
        """The memory that has been charged so far."""
        return self._taken_bytes

    @property
    def allowed_bytes(self) -> int:
        """The most memory that may be charged in total."""
        return int(self._available_bytes * self._share_max)

    def room_bytes(self) -> int:
        """Return how much more may be taken for something that only saves time, such as a cache.

        Such memory has to stay within the budget, and also leave the job its margin.
        """
        memory = host_memory()
        free_bytes = memory.free_bytes - int(MARGIN * memory.limit_bytes)
        return min(self.allowed_bytes - self._taken_bytes, free_bytes + self.spare_bytes)

    def take(self, rank: int, nbytes: int, *, all_bytes: int = 0, slots: int = 0) -> None:
        """Charge ``nbytes`` for a rank's slots, or raise MemoryShortError with advice for the user.

        The other arguments only serve that message. ``all_bytes`` is what the slots of all local
        ranks will take if the ranks are alike. ``slots`` is their number for each rank, or 0 for
        the configured number.
        """
        if nbytes <= 0:
            return  # slots that are already large enough are never refused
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
        """Charge ``nbytes`` for something other than a rank's slots, or raise MemoryShortError.

        The error's text is only the reason. The caller says what the memory was for.
        """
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
        """Refund ``nbytes`` that have been freed, or that could not be allocated."""
        with self._lock:
            self._taken_bytes -= nbytes

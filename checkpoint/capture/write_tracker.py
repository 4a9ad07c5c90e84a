"""Asks the kernel whether this process has written to a range of its memory.

``change_detector.py`` uses this to avoid hashing frozen tensors that nothing has written to.

It relies on userfaultfd's asynchronous write protection (Linux 6.7).  The first write to a
protected page clears a bit in the page table and continues, and the ioctl PAGEMAP_SCAN reads those
bits.  No thread has to handle faults.
"""

from __future__ import annotations

import ctypes
import fcntl
import mmap
import os
import struct
from contextlib import suppress
from pathlib import Path

# These constants are from the kernel's headers linux/userfaultfd.h and linux/fs.h.
_SYSCALL = {"x86_64": 323, "aarch64": 282}  # the number of the system call userfaultfd
_USER_MODE_ONLY = 1  # needs no privileges
_API = 0xAA
_FEATURES = 1 << 13 | 1 << 15  # WP_UNPOPULATED, WP_ASYNC
_UFFDIO_API = 0xC018AA3F
_UFFDIO_REGISTER = 0xC020AA00
_UFFDIO_UNREGISTER = 0x8010AA01
_UFFDIO_WRITEPROTECT = 0xC018AA06
_REGISTER_MODE_WP = 2
_WRITEPROTECT_MODE_WP = 1
_PAGEMAP_SCAN = 0xC0606610
_SCAN_CHECK_WPASYNC = 2  # fail for memory that is not registered, such as a new mapping
_PAGE_IS_WRITTEN = 2

# Unlike fcntl.ioctl, this keeps the GIL: getting it back may take longer than a scan.
_ioctl = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.c_int, ctypes.c_ulong, ctypes.c_void_p)(
    ("ioctl", ctypes.pythonapi)
)


class TrackedPages:
    """A range of whole pages, from address ``start`` to ``stop``, that a tracker has registered."""

    def __init__(self, faults_fd: int, pagemap_fd: int, start: int, stop: int) -> None:
        self.start = start
        self.stop = stop
        self._faults_fd = faults_fd
        self._pagemap_fd = pagemap_fd
        self._scan_result = (ctypes.c_uint64 * 3)()  # one struct page_region
        # A struct pm_scan_arg that asks for the first written page.  Its fields are:
        #   size, flags, start, end, walk_end, vec, vec_len, max_pages,
        #   category_inverted, category_mask, category_anyof_mask, return_mask
        self._scan_request = (ctypes.c_uint64 * 12)(
            *(96, _SCAN_CHECK_WPASYNC, start, stop, 0, ctypes.addressof(self._scan_result), 1, 1),
            *(0, _PAGE_IS_WRITTEN, 0, _PAGE_IS_WRITTEN),
        )

    def reset(self) -> None:
        """Forget the writes so far.  If that fails, the pages still count as written."""
        request = struct.pack("3Q", self.start, self.stop - self.start, _WRITEPROTECT_MODE_WP)
        with suppress(OSError):
            fcntl.ioctl(self._faults_fd, _UFFDIO_WRITEPROTECT, request)

    def written(self) -> bool:
        """Whether a page may have been written since :meth:`reset`.  An error counts as a write."""
        # The call returns the number of regions found, or -1 for an error.
        return bool(_ioctl(self._pagemap_fd, _PAGEMAP_SCAN, self._scan_request))


class WriteTracker:
    """Tracks writes to this process's private memory.  A ``ChangeDetector`` owns one.

    The constructor raises OSError if the kernel lacks the feature, or a sandbox forbids it.
    """

    def __init__(self) -> None:
        syscall_number = _SYSCALL.get(os.uname().machine)
        flags = os.O_CLOEXEC | _USER_MODE_ONLY
        self._faults_fd = ctypes.CDLL(None).syscall(syscall_number, flags) if syscall_number else -1
        self._pagemap_fd = -1
        self._tracked: list[TrackedPages] = []
        if self._faults_fd < 0:
            raise OSError("userfaultfd is not available")
        try:
            fcntl.ioctl(self._faults_fd, _UFFDIO_API, struct.pack("3Q", _API, _FEATURES, 0))
            self._pagemap_fd = os.open("/proc/self/pagemap", os.O_RDONLY | os.O_CLOEXEC)
            self._shared_ranges = _shared_mappings()
            self._check_kernel()
        except OSError:
            self.close()
            raise

    def track(self, address: int, nbytes: int) -> TrackedPages | None:
        """Start to track the whole pages within a range.  Returns None if that is not possible."""
        start = -(-address // mmap.PAGESIZE) * mmap.PAGESIZE
        stop = (address + nbytes) // mmap.PAGESIZE * mmap.PAGESIZE
        # Shared memory can't be tracked, because another process's writes would not show.
        if start >= stop or any(low < stop and start < high for low, high in self._shared_ranges):
            return None

        request = struct.pack("4Q", start, stop - start, _REGISTER_MODE_WP, 0)
        try:
            fcntl.ioctl(self._faults_fd, _UFFDIO_REGISTER, request)
        except OSError:
            return None
        pages = TrackedPages(self._faults_fd, self._pagemap_fd, start, stop)
        pages.reset()
        self._tracked.append(pages)
        return pages

    def close(self) -> None:
        """Stop tracking."""
        # Closing is not enough while a forked process has a copy of the descriptor.
        self._unregister()
        for fd in (self._faults_fd, self._pagemap_fd):
            if fd >= 0:
                os.close(fd)
        self._faults_fd = -1
        self._pagemap_fd = -1

    def _unregister(self) -> None:
        while self._tracked:
            pages = self._tracked.pop()
            request = struct.pack("2Q", pages.start, pages.stop - pages.start)
            with suppress(OSError):
                fcntl.ioctl(self._faults_fd, _UFFDIO_UNREGISTER, request)

    def _check_kernel(self) -> None:
        """Raise OSError unless a write to a test page is seen.

        A sandbox may accept all the calls and still track nothing.
        """
        with mmap.mmap(-1, mmap.PAGESIZE, flags=mmap.MAP_PRIVATE) as page:
            page[0] = 1
            pages = self.track(ctypes.addressof(ctypes.c_char.from_buffer(page)), len(page))
            was_clean = pages is not None and not pages.written()
            page[0] = 2
            works = was_clean and pages is not None and pages.written()
            self._unregister()
        if not works:
            raise OSError("the kernel does not track writes")


def _shared_mappings() -> list[tuple[int, int]]:
    """Return the start and end address of each shared mapping of this process."""
    ranges = []
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        addresses, permissions = line.split(maxsplit=2)[:2]
        if permissions.endswith(b"s"):
            low, high = addresses.split(b"-")
            ranges.append((int(low, 16), int(high, 16)))
    return ranges

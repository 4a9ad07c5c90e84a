"""Bytes to and from local files: written by direct I/O where the file system takes it.

Direct I/O goes straight between memory and disk: no copy into the page cache, no memory taken from
training, and a steady rate.  It wants memory, offsets and lengths in whole pages, which is why
segment files are laid out in pages.  Where it is refused (tmpfs, some network file systems) the
same bytes go through the page cache.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import stat
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Protocol, Self

from ftrain.checkpoint.file_io.read_errors import retrying, unreadable
from ftrain.checkpoint.page_size import PAGE_BYTES
from ftrain.comms.errors import CorruptionError
from ftrain.comms.files.disk_faults import before_read, before_write

_READ_BYTES = 256 * 1024  # at once: what was read is still in the core's cache when hashed
_REFUSALS = frozenset({errno.EINVAL, errno.EOPNOTSUPP, errno.ENOSYS})
_libc = ctypes.CDLL(None, use_errno=True)
_libc.fallocate.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64]


Seen = Callable[[memoryview], object]


def unseen(part: memoryview) -> None:
    """Ignore the bytes that were read."""


class ReadableFile(Protocol):
    """Random access to a file, wherever it is."""

    where: str
    nbytes: int

    def read_into(self, offset: int, parts: Sequence[memoryview], seen: Seen = unseen) -> None:
        """Fill ``parts``, one behind the other, from ``offset`` on; ``seen`` gets what they hold,
        in order and in smaller parts, as soon as it is there.

        Raises:
            CorruptionError: the bytes can't be read, or there are not so many.
            RunDirectoryError: the file system does not give them now.
            ObjectStoreError: they lie in an object store that does not give them now.
        """

    def close(self) -> None:
        """Close the file."""


def page_buffer(nbytes: int) -> memoryview:
    """New writable memory that begins at a page and is at least ``nbytes`` long."""
    return memoryview(mmap.mmap(-1, max(PAGE_BYTES, nbytes)))


class LocalFile:
    """A file of this machine, for reading; thread-safe.

    Reads go through the page cache: it may hold the file already, and where it does not, its
    reading ahead keeps the disk busier than direct reads of whole chunks do.  Raises as
    :func:`unreadable` says when the file can't be read.
    """

    def __init__(self, path: Path) -> None:
        self.where = str(path)
        self._path = path
        try:
            self._fd, self.nbytes = retrying(path, partial(_open_plain, path))
        except OSError as error:
            raise unreadable(path, error) from None
        with suppress(OSError):  # advice
            os.posix_fadvise(self._fd, 0, 0, os.POSIX_FADV_SEQUENTIAL)

    def read_into(self, offset: int, parts: Sequence[memoryview], seen: Seen = unseen) -> None:
        """See :class:`ReadableFile`."""
        try:
            for part in parts:
                for first in range(0, len(part), _READ_BYTES):
                    piece = part[first : first + _READ_BYTES]
                    retrying(self._path, partial(self._read, piece, offset))
                    offset += len(piece)
                    seen(piece)
        except OSError as error:
            raise unreadable(self._path, error) from None
        except EOFError:
            raise CorruptionError(f"{self.where} ends too early: it is cut off") from None

    def _read(self, piece: memoryview, offset: int) -> None:
        try:
            _fill(self._fd, piece, offset)
        except OSError as error:
            if error.errno in (errno.ESTALE, errno.EIO, errno.ENOTCONN):
                fresh = open_plain(self._path)  # the old handle may never work again
                os.dup2(fresh, self._fd, inheritable=False)
                os.close(fresh)
            raise

    def close(self) -> None:
        """Close it."""
        if self._fd >= 0:
            os.close(self._fd)
        self._fd = -1


class NewFile:
    """Creates ``path``, which must not exist, for writes by offset from several threads.

    ``nbytes`` are reserved at once (0: none), to detect a full disk before writing.  ``direct``
    bypasses the page cache where possible.  Raises OSError.
    """

    def __init__(self, path: Path, nbytes: int = 0, *, direct: bool = True) -> None:
        self.path = path
        before_write()
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o644)
        self._direct = -1
        try:
            if nbytes:
                _reserve(self._fd, nbytes)
            if direct:
                self._direct = _try_directly(self._fd)
        except BaseException:  # whatever it was: the descriptors go with it
            self.close()
            raise

    @property
    def is_direct(self) -> bool:
        """Whether the page cache is gone around."""
        return self._direct >= 0

    def write_at(self, offset: int, data: memoryview | bytes) -> None:
        """Write all of ``data`` at ``offset``; directly if it is whole pages in memory and file."""
        view = memoryview(data).cast("B")
        before_write(len(view))
        whole = not (offset % PAGE_BYTES or len(view) % PAGE_BYTES)
        if self._direct >= 0 and whole:
            try:
                _write_all(self._direct, offset, view)
                return
            except OSError as error:  # memory that does not begin at a page, most likely
                if error.errno not in _REFUSALS:
                    raise
        _write_all(self._fd, offset, view)

    def sync(self) -> None:
        """Return when everything is on stable storage."""
        before_write()
        os.fsync(self._fd)

    def close(self) -> None:
        """Close it; what was not synced may be lost."""
        for fd in (self._fd, self._direct):
            if fd >= 0:
                os.close(fd)
        self._fd = self._direct = -1

    def __enter__(self) -> Self:
        """The file itself."""
        return self

    def __exit__(self, *exc: object) -> None:
        """Close it."""
        self.close()


def sync_folder(folder: Path) -> None:
    """Make the names in ``folder`` survive a power cut."""
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno not in _REFUSALS:  # some network file systems sync names by themselves
            raise
    finally:
        os.close(fd)


def takes_direct_io(folder: Path) -> bool:
    """Whether files in ``folder`` can be written around the page cache; leaves nothing behind."""
    path = folder / f".direct-io.{os.getpid()}.new"
    try:
        with NewFile(path) as file:
            return file.is_direct
    except OSError:
        return False
    finally:
        with suppress(OSError):
            path.unlink()


def open_plain(path: Path) -> int:
    """Open a plain file for reading: no link, and nothing that one would wait for; ``OSError``."""
    return _open_plain(path)[0]


def read_plain(path: Path, nbytes: int) -> bytes:
    """Up to ``nbytes`` of a plain file, read again after errors that may pass; ``OSError``."""

    def read() -> bytes:
        with open(open_plain(path), "rb") as file:
            return file.read(nbytes)

    return retrying(path, read)


def _open_plain(path: Path) -> tuple[int, int]:
    """The descriptor and the size."""
    before_read()
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        status = os.fstat(fd)
        if not stat.S_ISREG(status.st_mode):
            raise OSError(errno.EINVAL, "no plain file")
    except OSError:
        os.close(fd)
        raise
    return fd, status.st_size


def _open_directly(fd: int, mode: int) -> int:
    """Reopen ``fd``'s file for direct I/O, even if it was renamed or replaced."""
    return os.open(f"/proc/self/fd/{fd}", mode | os.O_CLOEXEC | os.O_DIRECT)


def _try_directly(fd: int) -> int:
    try:
        return _open_directly(fd, os.O_WRONLY)
    except OSError as error:
        if error.errno not in _REFUSALS:
            raise
        return -1


def fallocate(fd: int, offset: int, nbytes: int) -> None:
    """The system call.  Where that is missing, ``os.posix_fallocate`` writes to every block."""
    while _libc.fallocate(fd, 0, offset, nbytes):
        if (number := ctypes.get_errno()) != errno.EINTR:
            raise OSError(number, os.strerror(number))


def _reserve(fd: int, nbytes: int) -> None:
    try:
        fallocate(fd, 0, nbytes)
    except OSError as error:
        if error.errno not in _REFUSALS:
            raise
        free = os.fstatvfs(fd)
        if free.f_blocks and free.f_bavail * free.f_frsize < nbytes:  # some mounts give no size
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)) from None


def _fill(fd: int, memory: memoryview, offset: int) -> None:
    before_read(len(memory))
    done = os.preadv(fd, [memory], offset)
    while done < len(memory):
        got = os.preadv(fd, [memory[done:]], offset + done)
        if not got:
            raise EOFError
        done += got


def _write_all(fd: int, offset: int, data: memoryview) -> None:
    done = 0
    while done < len(data):
        done += os.pwrite(fd, data[done:], offset + done)

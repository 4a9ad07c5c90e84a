"""Who writes to a directory: a lock that the kernel takes back when its holder ends, however.

On a mount without ``flock`` a holder is recognised by its open lock file, on its own host only.
"""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from ftrain.checkpoint.file_io.directory import make_folders
from ftrain.comms.errors import RunDirectoryError

_LOCK = "lock"
_NO_LOCKS = frozenset({errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP})
_PID_BYTES = 32  # what earlier releases read of a lock file; the holder's note follows
_NOTE_BYTES_MAX = 4096


class InUseError(RunDirectoryError):
    """Another process holds the lock file at ``path``."""

    path: Path
    fact: str  # the message without its advice
    note: bytes  # what the holder has given to :func:`hold`


def hold(path: Path, what: str, instead: str, note: bytes = b"") -> int:
    """Hold the file at ``path`` until the descriptor that this returns is closed.

    A process that is forked meanwhile holds it too, unless it closes its copy.  Those who are
    refused get the ``note``.

    Raises:
        InUseError: another process holds it; ``what`` is in use, and ``instead`` says what to do
            other than wait.
        OSError: the file can't be made.
    """
    fd = _open(path)
    try:
        if not _lock(fd) and _is_open_in_holder(fd):
            raise BlockingIOError
    except BlockingIOError:
        content = os.pread(fd, _PID_BYTES + _NOTE_BYTES_MAX, 0)
        os.close(fd)
        holder = content[:_PID_BYTES].decode(errors="replace").strip() or "not known yet"
        fact = f"{what} is in use by another process (pid {holder})"
        error = InUseError(f"{fact}: wait for it, or {instead}")
        error.path = path
        error.fact = fact
        error.note = content[_PID_BYTES:]
        raise error from None
    except OSError:
        os.close(fd)
        raise
    with suppress(OSError):  # only to be told to others; a full disk may not take it
        os.ftruncate(fd, 0)
        pid = f"{os.getpid()}\n".encode()
        os.pwrite(fd, pid.ljust(_PID_BYTES) + note if note else pid, 0)
        if note:
            os.fsync(fd)  # for other hosts: the file stays open
    return fd


@contextmanager
def in_turn(path: Path) -> Iterator[None]:
    """Wait until no other process is in such a block.  Raises OSError, also without file locks."""
    fd = _open(path)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield
    finally:
        os.close(fd)


def _open(path: Path) -> int:
    try:
        return os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    except PermissionError:  # another user's: to lock it, reading is enough
        return os.open(path, os.O_RDONLY | os.O_CLOEXEC)


def is_locked(fd: int) -> bool:
    """Whether what :func:`hold` returned also keeps out the processes of other hosts."""
    try:
        return _lock(fd)
    except OSError:
        return False


def _lock(fd: int) -> bool:
    """False if the file system has no locks; BlockingIOError if another process has this one."""
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno not in _NO_LOCKS:
            raise
        return False
    return True


def _is_open_in_holder(fd: int) -> bool:
    """Whether the process that the file names runs on this host and has the file open."""
    with suppress(OSError, ValueError):
        pid, name = int(os.pread(fd, _PID_BYTES, 0)), os.readlink(f"/proc/self/fd/{fd}")
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):  # closed meanwhile
                if (pid, link.name) != (os.getpid(), str(fd)) and os.readlink(link) == name:
                    return True
    return False


def hold_versions(folder: Path, instead: str) -> int:
    """Hold a directory of durable versions, made if need be; -1 where that can't be written.

    Whoever publishes versions holds it: of two, each would begin above the other's fences and so
    hide what that one saves.  Raises RunDirectoryError as :func:`hold`.
    """
    try:
        make_folders(folder)
        return hold(folder / _LOCK, f"the checkpoint directory {folder}", instead)
    except RunDirectoryError:
        raise
    except OSError:
        return -1  # what can't be written is said by who writes


@contextmanager
def held_versions(folder: Path, instead: str) -> Iterator[None]:
    """Lock a checkpoint directory during the block; raises as :func:`hold_versions`."""
    fd = hold_versions(folder, instead)
    try:
        yield
    finally:
        if fd >= 0:
            os.close(fd)

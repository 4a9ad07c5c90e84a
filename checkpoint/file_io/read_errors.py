"""What a failed read means: it may pass, the file is damaged, or no file can be read for now.

A damaged checkpoint is skipped and later deleted, so an error counts as damage only if it says
something about the file itself.  Errors of a network or a file server never do.
"""

from __future__ import annotations

import errno
import os
import re
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from ftrain.comms.errors import CorruptionError, RunDirectoryError
from ftrain.comms.files import strict_path
from ftrain.comms.host.process import NO_DESCRIPTOR

RETRY_S = 60.0  # of pauses between the attempts at one read
_LOCAL_RETRY_S = 0.1  # a disk has retried a bad sector itself
_PAUSE_S_MIN, _PAUSE_S_MAX = 0.01, 2.0
_TRANSIENT = frozenset(
    {
        *(errno.ESTALE, errno.EIO, errno.EREMOTEIO, errno.ETIMEDOUT, errno.EAGAIN, errno.EBUSY),
        *(errno.ENOMEM, errno.ENOTCONN, errno.ESHUTDOWN, errno.ECOMM, errno.ENOLINK),
        *(errno.ECONNABORTED, errno.ECONNRESET, errno.ECONNREFUSED, errno.ENETRESET),
        *(errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH),
    }
)
_DAMAGE = frozenset(
    {errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EINVAL, errno.EUCLEAN, errno.EBADMSG}
)
_LOCAL_TYPES = frozenset({"ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "overlay"})


def retrying[T](path: Path, read: Callable[[], T]) -> T:
    """The result of ``read``, which is repeated after errors that may pass; raises OSError."""
    paused_s, pause_s = 0.0, _PAUSE_S_MIN
    while True:
        try:
            return read()
        except OSError as error:
            if error.errno not in _TRANSIENT:
                raise
            if paused_s >= (_LOCAL_RETRY_S if _is_damage(path, error) else RETRY_S):
                raise
        time.sleep(pause_s)  # nothing announces that a file server is back
        paused_s, pause_s = paused_s + pause_s, min(2 * pause_s, _PAUSE_S_MAX)


def unreadable(path: Path, error: OSError) -> CorruptionError | RunDirectoryError:
    """The error for a file that can't be read, even with :func:`retrying`."""
    text = f"{path} can't be read ({error.strerror})"
    if _is_damage(path, error):
        return CorruptionError(text)
    if error.errno in NO_DESCRIPTOR:
        return RunDirectoryError(f"{text}: raise its limit (ulimit -n)")
    if error.errno in (errno.EACCES, errno.EPERM):
        return RunDirectoryError(f"{text}: give rights to it")
    return RunDirectoryError(
        f"{text}: check the file system and its mount on this host, then try again; if only this"
        " file stays unreadable, move its checkpoint away to resume from an older one"
    )


def exists(path: Path) -> bool:
    """Whether it is there; raises as :func:`unreadable` says if the file system can't tell."""
    try:
        return retrying(path, lambda: strict_path.exists(path))
    except OSError as error:
        raise unreadable(path, error) from None


def _is_damage(path: Path, error: OSError) -> bool:
    """EIO is a bad sector on a local disk, but also a timeout on NFS or an eviction on Lustre."""
    if error.errno == errno.EIO:
        return _file_system_type(path) in _LOCAL_TYPES
    return error.errno in _DAMAGE


def _file_system_type(path: Path) -> str:
    real, longest, found = Path(os.path.realpath(path)), -1, ""
    with suppress(OSError):
        for line in Path("/proc/self/mounts").read_bytes().splitlines():
            _, escaped, kind, *_ = os.fsdecode(line).split(" ")
            point = re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), escaped)
            if len(point) >= longest and real.is_relative_to(point):
                longest, found = len(point), kind
    return found

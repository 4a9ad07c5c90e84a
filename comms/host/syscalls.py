"""Linux system calls that not every Python has.

Python leaves out what its build machine lacked.  Portable builds such as conda's are made against
an old C library, so they have no memory files, seals or process descriptors on any kernel.
"""

from __future__ import annotations

import ctypes
import os

F_ADD_SEALS, F_GET_SEALS = 1033, 1034
F_SEAL_SEAL, F_SEAL_SHRINK, F_SEAL_GROW = 1, 2, 4

_MFD_CLOEXEC, _MFD_ALLOW_SEALING = 1, 2
# The same numbers on every architecture that torch supports.  glibc before 2.36 has no functions.
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN, _PIDFD_GETFD = 424, 434, 438
_libc = ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str, *, sealable: bool = False) -> int:
    """A new file in memory, closed on exec.  Raises OSError."""
    flags = _MFD_CLOEXEC | (_MFD_ALLOW_SEALING if sealable else 0)
    return _checked(_libc.memfd_create(os.fsencode(name), flags))


def pidfd_open(pid: int) -> int:
    """A descriptor that becomes readable when process ``pid`` ends (ProcessLookupError: gone)."""
    return _syscall(_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Signal a process, and never a later one with its pid (ProcessLookupError: gone)."""
    _syscall(_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def pidfd_getfd(pidfd: int, fd: int) -> int:
    """A new descriptor for another process's descriptor ``fd``.  Raises OSError."""
    return _syscall(_PIDFD_GETFD, pidfd, fd, 0)


def _syscall(*arguments: int) -> int:
    return _checked(_libc.syscall(*map(ctypes.c_long, arguments)))


def _checked(result: int) -> int:
    if result < 0:
        raise OSError(number := ctypes.get_errno(), os.strerror(number))
    return result

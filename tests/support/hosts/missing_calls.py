"""System calls that fail as on a mount that lacks them, in one thread and what it starts."""

from __future__ import annotations

import ctypes
import errno
import platform
import struct
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor

import pytest

_NUMBERS = {
    "x86_64": {"flock": 73, "link": 86, "linkat": 265, "fallocate": 285, "renameat2": 316},
    "aarch64": {"flock": 32, "linkat": 37, "fallocate": 47, "renameat2": 276},
}
_PWRITE = {"x86_64": 18, "aarch64": 68}
_MBIND = {"x86_64": 237, "aarch64": 235}
_PIDFD = {"pidfd_send_signal": 424, "pidfd_open": 434, "pidfd_getfd": 438}
_NO_NEW_PRIVILEGES, _SECCOMP, _FILTER = 38, 22, 2
_LOAD, _IF_EQUAL, _RETURN, _ERRNO, _ALLOW = 0x20, 0x15, 0x06, 0x50000, 0x7FFF0000

PLAIN_MOUNT = {
    "flock": errno.ENOSYS,
    "link": errno.EPERM,
    "linkat": errno.EPERM,
    "fallocate": errno.EOPNOTSUPP,
    "renameat2": errno.EINVAL,
}
OLD_KERNEL = dict.fromkeys(_PIDFD, errno.ENOSYS)


def thread_without(calls: Mapping[str, int]) -> ThreadPoolExecutor:
    """A thread in which these calls fail with these error numbers, also inside the C library."""
    machine = platform.machine()
    if machine not in _NUMBERS:
        pytest.skip(f"the system call numbers of {machine} are not known")
    numbers = _NUMBERS[machine] | {"pwrite": _PWRITE[machine], "mbind": _MBIND[machine]} | _PIDFD
    program = [(_LOAD, 0, 0, 0)]
    for name in calls.keys() & numbers.keys():
        program += [(_IF_EQUAL, 0, 1, numbers[name]), (_RETURN, 0, 0, _ERRNO | calls[name])]
    program.append((_RETURN, 0, 0, _ALLOW))

    def install() -> bool:
        code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *op) for op in program))
        header = struct.pack("HP", len(program), ctypes.addressof(code))
        prctl, zero = ctypes.CDLL(None).prctl, ctypes.c_ulong(0)
        prctl(_NO_NEW_PRIVILEGES, ctypes.c_ulong(1), zero, zero, zero)
        return prctl(_SECCOMP, ctypes.c_ulong(_FILTER), header, zero, zero) == 0

    thread = ThreadPoolExecutor(1)
    if not thread.submit(install).result():
        thread.shutdown()
        pytest.skip("this kernel has no seccomp filters")
    return thread

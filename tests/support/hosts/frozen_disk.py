"""A file system of the test's own that stalls: every write blocks in the kernel until the thaw."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path

import pytest

_FREEZE, _THAW = 0xC0045877, 0xC0045878  # the ioctls of fsfreeze
_FROZEN_S_MAX = 90
# Thaws when the test dies or takes too long, because blocked writers can't even be killed.
_WATCHDOG = f"""
import contextlib, fcntl, select, sys
select.select([sys.stdin], [], [], {_FROZEN_S_MAX})
with contextlib.suppress(OSError):
    fcntl.ioctl(int(sys.argv[1]), {_THAW})
"""


@contextmanager
def freezable_disk(place: Path) -> Iterator[Callable[[], AbstractContextManager[None]]]:
    """A new ext4 file system at ``place``; what is yielded freezes it for a ``with`` block."""
    image = place.with_name(f"{place.name}.image")
    place.mkdir()
    with image.open("wb") as file:
        file.truncate(128 << 20)
    for command in (["mkfs.ext4", "-q", image], ["mount", "-o", "loop", image, place]):
        if subprocess.run(command, check=False, capture_output=True).returncode:
            pytest.skip("this user can't mount a file system")
    fd = os.open(place, os.O_RDONLY | os.O_DIRECTORY)
    try:
        assert os.fstat(fd).st_dev != place.parent.stat().st_dev, "not the test's own file system"
        yield lambda: _frozen(fd)
    finally:
        os.close(fd)
        subprocess.run(["umount", "--lazy", place], check=True)
        image.unlink()


@contextmanager
def _frozen(fd: int) -> Iterator[None]:
    command = [sys.executable, "-c", _WATCHDOG, str(fd)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=[fd], start_new_session=True):
        try:
            fcntl.ioctl(fd, _FREEZE)
            yield
        finally:
            with suppress(OSError):  # the watchdog was first
                fcntl.ioctl(fd, _THAW)

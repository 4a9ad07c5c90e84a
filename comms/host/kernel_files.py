"""Finds and reads the kernel's files in /proc and /sys."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path

_KEYED_NUMBER = re.compile(r"^(?:Node \d+ )?([^\s:]+):?[ \t]+(\d+)( kB)?$", re.M)
_READ_BYTES = 16 * 1024


def cgroup_directories(root: Path, controller: str) -> Iterator[Path]:
    """This process's cgroup and all that enclose it, where they can be seen."""
    memberships = read_text(os.path.join(root, "proc/self/cgroup"))
    for directory, is_mount in _cgroup_paths(root, controller, memberships):
        # Inside a container the name may lie outside what is mounted: then the mount's own top
        # is the container's group.
        if is_mount or os.path.isdir(directory):
            yield directory


@lru_cache(maxsize=8)
def _cgroup_paths(root: Path, controller: str, memberships: str) -> tuple[tuple[Path, bool], ...]:
    """Each directory that may exist, and whether it is a mount's top."""
    paths = []
    for line in memberships.splitlines():
        _, controllers, name = line.split(":", 2)
        if controller in controllers.split(","):
            mount = root / "sys/fs/cgroup" / controller
        elif not controllers:
            mount = root / "sys/fs/cgroup"
        else:
            continue
        directory = mount / name.lstrip("/")
        while directory != mount:
            paths.append((directory, False))
            directory = directory.parent
        paths.append((mount, True))
    return tuple(paths)


def read_bytes(path: Path | str, bytes_max: int = -1) -> bytes:
    """The file's content, or its beginning.  Raises OSError.

    These files are polled, and a file object would cost more than the kernel's work.
    """
    fd = os.open(path, os.O_RDONLY)
    try:
        if bytes_max >= 0:
            return os.read(fd, bytes_max)
        content = b""
        while part := os.read(fd, _READ_BYTES):
            content += part
        return content
    finally:
        os.close(fd)


def read_text(path: Path | str, bytes_max: int = -1) -> str:
    """The file's text, or its beginning; empty if it can't be read."""
    try:
        return read_bytes(path, bytes_max).decode(errors="replace")
    except OSError:
        return ""


def keyed_numbers(path: Path | str) -> Counter[str]:
    """The numbers of a file such as ``meminfo`` or ``memory.stat``, with ``kB`` as bytes."""
    lines = _KEYED_NUMBER.findall(read_text(path))
    return Counter({key: int(number) * (1024 if unit else 1) for key, number, unit in lines})

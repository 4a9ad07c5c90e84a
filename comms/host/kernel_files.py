"""Finds and reads the kernel's files in /proc and /sys."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

_KEYED_NUMBER = re.compile(r"^(?:Node \d+ )?([^\s:]+):?[ \t]+(\d+)( kB)?$", re.M)


def cgroup_directories(root: Path, controller: str) -> Iterator[Path]:
    """This process's cgroup and all that enclose it, where they can be seen."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, name = line.split(":", 2)
        if controller in controllers.split(","):
            mount = root / "sys/fs/cgroup" / controller
        elif not controllers:
            mount = root / "sys/fs/cgroup"
        else:
            continue
        # Inside a container the name may lie outside what is mounted: then the mount's own top
        # is the container's group.
        directory = mount / name.lstrip("/")
        while directory != mount:
            if directory.is_dir():
                yield directory
            directory = directory.parent
        yield mount


def read_text(path: Path, bytes_max: int = -1) -> str:
    """The file's text, or its beginning; empty if it can't be read."""
    try:
        with open(path, "rb", buffering=0) as file:
            return file.read(bytes_max).decode(errors="replace")
    except OSError:
        return ""


def keyed_numbers(path: Path) -> Counter[str]:
    """The numbers of a file such as ``meminfo`` or ``memory.stat``, with ``kB`` as bytes."""
    lines = _KEYED_NUMBER.findall(read_text(path))
    return Counter({key: int(number) * (1024 if unit else 1) for key, number, unit in lines})

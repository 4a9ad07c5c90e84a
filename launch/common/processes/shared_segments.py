"""Removes the named shared memory that a script leaves behind when its ranks are killed.

Python's resource tracker would do that, but it is killed with the rank's process group.  A segment
that stays can stop every restart: MosaicML Streaming takes it for another job that uses its cache
directory.  So each segment that a rank's processes create, and leave to the tracker, gets a
symbolic link beside it, with the agent in its name and the segment's inode number as its target.

Named semaphores count as segments.  Each queue of a DataLoader has some, unless workers are forked.
"""

from __future__ import annotations

import importlib
import os
import re
from contextlib import suppress
from multiprocessing import resource_tracker
from pathlib import Path
from typing import Any

from ftrain.runtime.base.patching.catalog import SHARED_MEMORY
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.base.patching.switches import guarded

_FOLDER = Path("/dev/shm")
_MARKER = re.compile(r"\.(?P<segment>.+)\.agent-(?P<namespace>\d+)-(?P<pid>\d+)")


@guarded(SHARED_MEMORY)
def mark_segments(agent_pid: int) -> None:
    """In a rank: mark the segments that it and its forked children create from now on."""
    owner = f"agent-{_pid_namespace()}-{agent_pid}"
    created: dict[str, int] = {}  # inode numbers; a segment that is only opened is another's

    def file_name(name: str, rtype: str) -> str:
        return ("sem." if rtype == "semaphore" else "") + name.lstrip("/")

    def marker(name: str, rtype: str) -> Path:
        return _FOLDER / f".{file_name(name, rtype)}.{owner}"

    def noting_open(shm_open: Any, path: str, flags: int, mode: int = 0o777) -> Any:
        descriptor = shm_open(path, flags, mode=mode)
        if flags & os.O_EXCL:
            created[path] = os.fstat(descriptor).st_ino
        return descriptor

    def marking_register(register: Any, name: str, rtype: str) -> None:
        inode = created.pop(name, None)
        with suppress(OSError):
            if rtype == "semaphore":  # only its creator registers it
                inode = (_FOLDER / file_name(name, rtype)).stat().st_ino
            if inode is not None:
                marker(name, rtype).unlink(missing_ok=True)
                marker(name, rtype).symlink_to(str(inode))
        register(name, rtype)

    def unmarking_unregister(unregister: Any, name: str, rtype: str) -> None:
        with suppress(OSError):
            marker(name, rtype).unlink()
        unregister(name, rtype)

    patches = Patches(SHARED_MEMORY)
    patches.wrap(importlib.import_module("_posixshmem"), "shm_open", noting_open)
    patches.wrap(resource_tracker, "register", marking_register)
    patches.wrap(resource_tracker, "unregister", unmarking_unregister)


def remove_segments() -> None:
    """In an agent without live ranks: remove its ranks' segments, and those of dead agents."""
    namespace = _pid_namespace()
    try:
        markers = list(_FOLDER.glob(".*.agent-*"))
    except OSError:  # no descriptor is left: the next stop removes them
        return
    for marker in markers:
        found = _MARKER.fullmatch(marker.name)
        if found is None or int(found["namespace"]) != namespace:
            continue
        if int(found["pid"]) != os.getpid() and Path("/proc", found["pid"]).exists():
            continue
        segment = _FOLDER / found["segment"]
        with suppress(OSError):  # it is gone already, or another user's
            same_user = marker.lstat().st_uid == os.getuid()
            if same_user and str(segment.lstat().st_ino) == os.readlink(marker):
                segment.unlink()
        with suppress(OSError):
            marker.unlink()


def _pid_namespace() -> int:
    """Containers may share /dev/shm, and have agents with equal process ids."""
    try:
        return os.stat("/proc/self/ns/pid").st_ino
    except OSError:
        return 0

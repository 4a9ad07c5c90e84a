"""Decides which of a dead rank's processes may go on for a while, beside the next generation."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

_GPU_DEVICES = (b"/dev/nvidia-uvm", b"/dev/kfd")  # mapped by a process with a GPU context
_LISTENING = "0A"  # the state in /proc/net/tcp


def may_flush(pid: int) -> bool:
    """Whether it is a program in a session of its own, as W&B's service is, that is in no new
    rank's way: neither it nor a descendant has a GPU context or listens on a TCP port."""
    try:
        if os.getsid(pid) != pid:
            return False
        command = Path(f"/proc/{pid}/cmdline").read_bytes()
        if not command or b"ftrain.launch.worker.fork_server" in command:  # a fork of the rank
            return False
        return not any(_uses_gpu(one) or _listens(one) for one in _with_descendants(pid))
    except OSError:
        return False


def _with_descendants(pid: int) -> list[int]:
    found = [pid]
    for parent in found:
        for task in Path(f"/proc/{parent}/task").glob("*"):
            with suppress(FileNotFoundError, ProcessLookupError):
                found += map(int, (task / "children").read_text().split())
    return found


def _uses_gpu(pid: int) -> bool:
    with suppress(FileNotFoundError, ProcessLookupError):
        maps = Path(f"/proc/{pid}/maps").read_bytes()
        return any(device in maps for device in _GPU_DEVICES)
    return False


def _listens(pid: int) -> bool:
    files = set()
    for fd in Path(f"/proc/{pid}/fd").glob("*"):
        with suppress(FileNotFoundError, ProcessLookupError):
            files.add(os.readlink(fd))
    if not any(name.startswith("socket:") for name in files):
        return False
    tables = (table.read_text() for table in Path("/proc/net").glob("tcp*"))
    rows = (line.split() for table in tables for line in table.splitlines())
    return any(row[3] == _LISTENING and f"socket:[{row[9]}]" in files for row in rows)

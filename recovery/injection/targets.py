"""Handles for the processes that faults target, safe against the reuse of process ids."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from ftrain.comms.errors import ConfigError
from ftrain.comms.host.process import start_ticks, stat_fields
from ftrain.comms.host.process_handle import ProcessHandle
from ftrain.recovery.node_file import NodeFile

_SCANS_MAX = 100
_CGROUP_MOUNT = Path("/sys/fs/cgroup")


class TargetProcess(ProcessHandle):
    """A process that still runs.

    Raises ProcessLookupError if it is gone, or if ``start`` (ticks since boot) shows a reused pid.
    """

    def __init__(self, pid: int, start: int | None = None) -> None:
        super().__init__(pid)
        try:
            later = start is not None and start_ticks(pid) != start
        except ProcessLookupError:
            later = True
        if later or self.ended:
            self.close()
            raise ProcessLookupError(f"process {pid} is gone")


def freeze_node(file: NodeFile) -> list[TargetProcess]:
    """Stop every process of a node, those that it started meanwhile included; agent first.

    Stopped, none of them can start another or notice that one is missing; killed together after
    that, the node goes dark as if its power had failed.
    """
    processes: dict[int, TargetProcess] = {}
    for _ in range(_SCANS_MAX):
        fresh = [pid for pid in _tree(file) if pid not in processes]
        if not fresh:
            break
        for pid in fresh:
            try:
                processes[pid] = TargetProcess(pid, file.starts.get(pid))
            except ProcessLookupError:
                continue
            processes[pid].send(signal.SIGSTOP)
    return list(processes.values())


def _tree(file: NodeFile) -> list[int]:
    """The node's processes and all their descendants, parents before children."""
    children: dict[int, list[int]] = {}
    for entry in os.listdir("/proc"):
        if entry.isdigit():
            parent, state = _parent(int(entry))
            if state not in "ZX":
                children.setdefault(parent, []).append(int(entry))
    found: list[int] = []
    waiting = [pid for pid in file.pids if _is_same(pid, file.starts.get(pid))]
    while waiting:
        pid = waiting.pop(0)
        if pid not in found:
            found.append(pid)
            waiting.extend(children.get(pid, ()))
    return found


def _is_same(pid: int, start: int | None) -> bool:
    try:
        return start is not None and start_ticks(pid) == start and _parent(pid)[1] not in "ZX"
    except ProcessLookupError:
        return False


def _parent(pid: int) -> tuple[int, str]:
    """Parent and state of a process; state X when it is gone."""
    try:
        state, parent = stat_fields(pid)[:2]
    except FileNotFoundError, ProcessLookupError:
        return 0, "X"
    return int(parent), state


class MemoryTrap:
    """A memory cgroup in which one process may allocate only a little more.

    The kernel then kills that process and no other for lack of memory.  Raises
    :class:`ConfigError` where no such cgroup can be made.
    """

    def __init__(self, pid: int, allowance_bytes: int) -> None:
        # What the process has now stays charged to the cgroup it comes from, in v1 and v2.
        version, mount = _memory_mount()
        self._path = mount / f"ftrain-oom-{pid}"
        try:
            self._path.mkdir(exist_ok=True)
            limit = "memory.limit_in_bytes" if version == 1 else "memory.max"
            (self._path / limit).write_text(str(allowance_bytes))
            (self._path / "cgroup.procs").write_text(str(pid))
        except OSError as error:
            self.remove()
            raise ConfigError(f"fault oom: can't use {self._path}: {error.strerror}") from None

    def remove(self) -> bool:
        """Take the cgroup away; False while its process has not quite gone."""
        try:
            self._path.rmdir()
        except FileNotFoundError:
            return True
        except OSError:
            return False
        return True


def check_memory_trap() -> None:
    """Raise :class:`ConfigError` unless this user can make a memory cgroup here."""
    _, mount = _memory_mount()
    probe = mount / f"ftrain-oom-probe-{os.getpid()}"
    try:
        probe.mkdir()
        probe.rmdir()
    except OSError as error:
        raise ConfigError(
            f"fault oom: can't make a memory cgroup in {mount} ({error.strerror}), which takes"
            " root; leave the fault out"
        ) from None


def _memory_mount() -> tuple[int, Path]:
    """Version and top of the cgroup tree that limits memory."""
    first = _CGROUP_MOUNT / "memory"
    if (first / "memory.limit_in_bytes").exists():
        return 1, first
    try:
        controllers = (_CGROUP_MOUNT / "cgroup.subtree_control").read_text().split()
    except OSError:
        controllers = []
    if "memory" not in controllers:
        raise ConfigError(
            f"fault oom: {_CGROUP_MOUNT} has no memory controller to limit one process with;"
            " leave the fault out"
        )
    return 2, _CGROUP_MOUNT

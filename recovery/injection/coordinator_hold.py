"""A file with which the fault injector makes the supervisor delay a process's restart.

The file holds a wall-clock deadline, so the delay ends even if the injector is killed.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path

from ftrain.comms.files.atomic_file import write_atomically
from ftrain.comms.files.background import briefly

HOLD_POLL_S = 0.02  # between two looks of a supervisor
PID_FILE = "coordinator.pid"
_FILE = "hold-coordinator"


def write_pid(directory: Path) -> None:
    """Say that this process is the coordinator."""
    with suppress(OSError):  # a full disk hides it from the injector, no more
        (directory / PID_FILE).write_text(f"{os.getpid()}\n")


def hold_coordinator(run_dir: Path, down_s: float) -> None:
    """Have the supervisor start no coordinator for ``down_s``, or until :func:`let_go`."""
    _hold(_path(run_dir, -1), down_s)


def hold_node(run_dir: Path, node: int, down_s: float) -> None:
    """Have the supervisor start no agent for ``node`` for ``down_s``, or until :func:`let_go`."""
    _hold(_path(run_dir, node), down_s)


def _path(run_dir: Path, node: int) -> Path:
    return run_dir / (_FILE if node < 0 else f"hold-node-{node}")


def _hold(path: Path, down_s: float) -> None:
    write_atomically(path, f"{time.time() + down_s}\n".encode())


def let_go(run_dir: Path, node: int = -1) -> None:
    """Let the supervisor start the coordinator, or the agent of ``node``."""
    _path(run_dir, node).unlink(missing_ok=True)


def is_held(run_dir: Path, node: int = -1) -> bool:
    """Whether the coordinator, or the agent of ``node``, is to stay down at this moment."""
    try:
        return time.time() < float(briefly(_path(run_dir, node).read_text, "0"))
    except OSError, ValueError:
        return False

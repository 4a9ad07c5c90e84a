"""Gives pdb in a rank the launch's terminal, one rank at a time.

The file lock on the terminal also pauses hang detection and the supervisor's progress line.
"""

from __future__ import annotations

import fcntl
import importlib
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from ftrain.comms.environment import debugger_terminal, rank_environment
from ftrain.comms.errors import UsageError
from ftrain.launch.common.output.terminal import ERASE_BELOW
from ftrain.launch.worker.shutdown import flush_standard_streams
from ftrain.runtime.base.patching.catalog import DEBUGGER
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.base.patching.switches import guarded

_OUTPUT_S = 0.1
_NO_TERMINAL = (
    "the script has started a debugger, but the job has no terminal for it: launch all nodes from "
    "one terminal, in the foreground, or skip breakpoint() with PYTHONBREAKPOINT=0"
)


@guarded(DEBUGGER)
def connect_debugger() -> None:
    """Make pdb and its subclasses prompt on the launch's terminal."""
    patches = Patches(DEBUGGER)
    patches.when_imported("pdb", lambda pdb: patches.wrap(pdb.Pdb, "interaction", _on_terminal))


def _on_terminal(interaction: Callable[..., Any], debugger: Any, *arguments: Any) -> Any:
    if debugger.stdin is not sys.__stdin__ or not os.path.samefile("/dev/stdin", os.devnull):
        return interaction(debugger, *arguments)  # a remote debugger, or a nested prompt
    prefix = f"[rank{rank_environment().rank}] "
    debugger.prompt = prefix + debugger.prompt.removeprefix(prefix)
    with _terminal():
        _restart_libedit()
        result = interaction(debugger, *arguments)
    if getattr(debugger, "quitting", False) and arguments[0] is not None:  # no post-mortem
        raise UsageError("the debugger was quit")  # BdbQuit would restart the ranks
    return result


def _restart_libedit() -> None:
    """Some builds have libedit for ``readline``.  Loaded without a terminal, it shows no prompt."""
    if getattr(sys.modules.get("readline"), "backend", "") == "editline":
        del sys.modules["readline"]
        importlib.import_module("readline")  # initializes the library again


@contextmanager
def _terminal() -> Iterator[None]:
    try:
        terminal = os.open(debugger_terminal(), os.O_RDWR | os.O_NOCTTY)
    except OSError:
        raise UsageError(_NO_TERMINAL) from None
    with ExitStack() as stack:
        stack.callback(os.close, terminal)
        flush_standard_streams()
        time.sleep(_OUTPUT_S)  # nothing says when earlier output has passed agent and supervisor
        fcntl.flock(terminal, fcntl.LOCK_EX)
        stack.callback(fcntl.flock, terminal, fcntl.LOCK_UN)  # a forked child may share the lock
        for fd in (0, 1, 2):
            saved = os.dup(fd)
            stack.callback(os.close, saved)
            stack.callback(os.dup2, saved, fd)
            os.dup2(terminal, fd)
        stack.callback(flush_standard_streams)
        stack.callback(setattr, sys, "stdin", sys.stdin)
        sys.stdin = sys.__stdin__  # torch.distributed.breakpoint() has opened the empty one again
        with suppress(OSError):
            os.write(terminal, ERASE_BELOW.encode())
        yield

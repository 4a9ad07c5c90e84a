"""Keeps DataLoader workers alive when a scheduler signals every process of a job.

The rank needs its workers to finish the step at which it stops.  torch ends a worker with SIGTERM,
so that signal can't simply be ignored: it counts only if the worker's parent sent it.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import subprocess
import threading
from collections.abc import Callable
from typing import Any

import torch

from ftrain.runtime.base.patching.catalog import WORKER_SIGNALS, missing
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.base.patching.switches import guarded

_protected_pid = 0


@guarded(WORKER_SIGNALS)
def protect_forked_workers() -> None:
    """Call :func:`protect_worker` in the workers of every loader that this process forks."""

    def set_and_protect(set_handlers: Callable[[], None]) -> None:
        set_handlers()
        protect_worker()

    if not missing(WORKER_SIGNALS):
        handling = torch.utils.data._utils.signal_handling
        Patches(WORKER_SIGNALS).wrap(handling, "_set_worker_signal_handlers", set_and_protect)


@guarded(WORKER_SIGNALS)
def protect_worker() -> None:
    """Ignore the stop signals of other processes; call it in a worker's main thread."""
    global _protected_pid
    if _protected_pid == os.getpid():
        return
    _protected_pid = os.getpid()
    for number in (signal.SIGINT, signal.SIGUSR1):
        if signal.getsignal(number) in (signal.SIG_DFL, signal.default_int_handler):
            signal.signal(number, lambda *_: None)  # unlike SIG_IGN, exec undoes a handler
    # Python's handlers are not told the sender, so a thread waits for the blocked signal.
    _block(True)
    threading.Thread(target=_obey_parent, name="ftrain-sigterm", daemon=True).start()
    # The dataset's own child processes would inherit the block, and terminate() would not work.
    os.register_at_fork(after_in_child=lambda: _block(False))
    Patches(WORKER_SIGNALS).wrap(subprocess.Popen, "__init__", _unblocked)


def _obey_parent() -> None:
    parent = multiprocessing.parent_process()  # not the kernel's, if a fork server made the worker
    while signal.sigwaitinfo({signal.SIGTERM}).si_pid != (parent.pid if parent else os.getppid()):
        pass
    os._exit(0)  # torch raises an error in the parent for any other code


def _block(blocked: bool) -> bool:
    """Block or unblock SIGTERM in this thread; returns whether it was blocked."""
    how = signal.SIG_BLOCK if blocked else signal.SIG_UNBLOCK
    return signal.SIGTERM in signal.pthread_sigmask(how, {signal.SIGTERM})


def _unblocked(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    before = _block(False)
    try:
        return function(*args, **kwargs)
    finally:
        _block(before)

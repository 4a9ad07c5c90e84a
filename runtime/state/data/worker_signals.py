"""Keeps DataLoader workers alive when a scheduler signals every process of a job.

The rank needs its workers to finish the step at which it stops.  torch ends a worker with SIGTERM,
so that signal can't simply be ignored: it counts only if the worker's parent sent it.

A forked worker inherits the rank's patches.  Any other is sent its protection, and needs
multiprocessing's fork server and resource tracker to stay alive too.  It imports the script and
torch anew, so it also records how long its start has taken, for the incident's line.
"""

from __future__ import annotations

import functools
import multiprocessing
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from multiprocessing import reduction, spawn, util
from multiprocessing.process import BaseProcess
from typing import Any

import torch

from ftrain.comms.environment import launch_context
from ftrain.comms.host.process import STOP_SIGNALS
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.runtime.base.patching.catalog import WORKER_SIGNALS, missing
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.base.patching.switches import guarded, is_on
from ftrain.runtime.base.rank_process import launcher

# As die_with_parent, for an interpreter that may not have ftrain on its path yet.
_DIE_WITH_PARENT = (
    "import ctypes; PR_SET_PDEATHSIG = 1; "
    "ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL)); "
    "os.path.exists('/proc/{pid}') or os._exit(0)"
)
_protected_pid = 0
_starting: set[str] = set()  # names of the workers whose start() is running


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
@functools.cache
def protect_unforked_workers() -> None:
    """Protect the workers that ``forkserver`` or ``spawn`` starts later, and their helpers."""
    patches = Patches(WORKER_SIGNALS)
    patches.wrap(util, "spawnv_passfds", _start_interpreter)
    patches.wrap(spawn, "get_preparation_data", _prepare_process)
    patches.wrap(BaseProcess, "start", _start_process)


@guarded(WORKER_SIGNALS)
def protect_worker() -> None:
    """Ignore the stop signals of other processes; call it in a worker's main thread."""
    global _protected_pid
    if _protected_pid == os.getpid():
        return
    _protected_pid = os.getpid()
    for number in (signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2):
        if signal.getsignal(number) in (signal.SIG_DFL, signal.default_int_handler):
            signal.signal(number, lambda *_: None)  # unlike SIG_IGN, exec undoes a handler
    # Python's handlers are not told the sender, so a thread waits for the blocked signal.
    _block(True)
    threading.Thread(target=_obey_parent, name="ftrain-sigterm", daemon=True).start()
    parent = multiprocessing.parent_process()
    if parent is not None and parent.pid != os.getppid():
        threading.Thread(
            target=_end_with, args=(parent,), name="ftrain-parent", daemon=True
        ).start()
    # The dataset's own child processes would inherit the block, and terminate() would not work.
    os.register_at_fork(after_in_child=lambda: _block(False))
    Patches(WORKER_SIGNALS).wrap(subprocess.Popen, "__init__", _unblocked)


def _start_interpreter(
    start: Callable[..., int], path: bytes, args: Sequence[Any], passfds: Sequence[int]
) -> int:
    """Start the fork server and the resource tracker with the stop signals blocked.

    Both end by themselves when their last client does, but the server first imports the script.
    That may never end if the script has no main guard, so the server also dies with this process.
    """
    words = list(args)
    code = words[words.index("-c") + 1] if "-c" in words else ""
    is_server = "from multiprocessing.forkserver import" in code
    if not is_server and "from multiprocessing.resource_tracker import" not in code:
        return start(path, args, passfds)
    before = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    try:
        if is_server:  # it also forks the script's own processes, which terminate() has to end
            added = [int(number) for number in STOP_SIGNALS if number not in before]
            unblock = f"lambda: signal.pthread_sigmask(signal.SIG_UNBLOCK, {added})"
            setup = f"import os, signal; os.register_at_fork(after_in_child={unblock})"
            if threading.current_thread() is threading.main_thread():  # the kernel watches it
                setup += f"; {_DIE_WITH_PARENT.format(pid=os.getpid())}"
            words[words.index(code)] = f"{setup}; {code}"
        return start(path, words, passfds)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _start_process(start: Callable[[Any], None], process: Any) -> None:
    target: Any = getattr(process, "_target", None)
    is_worker = getattr(target, "__name__", "") == "_worker_loop"  # torch's or torchdata's
    if not is_worker or (process._start_method or multiprocessing.get_start_method()) == "fork":
        start(process)
        return
    process._target = functools.partial(_run_worker, target)
    if (context := launch_context()) is not None and context.telemetry_fd >= 0 and launcher():
        process._ftrain_timer = _StartTimer(context.telemetry_fd)
    _starting.add(process.name)
    try:
        start(process)
    finally:
        _starting.discard(process.name)


def _prepare_process(prepare: Callable[[str], dict[str, Any]], name: str) -> dict[str, Any]:
    """A worker reads this first.  Importing the script and loading the dataset may take seconds."""
    data = prepare(name)
    if name in _starting:
        data["ftrain_signals"] = _BlockWhenUnpickled()
    return data


class _BlockWhenUnpickled:
    def __reduce__(self) -> tuple[Any, ...]:
        return signal.pthread_sigmask, (signal.SIG_BLOCK, STOP_SIGNALS)


class _StartTimer:
    """The last attribute of a worker's process, which is unpickled after the dataset."""

    def __init__(self, telemetry_fd: int) -> None:
        self._fd, self._began_ns = telemetry_fd, time.monotonic_ns()

    def __reduce__(self) -> tuple[Any, ...]:
        return _record_start, (reduction.DupFd(self._fd), self._began_ns)


@guarded(WORKER_SIGNALS)
def _record_start(descriptor: Any, began_ns: int) -> None:
    with closing(TelemetryPage(fd := descriptor.detach())) as page:
        page[Word.WORKER_START_NS] = max(page[Word.WORKER_START_NS], time.monotonic_ns() - began_ns)
    os.close(fd)


def _run_worker(loop: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    protect_worker()
    awaited = {signal.SIGTERM} if is_on(WORKER_SIGNALS) else set()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, set(STOP_SIGNALS) - awaited)
    loop(*args, **kwargs)


def _end_with(parent: BaseProcess) -> None:
    """torch's watchdog looks at the fork server, which in turn waits for its workers to end."""
    parent.join()
    os._exit(0)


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

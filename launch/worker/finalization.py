"""Finalizes the interpreter of a rank whose script has ended well, as Python does at its exit.

That frees the script's native objects, and runs C ``atexit`` handlers and static destructors.
The agent limits the time that this takes, and forgives a crash (``launch/agent/finalizers.py``).
"""

from __future__ import annotations

import ctypes
import faulthandler
import gc
import io
import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import NoReturn

from ftrain.comms.host.process import ignore_stop_signals
from ftrain.comms.monitoring.telemetry import STACK_FILE_SIGNAL, STACK_SIGNAL
from ftrain.runtime.script.modules import globals_of, is_scripts

_GLOO_TIMEOUT_S = 5.0
_kept_packages = {"ftrain", "torch"}


def keep_loaded_packages() -> None:
    """Ranks don't take apart the packages that the fork server has loaded for all scripts.

    That would only take time.  And torch's open process groups may wait for peers when freed.
    """
    loaded = {name.partition(".")[0] for name in sys.modules}
    _kept_packages.update(loaded - {*sys.stdlib_module_names, "__main__", "__mp_main__"})


def finalize() -> NoReturn:
    """Exit with code 0.  The caller's frames stay, so the fork server's objects are not freed."""
    _ignore_signals()
    _await_gloo()
    others = {*_kept_packages, *sys.stdlib_module_names}
    own = [n for n in list(sys.modules) if n.partition(".")[0] not in others and is_scripts(n)]
    # Daemon threads must not see what follows.  Python resets this name once it has stopped them.
    vars(sys)["ps1"] = _on_release(partial(_release_modules, own))
    _hide_leak_reports()
    # They are flushed, and a wrapper's file is closed.  Python restores the original ones.
    sys.stdout = sys.stderr = io.StringIO()
    ctypes.pythonapi.Py_Exit(0)
    raise AssertionError("Py_Exit has returned")


def _on_release(call: Callable[[], object]) -> object:
    """An object that calls ``call`` when it is freed."""
    return type("OnRelease", (), {"__del__": staticmethod(call)})()


def _release_modules(own: list[str]) -> None:
    """Free the objects of the script's ``own`` modules, and keep Python from the kept packages."""
    _release_script(own)
    collectable = {id(one) for one in gc.get_objects() if type(one) is ModuleType}
    kept = [name for name in list(sys.modules) if name.partition(".")[0] in _kept_packages]
    ctypes.pythonapi.Py_IncRef(ctypes.py_object([sys.modules.pop(name) for name in kept]))
    # Python empties a module that is still alive.  The collector can't free the fork server's.
    modules = list(sys.modules.values())
    ctypes.pythonapi.Py_IncRef(ctypes.py_object([m for m in modules if id(m) not in collectable]))


def _ignore_signals() -> None:
    """Python is about to remove its handlers, after which these signals would be fatal."""
    faulthandler.disable()
    ignore_stop_signals()
    for number in (STACK_SIGNAL, STACK_FILE_SIGNAL):
        faulthandler.unregister(number)
        signal.signal(number, signal.SIG_IGN)


def _await_gloo() -> None:
    """Wait until gloo's threads have slept through a time in which the GIL was free.

    They release a collective's tensors after the caller's wait has ended, and need the GIL for
    that.  Freeing their group joins them with the GIL held, and finalizing may abort them.
    """
    deadline_s = time.monotonic() + _GLOO_TIMEOUT_S
    now = _gloo_threads()
    while now and time.monotonic() < deadline_s:
        time.sleep(0.001)  # releases the GIL
        before, now = now, _gloo_threads()
        if now == before and all(b"sleeping" in line for line in now if b"State:" in line):
            return


def _gloo_threads() -> list[bytes]:
    """Each gloo thread's state and its counts of context switches."""
    found = []
    for thread in os.listdir("/proc/self/task"):
        with suppress(OSError):  # it has ended
            name, *lines = Path(f"/proc/self/task/{thread}/status").read_bytes().splitlines()
            if b"pt_gloo_runloop" in name:
                found += [one for one in lines if one.startswith(b"State:") or b"ctxt_sw" in one]
    return found


def _release_script(own: list[str]) -> None:
    """Empty the script's modules, and then those of its objects that are still alive.

    Python would free neither if a daemon thread or a kept package refers to them.
    """
    # A module comes after those that it imports, except for __main__.
    own.sort(key=lambda name: name == "__main__")
    for name in reversed(own):
        globals_of(sys.modules[name]).clear()
    gc.collect()
    objects = gc.get_objects()
    kinds = {id(type(one)): type(one) for one in objects}
    wanted = {key for key, kind in kinds.items() if vars(kind).get("__module__") in own}
    for one in objects:
        # A library's __del__ that has not run yet needs the attributes.
        if id(type(one)) in wanted and (gc.is_finalized(one) or not hasattr(type(one), "__del__")):
            with suppress(AttributeError):  # it has slots, or is a class
                object.__getattribute__(one, "__dict__").clear()


def _hide_leak_reports() -> None:
    """Discard what C code prints between the end of Python's modules and the C exit handlers.

    There nanobind, which Triton uses, would list all objects of the kept packages as leaks.
    """
    try:
        stderr, null = os.dup(2), os.open(os.devnull, os.O_WRONLY)
    except OSError:  # the script has closed stderr, or has used all descriptors
        return
    # Python clears this module last.
    vars(sys)["_ftrain_exit"] = _on_release(partial(os.dup2, null, 2))
    # The newest handler runs first, and takes one argument.  dup() returns the lowest free number.
    libc = ctypes.PyDLL(None)
    libc["__cxa_atexit"](libc.dup, ctypes.c_void_p(stderr), None)
    libc["__cxa_atexit"](libc.close, ctypes.c_void_p(2), None)

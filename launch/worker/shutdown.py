"""Ends a forked rank the way the interpreter ends a script, as far as the script can tell.

After a failure the interpreter itself is not finalized, because that would delay the restart.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import gc
import io
import os
import sys
import sysconfig
import threading
import types
import warnings
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

from ftrain.launch.worker.finalization import finalize

_FILE_MODULES = ("shelve", "dbm.dumb", "tempfile", "wave")  # own a file, but have no write()
_OWNER_DEPTH = 3  # references from an owner to its file: its __dict__, a container, the file
_STANDARD_LIBRARY = sysconfig.get_path("stdlib")


def exit_process(code: int, on_finalize: Callable[[], None] = lambda: None) -> NoReturn:
    """Join threads, run ``atexit`` handlers, close the script's files and exit with ``code``.

    With code 0, ``on_finalize`` is called after those, and then the interpreter is finalized.
    """
    with contextlib.suppress(Exception):  # a user's exit hook may raise anything
        threading._shutdown()  # type: ignore[attr-defined]
    with contextlib.suppress(Exception):
        atexit._run_exitfuncs()
    flush_standard_streams()  # they may be wrappers around a log file
    threading.excepthook = lambda _: None  # daemon threads still run, and may use these files
    warnings.simplefilter("ignore", ResourceWarning)
    _close_files()
    flush_standard_streams()
    ctypes.CDLL(None).fflush(None)
    if code == 0:
        on_finalize()
        with contextlib.suppress(Exception):  # the script may have replaced what this needs
            finalize()
    os._exit(code)


def flush_standard_streams() -> None:
    """Flush stdout and stderr, whatever the script has done to them."""
    for stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__):
        with contextlib.suppress(Exception):
            if stream is not None:
                stream.flush()


def _close_files() -> None:
    objects = gc.get_objects()
    kinds = {id(type(one)): type(one) for one in objects}
    wanted = {key for key, kind in kinds.items() if _may_hold_output(kind)}
    found = _owners_first([one for one in objects if id(type(one)) in wanted])
    # Streams come last, because a __del__ method may write to one that it does not own.
    for one in sorted(found, key=lambda one: isinstance(one, io.IOBase)):
        try:
            if not isinstance(one, io.IOBase):
                # Unlike a direct call, this keeps Python from calling __del__ again.
                ctypes.pythonapi.PyObject_CallFinalizer(ctypes.py_object(one))
            elif _is_open_output(one):
                one.flush() if _is_standard(one) else one.close()
        except Exception as error:  # Python also keeps the exit code
            name = getattr(one, "name", type(one).__name__)
            with contextlib.suppress(OSError):
                os.write(2, f"ftrain: closing {name!r} at exit failed: {error!r}\n".encode())


def _may_hold_output(kind: type) -> bool:
    """Streams, libraries' file writers, and the script's own classes with a ``__del__``.

    Other finalizers of libraries may wait for threads or peers, and are left to the interpreter.
    """
    method = next((vars(c)["__del__"] for c in kind.__mro__ if "__del__" in vars(c)), None)
    if method is None:
        return False
    if issubclass(kind, io.IOBase):
        return True
    if not isinstance(method, types.FunctionType) or kind.__module__.startswith("ftrain."):
        return False
    path = method.__code__.co_filename
    library = path.startswith((_STANDARD_LIBRARY, "<frozen")) or "-packages/" in path
    return not library or hasattr(kind, "write") or kind.__module__ in _FILE_MODULES


def _is_open_output(stream: io.IOBase) -> bool:
    """False for a two-way connection: closing it would wait for a thread that reads from it."""
    try:
        if stream.closed or isinstance(stream, io.BytesIO | io.StringIO):
            return False
        return stream.writable() and (not stream.readable() or stream.seekable())
    except ValueError, AttributeError:  # detached, or its constructor failed
        return False


def _is_standard(stream: io.IOBase) -> bool:
    try:
        return stream.fileno() <= 2
    except OSError, AttributeError:
        return False


def _owners_first(objects: list[Any]) -> list[Any]:
    """Each object before those it refers to: a gzip stream writes to its file while it closes."""
    waiting = {id(one): one for one in objects}
    ordered = []

    def visit(one: object) -> None:
        if waiting.pop(id(one), None) is not None:
            for part in _parts(one, _OWNER_DEPTH):
                visit(part)
            ordered.append(one)

    for one in objects:
        visit(one)
    return ordered[::-1]


def _parts(owner: object, depth: int) -> Iterator[object]:
    for part in gc.get_referents(owner):
        yield part
        if depth > 1 and type(part) in (dict, list, tuple):
            yield from _parts(part, depth - 1)

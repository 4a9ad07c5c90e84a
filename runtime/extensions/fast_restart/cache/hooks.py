"""All that ``ftrain.cached`` changes in the process, to turn a call's accesses into events.

Python's audit hook can't be removed, and does nothing between calls.  The rest is undone after
each call.  Events are Python's audit events and these:

- ``stat``: a path and a ``dir_fd``;
- ``variable``: the name of an environment variable, ``sys.argv``, or ``os.environ`` for all names;
- ``attribute``: one of the user's modules and a name in it, once for each name;
- ``socket.recv``: the socket;
- ``multiprocessing.send``: the message.
"""

from __future__ import annotations

import functools
import importlib
import os
import sys
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from types import FrameType, ModuleType
from typing import Any

from ftrain.comms.environment import watch_environment
from ftrain.runtime.base.patching.catalog import CACHED
from ftrain.runtime.base.patching.patches import Patches, WatchedBuiltin

Listener = Callable[[str, tuple[Any, ...], FrameType | None], None]  # with the caller's frame
ARGUMENTS, VARIABLE_NAMES = "sys.argv", "os.environ"
_LIST_READS = "__getitem__ __iter__ __len__ __contains__ __eq__ __add__ __repr__ copy count index"
_METHODS = (  # module, class, method, event
    ("socket", "socket", "recv", "socket.recv"),
    ("socket", "socket", "recv_into", "socket.recv"),
    ("socket", "socket", "recvfrom", "socket.recv"),
    ("ssl", "SSLSocket", "read", "socket.recv"),
    ("multiprocessing.connection", "Connection", "_send_bytes", "multiprocessing.send"),
    ("multiprocess.connection", "Connection", "_send_bytes", "multiprocessing.send"),
)

_listeners: list[tuple[Listener, Collection[str]]] = []  # at most one
_thread = threading.local()
_reported: set[tuple[int, str]] = set()  # attributes, which a loop may read for every token


@contextmanager
def report_accesses(
    listener: Listener, events: Collection[str], modules: Iterable[ModuleType]
) -> Iterator[None]:
    """Give ``listener`` these events of all threads, except those that it causes itself."""
    _install_audit_hook()
    with Patches(CACHED) as undo:
        undo.enter_context(watch_environment(_emit_variable))
        arguments, sys.argv = sys.argv, _WatchedArguments(sys.argv)
        undo.callback(_restore_arguments, arguments)
        for name in ("stat", "lstat", "access"):
            undo.replace(os, name, WatchedBuiltin(os, name, _emit_stat))
        for module_name, kind, name, event in _METHODS:
            if owner := getattr(sys.modules.get(module_name), kind, None):
                undo.replace(owner, name, _emitting(getattr(owner, name), event))
        for module in modules:
            original = type(module)
            module.__class__ = _watched_module(original)  # type: ignore[arg-type]
            undo.callback(_restore_class, module, original)
        _reported.clear()
        _listeners.append((listener, events))
        undo.callback(_listeners.clear)
        yield


@functools.cache
def _install_audit_hook() -> None:
    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if _listeners:
            _emit(event, *arguments)

    sys.addaudithook(hook)
    os.register_at_fork(after_in_child=_listeners.clear)


def _emit(event: str, *arguments: Any) -> bool:
    for listener, events in _listeners:
        if event in events and not getattr(_thread, "is_listening", False):
            _thread.is_listening = True
            try:
                listener(event, arguments, sys._getframe(1).f_back)
            finally:
                _thread.is_listening = False
            return True
    return False


def _emit_variable(name: str | None, is_write: bool) -> None:
    if not is_write:
        _emit("variable", VARIABLE_NAMES if name is None else name)


def _emitting(method: Callable[..., Any], event: str, *first: object) -> Callable[..., Any]:
    @functools.wraps(method)
    def call(*args: Any, **kwargs: Any) -> Any:
        _emit(event, *first, *args)
        return method(*args, **kwargs)

    return call


def _emit_stat(path: Any = None, *_: Any, dir_fd: int | None = None, **__: Any) -> None:
    _emit("stat", path, dir_fd)


_WatchedArguments = type(
    "_WatchedArguments",
    (list,),
    {name: _emitting(getattr(list, name), "variable", ARGUMENTS) for name in _LIST_READS.split()},
)


def _restore_arguments(original: list[str]) -> None:
    original[:], sys.argv = sys.argv, original


@functools.cache
def _watched_module(kind: type) -> type:
    read: Any = kind.__getattribute__

    def watched_read(module: ModuleType, name: str) -> Any:
        key = id(module), name
        if key not in _reported and _emit("attribute", module, name) and name != "__dict__":
            _reported.add(key)
        return read(module, name)

    methods = {
        "__getattribute__": watched_read,
        "__setattr__": _emitting(kind.__setattr__, "attribute"),
        # dill and cloudpickle know a module only by its exact type.
        "__reduce_ex__": lambda module, _: (importlib.import_module, (module.__name__,)),
    }
    return type(kind.__name__, (kind,), {"__slots__": (), **methods})


def _restore_class(module: ModuleType, original: type) -> None:
    if type(module) is _watched_module(original):  # a lazy module sets its own
        module.__class__ = original

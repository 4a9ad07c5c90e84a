"""Records the library imports that a process executes, with a digest of each module's contents.

A rank records what its script imports late.  The fork server records the same imports when it runs
them early.  Equal digests show that nothing the script had done went into the modules.
"""

from __future__ import annotations

import os
import re
import sys
import threading
import time
import types
import zlib
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any

from ftrain.comms.environment import changed_variables, environment_snapshot
from ftrain.comms.host.source_files import FileStamp, is_own_file, is_source_tree_file, stamp_file
from ftrain.runtime.base.patching import imports
from ftrain.runtime.base.patching.catalog import LATE_IMPORTS
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.base.patching.switches import guarded

NO_MATCH = -1  # in place of a digest

_PLAIN = frozenset({type(None), bool, int, float, str, bytes})
_DEPTH_MAX = 2
_ITEMS_MAX = 100  # of a container whose items count
_ADDRESS_MIN = 2**40  # such numbers are object ids, thread ids and hashes, which differ by node
# Python's own names; fsspec's check for a fork; random ids of transformers and OpenTelemetry.
_IGNORED = re.compile(r"__|(_pid|SESSION_ID|_(SPAN|\w+_INSTRUMENTATION|\w+_COUNT)_KEY)$")
_LOAD = "_find_and_load_unlocked"  # importlib calls it for each module that is not imported yet


class ImportRecorder:
    """Records the imports of the thread that creates it, until :meth:`stop`."""

    def __init__(self, directory: str) -> None:
        # The outermost library imports, each with the variables that were changed before it.
        self.imports: list[tuple[str, tuple[str, ...]]] = []
        self.digests: dict[str, int] = {}  # of the modules that they loaded
        self.files: list[FileStamp] = []  # of the modules outside site-packages
        self.import_s: dict[str, float] = {}  # CPU time, nested imports included
        self._directory = directory
        self._thread: int | None = threading.get_ident()
        self._environment = environment_snapshot()
        self._changed: set[str] = set()
        self._dtype = _default_dtype()
        self._importing: list[str] = []
        importlib, self._patches = sys.modules["importlib._bootstrap"], Patches(LATE_IMPORTS)
        self._original: Callable[..., object] = getattr(importlib, _LOAD)
        self._patches.replace(importlib, _LOAD, self._load)  # a wrapper's frames would show
        imports.BEFORE_ACTIONS.append(self._add_digest)

    def stop(self) -> None:
        """Record no more.  Any thread may call it."""
        self._thread = None
        imports.BEFORE_ACTIONS.remove(self._add_digest)
        self._patches.close()

    def _load(self, name: str, *args: object, **kwargs: object) -> object:
        if threading.get_ident() != self._thread:
            return self._original(name, *args, **kwargs)
        loaded = self._before(name)
        self._importing.append(name)
        try:
            module = self._original(name, *args, **kwargs)
        finally:
            self._importing.pop()
        if loaded is not None and module is not None:  # None: a lazy import found no submodule
            loaded()
        return module

    # Warnings, tracebacks and Dynamo skip the frames of importlib.
    _load.__code__ = _load.__code__.replace(co_filename="<frozen importlib._bootstrap>")

    @guarded(LATE_IMPORTS)
    def _before(self, name: str) -> Callable[[], None]:
        """Returns what to call after the import."""
        parent = _file_of(self._importing[-1]) if self._importing else None
        is_nested = parent is not None and not is_source_tree_file(parent, self._directory)
        if not is_nested:
            self._changed |= changed_variables(self._environment)
        return partial(self._after, name, is_nested, len(self.imports), time.thread_time())

    @guarded(LATE_IMPORTS)
    def _after(self, name: str, is_nested: bool, count: int, began_s: float) -> None:
        if path := own_file_of(name, self._directory):
            self.files.append(stamp_file(path))
            if is_source_tree_file(path, self._directory):
                return
        self.imports[count:] = [(name, tuple(self._changed))]
        self.import_s[name] = time.thread_time() - began_s
        self._add_digest(name)
        if not is_nested:
            self._environment = environment_snapshot()  # the server's import sets them too

    @guarded(LATE_IMPORTS)
    def _add_digest(self, name: str) -> None:
        if name not in self.digests and threading.get_ident() == self._thread:
            self.digests[name] = NO_MATCH
            if _default_dtype() == self._dtype:
                try:
                    text = "\n".join(describe_module(name))
                except Exception:  # another thread changes it, or it is no ordinary module
                    return
                self.digests[name] = zlib.crc32(text.encode(errors="replace"))


def own_file_of(name: str, directory: str) -> str:
    """The file of an imported module if it is outside ``site-packages``, else ""."""
    path = _file_of(name) or ""
    return os.path.abspath(path) if is_own_file(path, directory) and os.path.exists(path) else ""


def describe_module(name: str) -> list[str]:
    """The constants of a module, and where the functions and classes in it were defined.

    No code of the library runs, and no function is given a tensor, which Dynamo would trace.
    """
    module = sys.modules[name]
    if not issubclass(type(module), types.ModuleType):
        return []
    namespace, torch = object.__getattribute__(module, "__dict__"), sys.modules.get("torch")
    tensors = (torch.Tensor, torch.nn.Parameter) if torch else ()
    printable = (torch.dtype, torch.device, types.BuiltinFunctionType) if torch else ()
    lines = [f"file {namespace.get('__file__')}"]
    found: list[tuple[str, Any, int]] = [("", namespace, -1)]
    for path, value, depth in found:
        kind, parts = type(value), None
        if kind is int and abs(value) >= _ADDRESS_MIN:
            text = "address"
        elif kind in _PLAIN:
            text = repr(value)
        elif kind is types.FunctionType:
            text = f"{value.__code__.co_filename}:{value.__code__.co_firstlineno}"
            if value.__globals__ is namespace and value.__defaults__:
                parts = dict(enumerate(value.__defaults__))
        elif issubclass(kind, type):
            attributes = type.__getattribute__(value, "__dict__")
            owner = attributes.get("__module__")
            owner = owner if type(owner) is str else ""
            text = f"{owner}.{type.__getattribute__(value, '__qualname__')}"
            if owner == name:
                parts = {**attributes, **dict(enumerate(type.__getattribute__(value, "__bases__")))}
        elif kind in printable:
            text = value.__name__ if kind is types.BuiltinFunctionType else repr(value)
        elif kind in tensors:
            text = f"{value.dtype} {value.device}"
        else:
            text = kind.__qualname__
            if kind in (dict, list, tuple) and (depth < 0 or len(value) <= _ITEMS_MAX):
                parts = value if kind is dict else dict(enumerate(value))
        lines.append(f"{path} {text}")
        if parts and depth < _DEPTH_MAX:
            for key, part in parts.items():
                if type(key) in (str, int) and _is_compared(key):
                    found.append((f"{path}.{key}", part, depth + 1))
    return sorted(lines)


@lru_cache(4096)  # most modules and classes repeat the same names
def _is_compared(key: str | int) -> bool:
    return abs(key) < _ADDRESS_MIN if isinstance(key, int) else not _IGNORED.match(key)


def _file_of(name: str) -> str | None:
    module = sys.modules.get(name)
    if not issubclass(type(module), types.ModuleType):
        return None
    path = object.__getattribute__(module, "__dict__").get("__file__")  # a lazy module stays lazy
    return path if isinstance(path, str) else None


def _default_dtype() -> str:
    return str(sys.modules["torch"].get_default_dtype()) if "torch" in sys.modules else ""

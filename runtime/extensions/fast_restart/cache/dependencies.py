"""What a call used besides its arguments, and whether it also read where ftrain can't follow."""

from __future__ import annotations

import os
import socket
import stat
import sys
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from importlib.machinery import PathFinder
from importlib.util import source_from_cache
from pathlib import Path
from resource import RUSAGE_CHILDREN, getrusage
from types import FrameType, ModuleType
from typing import Any

import xxhash

from ftrain.comms.environment import inherited_environment, is_rank_variable
from ftrain.comms.errors import StateError
from ftrain.comms.host.source_files import is_own_file
from ftrain.runtime.extensions.fast_restart.cache.fingerprint import Fingerprint, hidden_readers
from ftrain.runtime.extensions.fast_restart.cache.hooks import (
    ARGUMENTS,
    VARIABLE_NAMES,
    report_accesses,
)

_DIRECTORY = "os.getcwd()"  # counts as a variable once a path is relative
_OTHER_THREADS = ("ftrain-", "wandb-", "MLflow")  # their I/O is never the call's
# Native libraries read /proc/cpuinfo and the like when they are first used.
_NATIVE_BYTES_MAX = 16 * 1024 + 2048 * (os.cpu_count() or 1)
_HEADER_BYTES = 4096  # what is read of a shared library, or of a file in /proc
_TERMINALS = ("/dev/stdin", "/dev/tty")
_NONE_BYTES = 4  # a pickled None, with which a thread pool wakes its own threads

_OUTSIDE = "outside the function and pass it as an argument"
_PROCESS = "it uses another process", "use threads, or write the data to a file beforehand"
_NETWORK = "it uses the network", "download the data first and pass its path"
_STREAM = "it reads a pipe or a terminal", f"read the data {_OUTSIDE}"
_NATIVE = (
    "it reads more than the files that it opens in Python hold, probably in native code",
    f"read that data {_OUTSIDE}",
)
_UNFOLLOWED = {
    **dict.fromkeys(("os.fork", "os.forkpty", "os.posix_spawn", "os.system"), _PROCESS),
    **dict.fromkeys(("subprocess.Popen", "multiprocessing.send"), _PROCESS),
    **dict.fromkeys(("socket.connect", "socket.getaddrinfo", "socket.gethostbyname"), _NETWORK),
    "socket.recv": _NETWORK,
    "sqlite3.connect": ("it opens a database", f"read the data {_OUTSIDE}"),
    "builtins.input": _STREAM,
}
_WRITES = {"os.mkdir": 1, "os.rmdir": 1, "os.remove": 1, "os.rename": 2}  # how many paths
_PATH_EVENTS = {"open", "stat", "os.listdir", "os.scandir", *_WRITES}
_EVENTS = frozenset({"variable", "attribute", "import", *_PATH_EVENTS, *_UNFOLLOWED})

_watching = threading.Lock()


@dataclass(slots=True)
class Accesses:
    """What a call used.  A stamp is from the first access, unless the call wrote there."""

    paths: set[str] = field(default_factory=set)  # opened, listed or written
    variables: set[str] = field(default_factory=set)
    contents: dict[str, str] = field(default_factory=dict)  # the stamps of `paths`
    statuses: dict[str, str] = field(default_factory=dict)  # those of paths that were checked
    attributes: dict[tuple[str, str], Fingerprint | None] = field(default_factory=dict)
    imported: set[str] = field(default_factory=set)  # the user's modules that it imported first
    tried_imports: set[str] = field(default_factory=set)
    unfollowed: tuple[str, str] | None = None  # the first read that can't be followed; what to do
    error: Exception | None = None  # then the rest is incomplete

    def note_code(self, fingerprint: Fingerprint) -> None:
        """After the call: take in what the code that it could reach hides from Python."""
        for helper, hits in fingerprint.memoized.items():
            if helper.cache_info().hits != hits:
                name = getattr(helper, "__qualname__", "helper")
                reason = f"it uses a result that {name}() had memoized before"
                self.note_unfollowed((reason, f"call {name}.cache_clear() first"))
        self.note_readers(fingerprint.readers)

    def note_readers(self, names: set[str]) -> None:
        """Take in libraries whose reads Python does not see."""
        for name in sorted(names):
            self.note_unfollowed((f"it reads through {name}", f"read the data {_OUTSIDE}"))

    def note_unfollowed(self, reason_and_advice: tuple[str, str]) -> None:
        """Keep the first reason, unless a later one explains it."""
        if self.unfollowed in (None, _STREAM, _NATIVE):
            self.unfollowed = reason_and_advice


def is_watching() -> bool:
    """Whether a call's accesses are being recorded."""
    return _watching.locked()


@contextmanager
def watch_accesses() -> Iterator[Accesses]:
    """Record what the body uses, in all threads.  Raises StateError if another one is watched."""
    if not _watching.acquire(blocking=False):
        raise StateError("another thread is in a cached function")
    try:
        recorder = _Recorder()
        with report_accesses(recorder.listen, _EVENTS, recorder.modules.values()):
            yield recorder.accesses
        recorder.finish()
    finally:
        _watching.release()


class _Recorder:
    """Native code raises no events, so its reads are the bytes that Python's files don't cover."""

    def __init__(self) -> None:
        self.accesses = Accesses()
        self.modules = _own_modules()
        self._caller = threading.current_thread()
        self._written: set[str] = set()
        self._opened_bytes = 0
        self._children, self._mapped = getrusage(RUSAGE_CHILDREN), _mapped_files()
        self._read_bytes = self._count_reads()

    def listen(self, event: str, arguments: tuple[Any, ...], frame: FrameType | None) -> None:
        try:
            if event == "attribute" or not self._is_other(threading.current_thread()):
                self._note(event, arguments, frame)
        except Exception as error:  # it must not reach the function
            self.accesses.error = self.accesses.error or error

    def finish(self) -> None:
        accesses, read_bytes = self.accesses, self._count_reads()
        parents = set(map(os.path.dirname, self._written))
        for stamps, stamp in ((accesses.contents, file_stamp), (accesses.statuses, status_stamp)):
            for path in stamps if self._written else ():
                if path in parents or self._written & {path, *map(str, Path(path).parents)}:
                    stamps[path] = stamp(path)
        for path in _mapped_files() - self._mapped:
            self._opened_bytes += _HEADER_BYTES
            if ".so" not in Path(path).suffixes and _is_data(path):
                accesses.contents.setdefault(path, file_stamp(path))
        accesses.paths.update(accesses.contents)
        for fingerprint in filter(None, accesses.attributes.values()):
            accesses.note_code(fingerprint)
        accesses.imported = _own_modules().keys() - self.modules.keys()
        for name in accesses.imported:
            values = _namespace(sys.modules[name]).values()
            accesses.note_readers(set().union(*map(hidden_readers, values)))
        if getrusage(RUSAGE_CHILDREN) != self._children:
            accesses.note_unfollowed(_PROCESS)
        added = {key: read_bytes[key] - self._read_bytes.get(key, 0) for key in read_bytes}
        if "self" not in added:
            accesses.note_unfollowed(("/proc/self/io is missing", "use a kernel that has it"))
        elif added.pop("self") - sum(added.values()) > self._opened_bytes + _NATIVE_BYTES_MAX:
            accesses.unfollowed = accesses.unfollowed or _NATIVE

    def _is_other(self, thread: threading.Thread) -> bool:
        return thread is not self._caller and thread.name.startswith(_OTHER_THREADS)

    def _count_reads(self) -> dict[str, int]:
        """The bytes that the process has read, and of those the other threads."""
        others = filter(self._is_other, threading.enumerate())
        counts = {}
        for name in ("self", *(f"self/task/{thread.native_id}" for thread in others)):
            with suppress(OSError):
                counts[name] = int(Path("/proc", name, "io").read_text().split()[1])
        return counts

    def _note(self, event: str, arguments: tuple[Any, ...], frame: FrameType | None) -> None:
        source = frame.f_code.co_filename if frame else ""
        if event == "attribute":
            self._note_attribute(arguments[0], arguments[1], source)
        elif event == "variable":
            if not is_rank_variable(arguments[0]):
                self.accesses.variables.add(arguments[0])
        elif event == "import":
            self.accesses.tried_imports.add(arguments[0].partition(".")[0])
        elif event in _PATH_EVENTS:
            self._note_path(event, arguments, by_import=source.startswith("<frozen importlib"))
        elif not _is_wakeup(event, arguments):
            reason, advice = _UNFOLLOWED[event]
            if name := _importing(frame):
                reason, advice = f"{reason} while it imports {name}", "import that before the call"
            self.accesses.note_unfollowed((reason, advice))

    def _note_attribute(self, module: ModuleType, name: str, source: str) -> None:
        namespace = _namespace(module)
        is_all = name == "__dict__" and is_own_file(source)  # libraries look through all modules
        for one in list(namespace) if is_all else [name]:
            if one[:2] != "__" and (namespace["__name__"], one) not in self.accesses.attributes:
                fingerprint = Fingerprint(namespace[one]) if one in namespace else None
                self.accesses.attributes[namespace["__name__"], one] = fingerprint

    def _note_path(self, event: str, arguments: tuple[Any, ...], by_import: bool) -> None:
        path = self._absolute(arguments[0], arguments[1] if event == "stat" else None)
        if not path:
            return
        if event in _WRITES:
            self._written.update(map(self._absolute, arguments[: _WRITES[event]]))
            return
        mode = arguments[2] & os.O_ACCMODE if event == "open" else None
        if mode is not None and not self._note_open(path, mode, type(arguments[0]) is not int):
            event = "stat"  # tempfile opens its directory
        if by_import:  # libraries have their own stamps, and a module may not stay in sys.modules
            if mode != os.O_RDONLY or not is_own_file(path):
                return
            with suppress(ValueError):
                path = source_from_cache(path)
        stamps = self.accesses.statuses if event == "stat" else self.accesses.contents
        if path not in stamps and _is_data(path):
            stamps[path] = status_stamp(path) if event == "stat" else file_stamp(path)

    def _note_open(self, path: str, mode: int, is_new: bool) -> bool:
        """Record that ``path`` is opened; returns False for a directory."""
        with suppress(OSError, ValueError):
            status = os.stat(path)
            if stat.S_ISDIR(status.st_mode):
                return False
            if mode != os.O_WRONLY and (stat.S_ISFIFO(status.st_mode) or path in _TERMINALS):
                self.accesses.note_unfollowed(_STREAM)
            elif mode != os.O_WRONLY and is_new:
                self._opened_bytes += status.st_size if _is_data(path) else _HEADER_BYTES
        if mode != os.O_RDONLY:
            self._written.add(path)
        return True

    def _absolute(self, path: Any, dir_fd: int | None = None) -> str:
        """The path of a name or descriptor; "" for what the called function will refuse."""
        with suppress(OSError, TypeError):
            if isinstance(path, int):
                link = f"/proc/self/fd/{path}"
                return target if os.path.isabs(target := os.readlink(link)) else link
            name = os.fsdecode("." if path is None else path)
            if dir_fd is not None:
                return os.path.join(self._absolute(dir_fd), name)
            if not os.path.isabs(name):
                self.accesses.variables.add(_DIRECTORY)
                name = os.path.join(os.getcwd(), name)
            return name if ".." in name else os.path.normpath(name)  # `link/..` is elsewhere
        return ""


def _importing(frame: FrameType | None) -> str:
    """The module whose import the function is waiting for at this frame, or ""."""
    name = ""
    while frame and frame.f_globals.get("__package__") != __package__:
        if frame.f_code.co_name == "<module>":
            name = frame.f_globals.get("__name__", name)
        frame = frame.f_back
    return name


def _is_wakeup(event: str, arguments: tuple[Any, ...]) -> bool:
    """Whether it is a thread pool's or an event loop's message to itself."""
    if event == "socket.recv" and arguments[0].family == socket.AF_UNIX:
        with suppress(OSError):
            return not arguments[0].getpeername() and not arguments[0].getsockname()
    return event == "multiprocessing.send" and len(arguments[1]) <= _NONE_BYTES


def _is_data(path: str) -> bool:
    is_special = path.startswith(("/proc/", "/sys/", "/dev/")) and not path.startswith("/dev/shm/")
    return not is_special and not path.endswith((".lock", " (deleted)"))


def _mapped_files() -> set[str]:
    lines = os.fsdecode(Path("/proc/self/maps").read_bytes()).splitlines()
    return {line[line.index(" /") + 1 :] for line in lines if " /" in line}


def _namespace(module: object) -> dict[str, Any]:
    """A module's ``__dict__``, read without running a lazy module's code."""
    is_module = issubclass(type(module), ModuleType)
    return object.__getattribute__(module, "__dict__") if is_module else {}


def _own_modules() -> dict[str, ModuleType]:
    """The user's imported modules, each under its own name."""
    return {
        name: module
        for name, module in list(sys.modules.items())
        if _namespace(module).get("__name__") == name
        and is_own_file(_namespace(module).get("__file__"))
    }


def module_files() -> Iterator[str]:
    """The user's modules except the script, and one file of each library, for its version."""
    for name, module in list(sys.modules.items()):
        path = _namespace(module).get("__file__")
        is_library = "." not in name and name not in sys.stdlib_module_names
        is_script = module is sys.modules["__main__"]
        if isinstance(path, str) and not is_script and (is_library or is_own_file(path)):
            yield os.path.abspath(path)


def attribute_stamp(module: str, name: str) -> str:
    """The digest of a module's attribute; "" if there is none."""
    namespace = _namespace(sys.modules.get(module))
    if not namespace:
        return "not imported"
    return Fingerprint(namespace[name]).digest if name in namespace else ""


def import_stamp(name: str) -> bool:
    """Whether a top-level module could be imported."""
    return PathFinder.find_spec(name) is not None


def file_stamps(paths: Iterable[str], ignored: str) -> dict[str, str]:
    """The stamp of each path that can hold data, except for those in the directory ``ignored``."""
    kept = (one for one in paths if _is_data(one) and not Path(one).is_relative_to(ignored))
    return {path: file_stamp(path) for path in sorted(kept)}


def file_stamp(path: str) -> str:
    """Changes with a file's size or modification time, or with those of a directory's files.

    Also with the target of a link, since archives may give all files one time.
    """
    if (stamp := status_stamp(path)) == "directory":
        with suppress(OSError):
            names = sorted(os.listdir(path))
            stamp = _digest([(name, status_stamp(os.path.join(path, name))) for name in names])
    return stamp if stamp == "missing" else f"{stamp} {_digest(os.path.realpath(path))}"


def status_stamp(path: str) -> str:
    """A stamp of a file's size and modification time.  A directory's contents are ignored."""
    try:
        status = os.stat(path)
    except OSError, ValueError:
        return "missing"
    return "directory" if stat.S_ISDIR(status.st_mode) else f"{status.st_size} {status.st_mtime_ns}"


def variable_stamps() -> dict[str, str]:
    """A digest of each variable's value, which may be a secret."""
    variables = inherited_environment()
    others = {ARGUMENTS: list(sys.argv), VARIABLE_NAMES: sorted(variables), _DIRECTORY: os.getcwd()}
    return {name: _digest(value) for name, value in (variables | others).items()}


def _digest(value: object) -> str:
    return xxhash.xxh3_128_hexdigest(ascii(value).encode())

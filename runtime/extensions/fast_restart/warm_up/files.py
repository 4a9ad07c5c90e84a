"""Keeps a warm-up from changing the job's files: it shares its rank number with a running rank.

Python's usual functions get private copies in a scratch folder.  Caches and temporary files are
written as usual.  An audit hook ends the warm-up before any other change that Python knows of.
"""

from __future__ import annotations

import builtins
import io
import os
import pkgutil
import shutil
import sys
import tempfile
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from types import FrameType, ModuleType
from typing import Any, NoReturn

from ftrain.comms.environment import current_environment
from ftrain.comms.host.source_files import is_source_tree_file
from ftrain.runtime.base.collective_kernels import never_compiled
from ftrain.runtime.base.patching.arguments import KnownArguments
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.extensions.fast_restart.compiler.files import default_cache_directory
from ftrain.runtime.extensions.fast_restart.warm_up import PRIVATE_FILES

_Call = Callable[..., Any]
_WRITES = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_APPEND
_COPY_BYTES_MAX = 64 * 1024 * 1024
_CACHES = ("/dev", "/proc", "~/.cache", "~/.triton", "~/.nv")
_CACHE_VARIABLES = ("_CACHE", "_CACHE_DIR", "_CACHE_HOME", "HF_HOME", "TORCH_HOME", "TRITON_HOME")
_CHANGES = {  # audit events, and which of their arguments are changed paths
    **dict.fromkeys(("os.remove", "os.rmdir", "os.mkdir", "os.truncate", "sqlite3.connect"), (0,)),
    **dict.fromkeys(("os.chmod", "os.chown", "os.utime"), (0,)),
    **dict.fromkeys(("os.link", "os.symlink"), (1,)),
    "os.rename": (0, 1),
}
_NATIVE_WRITERS = (  # a module's function, and the position and name of its path
    ("torch.serialization", "_open_zipfile_writer", 0, "name_or_buffer"),
    ("torch._C", "ScriptModule.save", 1, "filename"),
    ("safetensors.torch", "serialize_file", 1, "filename"),
    ("pyarrow.parquet", "ParquetWriter.__init__", 1, "where"),
    ("pyarrow.feather", "write_feather", 1, "dest"),
)
_STARTS = ("subprocess.Popen", "os.system", "os.exec", "os.posix_spawn", "os.spawn")
_watching: list[PrivateFiles] = []  # at most one


class PrivateFiles:
    """In force until ``patches`` is closed.  ``refuse`` ends the warm-up, with a reason."""

    def __init__(self, patches: Patches, scratch: str, refuse: Callable[[str], NoReturn]) -> None:
        self.leaving: type[BaseException] | None = None  # raised in place of a network connection
        self._scratch, self._refuse = os.path.join(os.path.realpath(scratch), PRIVATE_FILES), refuse
        self._writable = [os.path.realpath(one) for one in (scratch, default_cache_directory())]
        self._of_job = os.getcwd(), os.path.realpath(scratch)
        self._temporary = os.path.realpath(tempfile.gettempdir())
        self._copies: set[str] = set()
        patches.callback(shutil.rmtree, self._scratch, ignore_errors=True)
        functions: tuple[tuple[ModuleType, str, _Call], ...] = (
            *((one, "open", self._open) for one in (builtins, io)),
            (os, "open", self._open_descriptor),
            (os, "mkdir", self._mkdir),
            (os, "chdir", self._chdir),
            *((os, name, self._rename) for name in ("rename", "replace")),
            *((os, name, self._change) for name in ("remove", "unlink", "rmdir", "utime", "chmod")),
        )
        for owner, name, around in functions:
            patches.replace(owner, name, _Redirected(self, getattr(owner, name), around))
        for module, path, position, keyword in _NATIVE_WRITERS:
            wrap_when_imported(patches, module, path, partial(self._save, position, keyword))
        _install_audit_hook()
        _watching.append(self)
        patches.callback(_watching.clear)

    # ---- private copies

    def _protected(self, path: Any, dir_fd: int | None = None) -> str:
        """The whole path if the warm-up must not change it, else ""."""
        if not isinstance(path, str | bytes | os.PathLike):
            return ""
        whole = _whole(path, dir_fd)
        if whole.endswith(".lock") or "/__pycache__" in whole:
            return ""
        named = [v for k, v in current_environment().items() if v and k.endswith(_CACHE_VARIABLES)]
        caches = (os.path.realpath(os.path.expanduser(one)) for one in (*_CACHES, *named))
        # A variable may name the whole scratch space, with the job's output in it.
        apart = (one for one in caches if not any(_is_in(own, one) for own in self._of_job))
        return "" if any(_is_in(whole, root) for root in (*self._writable, *apart)) else whole

    def _copy(self, whole: str) -> str:
        self._copies.add(whole)
        os.makedirs(os.path.dirname(self._scratch + whole), exist_ok=True)
        return self._scratch + whole

    def _place(self, path: Any, flags: int, dir_fd: int | None = None) -> Any:
        """What to open in place of ``path``."""
        if not isinstance(path, str | bytes | os.PathLike) or flags & os.O_TMPFILE == os.O_TMPFILE:
            return path
        if not flags & _WRITES:
            whole = _whole(path, dir_fd) if self._copies else ""
            return self._scratch + whole if whole in self._copies else path
        if not (whole := self._protected(path, dir_fd)):
            return path if dir_fd is None else _whole(path, dir_fd)
        first, copy = whole not in self._copies, self._copy(whole)
        if first and not flags & (os.O_TRUNC | os.O_APPEND) and os.path.isfile(whole):
            if os.path.getsize(whole) > _COPY_BYTES_MAX:
                self._refuse(f"it opens {whole} for writing, which is too large to copy")
            with io.FileIO(whole) as source, io.FileIO(copy, "w") as target:
                shutil.copyfileobj(source, target)
        return copy

    def _open(self, call: _Call, file: Any, mode: str = "r", *more: Any, **named: Any) -> Any:
        kinds = {"w": os.O_TRUNC, "a": os.O_APPEND, "x": os.O_CREAT, "+": os.O_RDWR}
        flags = sum(flag for letter, flag in kinds.items() if letter in mode)
        if named.get("opener") is None:  # an opener calls os.open, perhaps with another path
            return call(self._place(file, flags), mode, *more, **named)
        self._writable.append(whole := _whole(file))
        opener = partial(self._opener, whole, named["opener"])
        try:
            return call(file, mode, *more, **named | {"opener": opener})
        finally:
            with suppress(ValueError):
                self._writable.remove(whole)

    def _opener(self, whole: str, opener: _Call, *given: Any) -> Any:
        self._writable.remove(whole)  # the audit event of the outer call is over
        return opener(*given)

    def _open_descriptor(self, call: _Call, path: Any, flags: int, *more: Any, **named: Any) -> Any:
        return call(self._place(path, flags, named.get("dir_fd")), flags, *more, **named)

    def _mkdir(self, call: _Call, path: Any, *more: Any, **named: Any) -> None:
        if not (whole := self._protected(path, named.get("dir_fd"))):
            call(_whole(path, named.get("dir_fd")), *more, **named)
        elif os.path.lexists(whole):
            raise FileExistsError(17, "File exists", os.fspath(path))
        else:
            os.makedirs(self._copy(whole), exist_ok=True)

    def _chdir(self, call: _Call, path: Any) -> None:
        call(self._place(path, os.O_RDONLY))

    def _rename(self, call: _Call, src: Any, dst: Any, **folders: Any) -> None:
        old, new = _whole(src, folders.get("src_dir_fd")), _whole(dst, folders.get("dst_dir_fd"))
        old = self._scratch + old if old in self._copies else old
        options = {name: value for name, value in folders.items() if not name.endswith("dir_fd")}
        call(old, self._copy(new) if self._protected(new) else new, **options)

    def _change(self, call: _Call, path: Any, *more: Any, **named: Any) -> None:
        """Remove or change a file.  For one of the job's, only the private copy is affected."""
        if isinstance(path, int):
            call(path, *more, **named)
        elif not (whole := self._protected(path, named.get("dir_fd"))):
            call(_whole(path, named.get("dir_fd")), *more, **named)
        elif whole in self._copies:
            call(self._scratch + whole, *more, **named)
        else:
            os.lstat(whole)  # raises if there is none

    def _save(self, position: int, keyword: str, save: _Call, /, *given: Any, **named: Any) -> Any:
        arguments = list(given)
        if position < len(given):
            arguments[position] = self._place(given[position], os.O_TRUNC)
        elif keyword in named:
            named[keyword] = self._place(named[keyword], os.O_TRUNC)
        return save(*arguments, **named)

    # ---- everything else

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Refuse what would reach the job's files in another way."""
        if event in ("tempfile.mkstemp", "tempfile.mkdtemp"):
            if os.path.dirname(whole := _whole(arguments[0])) == self._temporary:
                self._writable.append(whole)
        elif event == "open" and arguments[2] & os.O_TMPFILE != os.O_TMPFILE:
            if arguments[2] & _WRITES and (whole := self._protected(arguments[0])):
                self._refuse(f"it writes to {whole}")
        elif event in _CHANGES and arguments[0] != ":memory:":
            for whole in filter(None, (self._protected(arguments[at]) for at in _CHANGES[event])):
                self._refuse(f"it changes {whole} ({event})")
        elif event == "socket.connect" and self.leaving and isinstance(arguments[1], tuple):
            raise self.leaving
        elif event in (*_STARTS, "os.kill") and _called_by_script(sys._getframe()):
            what = "signals a process" if event == "os.kill" else "starts a program"
            self._refuse(f"it {what}, which may disturb the running job")


class _Redirected:
    """Like the built-in function that it stands for, it does not become a method in a class."""

    def __init__(self, files: PrivateFiles, original: Any, around: _Call) -> None:
        self._files, self._original, self._around = files, original, around
        self._known = KnownArguments(around, original)
        self.__name__ = original.__name__

    def __call__(self, /, *arguments: Any, **named: Any) -> Any:
        if self._files in _watching:
            return self._known.call(self._around, arguments, named)
        return self._original(*arguments, **named)

    def __eq__(self, other: object) -> bool:  # shutil looks for it in os.supports_dir_fd
        return bool(self._original == other)

    def __hash__(self) -> int:
        return hash(self._original)

    def __reduce__(self) -> tuple[Any, ...]:
        return pkgutil.resolve_name, (f"{self._original.__module__}:{self.__name__}",)


def wrap_when_imported(patches: Patches, module: str, path: str, around: _Call) -> None:
    """``path`` is ``function`` or ``Class.method``.  A version that lacks it is left as it is."""
    kind, _, name = path.rpartition(".")

    def wrap(imported: ModuleType) -> None:
        if hasattr(owner := getattr(imported, kind, None) if kind else imported, name):
            patches.wrap(owner, name, around)

    patches.when_imported(module, wrap)


def _whole(path: Any, dir_fd: int | None = None) -> str:
    """The absolute path, with the links in its folder resolved."""
    start = os.getcwd() if dir_fd is None else f"/proc/self/fd/{dir_fd}"
    folder, name = os.path.split(os.path.join(start, os.fsdecode(path)).rstrip("/"))
    return os.path.normpath(os.path.join(os.path.realpath(folder), name))


def _is_in(path: str, folder: str) -> bool:
    return os.path.join(path, "").startswith(os.path.join(folder, ""))


def _called_by_script(frame: FrameType) -> bool:
    """Whether the caller is the user's code.  Libraries start compilers and ask for versions."""
    for one, _ in traceback.walk_stack(frame):
        package = str(one.f_globals.get("__name__")).partition(".")[0]
        if package != "ftrain" and package not in sys.stdlib_module_names:
            return is_source_tree_file(one.f_code.co_filename)
    return False


@cache
def _install_audit_hook() -> None:
    events = {*_CHANGES, *_STARTS, "open", "os.kill", "socket.connect"}
    events |= {"tempfile.mkstemp", "tempfile.mkdtemp"}

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if _watching and event in events:
            _watching[0].audit(event, arguments)

    sys.addaudithook(never_compiled(hook))

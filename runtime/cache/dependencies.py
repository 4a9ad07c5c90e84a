"""What a call used besides its arguments: files, directories and environment variables."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

import xxhash

from ftrain.comms.environment import inherited_environment, is_rank_variable, watch_environment
from ftrain.comms.source_files import is_own_file

_FILE_EVENTS = frozenset({"open", "os.listdir", "os.scandir"})
_ARGUMENTS = "sys.argv"
_NOT_DATA = ("/proc/", "/sys/", "/dev/")


@dataclass(slots=True)
class Accesses:
    """The paths that were opened or listed, and the variables that were read."""

    paths: set[str] = field(default_factory=set)
    variables: set[str] = field(default_factory=set)


_watching: list[Accesses] = []  # at most one


@contextmanager
def watch_accesses() -> Iterator[Accesses]:
    """Record what Python code uses during the body.  Native code's accesses are not seen."""
    _install_hook()
    accesses = Accesses()

    def note_variable(name: str | None, is_write: bool) -> None:
        if name is not None and not is_write and not is_rank_variable(name):
            accesses.variables.add(name)

    arguments, sys.argv = sys.argv, _WatchedArguments(sys.argv)
    _watching.append(accesses)
    try:
        with watch_environment(note_variable):
            yield accesses
    finally:
        _watching.clear()
        arguments[:], sys.argv = list.copy(sys.argv), arguments


class _WatchedArguments(list[str]):
    """``sys.argv``, which counts as a variable once it is read, as argparse does."""

    def __getitem__(self, index: Any) -> Any:
        return list.__getitem__(self._read(), index)

    def __iter__(self) -> Iterator[str]:
        return list.__iter__(self._read())

    def __len__(self) -> int:
        return list.__len__(self._read())

    def __contains__(self, value: object) -> bool:
        return list.__contains__(self._read(), value)

    def _read(self) -> list[str]:
        for accesses in _watching:
            accesses.variables.add(_ARGUMENTS)
        return self


def is_watching() -> bool:
    """Whether a call's accesses are being recorded."""
    return bool(_watching)


@functools.cache
def _install_hook() -> None:
    def hook(event: str, arguments: tuple[object, ...]) -> None:
        if not _watching or event not in _FILE_EVENTS:
            return
        path = "." if arguments[0] is None else arguments[0]
        by_import = sys._getframe(1).f_code.co_filename.startswith("<frozen importlib")
        if isinstance(path, str | bytes | os.PathLike) and not by_import:
            _watching[0].paths.add(os.path.abspath(os.fsdecode(path)))

    sys.addaudithook(hook)  # can't be removed


def module_files() -> Iterator[str]:
    """The user's modules except the script, and one file of each library, for its version."""
    for name, module in list(sys.modules.items()):
        path = getattr(module, "__dict__", {}).get("__file__")
        is_script = module is sys.modules["__main__"]
        if isinstance(path, str) and not is_script and ("." not in name or is_own_file(path)):
            yield os.path.abspath(path)


def file_stamps(paths: Iterable[str], ignored: str) -> dict[str, str]:
    """The stamp of each path that can hold data, except for those in the directory ``ignored``."""
    skipped = (*_NOT_DATA, os.path.join(ignored, ""))
    return {
        path: file_stamp(path)
        for path in sorted(paths)
        if not path.startswith(skipped) and not path.endswith(".lock")
    }


def file_stamp(path: str) -> str:
    """Changes with a file's size or modification time, or with those of a directory's files."""
    with suppress(OSError, ValueError):
        if not os.path.isdir(path):
            status = os.stat(path)
            return f"{status.st_size} {status.st_mtime_ns}"
        entries = [os.path.join(path, name) for name in sorted(os.listdir(path))]
        return _digest([(one, os.path.isdir(one) or file_stamp(one)) for one in entries])
    return "missing"


def variable_stamps() -> dict[str, str]:
    """A digest of each variable's value, which may be a secret."""
    values = {**inherited_environment(), _ARGUMENTS: list.copy(sys.argv)}
    return {name: _digest(value) for name, value in values.items()}


def _digest(value: object) -> str:
    return xxhash.xxh3_128_hexdigest(ascii(value).encode())

"""Digests the user's own source files, and finds the variables and files that they name."""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from types import ModuleType

import xxhash

from ftrain.comms.host.source_files import FileStamp, built_from_source, is_own_file, stamp_file
from ftrain.runtime.extensions.experiment.reads import READS, is_configuration, read_file
from ftrain.runtime.script.frames import script_frames
from ftrain.runtime.script.modules import globals_of, is_scripts

INTERACTIVE = "the interactive code"  # of a notebook, or of `python -c`
_EDITED = " edited"  # ends the digest of a file that may have changed since it was imported
_VARIABLE = re.compile(
    rb"""(?:environ\.get\(|getenv\()\s*["'](\w+)["']|environ\[["'](\w+)["']\](?!\s*=[^=])"""
)
_TESTED_VARIABLE = re.compile(rb"""["'](\w+)["'] (?:not )?in os\.environ""")
_FILE_NAME = re.compile(rb"""["']([\w./-]{1,200}\.\w{2,9})["']""")


@dataclass(frozen=True, slots=True)
class _Scan:
    digest: str
    variables: frozenset[str]  # that it reads by a literal name


@lru_cache(maxsize=1 << 14)
def _scan(stamp: FileStamp) -> _Scan | None:
    content = read_file(os.fsdecode(stamp[0]))
    if content is None:
        return None
    names = []
    if b"environ" in content or b"getenv" in content:
        names = [*map(b"".join, _VARIABLE.findall(content)), *_TESTED_VARIABLE.findall(content)]
    return _Scan(xxhash.xxh32_hexdigest(content), frozenset(map(bytes.decode, names)))


@lru_cache(maxsize=1 << 14)
def _file_names(stamp: FileStamp) -> frozenset[str]:
    names = map(bytes.decode, _FILE_NAME.findall(read_file(os.fsdecode(stamp[0])) or b""))
    return frozenset(filter(is_configuration, names))


class Sources:
    """The source files that this process has loaded, by their paths below an entry of ``sys.path``.

    Args:
        began_s: the Unix time before which none of them was loaded; None if it is not known.
    """

    def __init__(self, began_s: float | None) -> None:
        self.digests: dict[str, str] = {}
        self.variables: set[str] = set()
        self._began_s = began_s
        self._paths: dict[str, str] = {}
        self._roots: dict[str, None] = {}
        self._seen: set[str] = set()
        self._module_count = 0
        self.update()
        main = _file_of("__main__")
        # The main module's name among the digests; "" if it is not the user's.
        self.script = next((name for name, path in self._paths.items() if path == main), "")
        for frame in script_frames():  # a script that was executed, as by runpy
            path = frame.f_code.co_filename
            if is_own_file(path) and not self.has(path := os.path.abspath(path)):
                self._add(name := os.path.basename(path), path)
                self.script = self.script or name * self.has(path)
        self.digests |= _own_packages()
        if text := _interactive_code():
            self.digests[INTERACTIVE] = xxhash.xxh32_hexdigest(ascii(text).encode())

    @property
    def script_path(self) -> str:
        """The main module's file; "" if it is not the user's."""
        return self._paths.get(self.script, "")

    def has(self, path: str) -> bool:
        """Whether this file is one of them."""
        return path in self._paths.values()

    def update(self) -> bool:
        """Add the modules that were imported since the last call; whether there are any."""
        if len(sys.modules) == self._module_count:
            return False
        names = set(sys.modules) - self._seen
        self._seen |= names
        self._module_count = len(sys.modules)
        count = len(self.digests)
        for name in sorted(names):
            if (path := _file_of(name)).endswith(".py") and _is_users(name, path):
                depth = 1 + name.count(".") + path.endswith("/__init__.py")
                self._add("/".join(Path(path).parts[1:][-depth:]), path)
        return len(self.digests) > count

    def _add(self, name: str, path: str) -> None:
        stamp = stamp_file(path)
        if (found := _scan(stamp)) is None or path in READS.written or name in self.digests:
            return
        is_edited = self._began_s is not None and self._began_s < stamp[1] / 1e9 <= time.time()
        self.digests[name] = found.digest + _EDITED * is_edited
        self.variables |= found.variables
        self._paths[name] = path
        self._roots[path.removesuffix(name)] = None

    def digest_of(self, name: str) -> str | None:
        """The digest of a file that the script may import only later; None if there is none."""
        if name in self.digests:
            return self.digests[name]
        paths = (os.path.join(str(root), name) for root in (*self._roots, *sys.path))
        scans = (_scan(stamp_file(path)) for path in paths if is_own_file(path))
        return next((one.digest for one in scans if one is not None), None)

    def named_files(self) -> Iterator[str]:
        """The configuration files that the sources name in a string, whether or not they exist."""
        for path in self._paths.values():
            for name in sorted(_file_names(stamp_file(path))):
                yield os.path.abspath(name)
                yield os.path.abspath(os.path.join(os.path.dirname(path), name))


def _file_of(name: str) -> str:
    module = sys.modules.get(name)
    path = globals_of(module).get("__file__") if issubclass(type(module), ModuleType) else None
    return os.path.abspath(path) if type(path) is str else ""


def _is_users(name: str, path: str) -> bool:
    """Libraries put the modules that they generate, such as kernels, below their own names."""
    if name == "__mp_main__" or not is_own_file(path) or not is_scripts(name):
        return False
    package = name.partition(".")[0]
    return not _file_of(package) or is_scripts(package)


def _own_packages() -> dict[str, str]:
    """Digests of the imported packages that were installed from a folder or a repository."""
    listed = (package for entry in sys.path for package in built_from_source(str(entry)).items())
    return {f"{name}/": one for name, one in listed if name in sys.modules and name != "ftrain"}


def _interactive_code() -> str:
    """The cells that IPython has run, in any order and however often, or the text after ``-c``."""
    main = sys.modules.get("__main__")
    if main is None or _file_of("__main__"):
        return ""
    cells = globals_of(main).get("In")
    if isinstance(cells, list):
        return "\n".join(sorted(set(map(str, cells))))
    words = sys.orig_argv
    return words[words.index("-c") + 1] if "-c" in words[:-1] else ""

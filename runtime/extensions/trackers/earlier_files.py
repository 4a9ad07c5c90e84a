"""Puts back what a launch has written into an earlier experiment's folders before its verdict.

Hydra, for example, saves its configuration there at once.  Such a folder is known by a part of its
name that came from the history, as the time does.
"""

from __future__ import annotations

import builtins
import hashlib
import io
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from ftrain.comms.environment import rank_environment
from ftrain.comms.files import strict_path
from ftrain.comms.files.atomic_file import owner_only, write_atomically
from ftrain.runtime.base.patching.catalog import TRACKERS
from ftrain.runtime.base.patching.patches import Patches

_BYTES_MAX = 1 << 24  # of a file that is overwritten
_PART_CHARACTERS_MIN = 4
_PREFIX = "earlier-"


class _Earlier(msgspec.Struct):
    path: bytes
    size: int  # -1: there was no such file
    content: bytes | None = None  # None: it is only appended to


class EarlierFiles:
    """Keeps the copies in ``history``.  All ranks share them, since they write the same files."""

    def __init__(self, history: Path, launch: str) -> None:
        self._folder = history / f"{_PREFIX}{_digest(os.fsencode(launch))}"
        self._parts: set[str] = set()
        self._patches = Patches(TRACKERS)

    def watch(self, part: str) -> None:
        """Keep the files whose paths contain ``part``."""
        if len(part) < _PART_CHARACTERS_MIN:
            return
        if not self._parts:
            self._patches.wrap(builtins, "open", self._open)
            self._patches.wrap(io, "open", self._open)
        self._parts.add(part)

    def is_watched(self, path: str) -> bool:
        """Whether ``path`` has one of those parts."""
        return any(part in path for part in self._parts)

    def accept(self) -> None:
        """The folders are this experiment's."""
        self._patches.close()
        for folder in strict_path.glob(self._folder.parent, f"{_PREFIX}*") if self._parts else ():
            shutil.rmtree(folder, ignore_errors=True)

    def put_back(self) -> None:
        """Each rank does all of it, since the first one to exit has the others killed."""
        for copy in list(strict_path.glob(self._folder, "*")):
            with suppress(OSError, msgspec.DecodeError):
                _put_back(msgspec.msgpack.decode(copy.read_bytes(), type=_Earlier))

    def _open(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        file = args[0] if args else kwargs.get("file")
        mode = args[1] if len(args) > 1 else kwargs.get("mode", "r")
        writes = isinstance(mode, str) and not set(mode).isdisjoint("wax+")
        if writes and isinstance(file, str | bytes | os.PathLike):
            with suppress(OSError, ValueError):
                path = os.path.abspath(os.fsdecode(file))
                if self.is_watched(path):
                    self._keep(path, appends="a" in mode)
        return original(*args, **kwargs)

    def _keep(self, path: str, *, appends: bool) -> None:
        """The first rank's copy counts: it is made before any rank has written to the file."""
        copy = self._folder / _digest(os.fsencode(path))
        if strict_path.exists(copy) or Path(path).is_relative_to(self._folder.parent):
            return
        earlier = _Earlier(os.fsencode(path), os.stat(path).st_size if os.path.exists(path) else -1)
        if earlier.size >= 0 and not appends:
            if earlier.size > _BYTES_MAX or not os.path.isfile(path):
                return
            earlier.content = Path(path).read_bytes()
        self._folder.mkdir(parents=True, exist_ok=True)
        with io.FileIO(copy, "x", opener=owner_only) as file:  # the original may be private
            file.write(msgspec.msgpack.encode(earlier))


def _put_back(earlier: _Earlier) -> None:
    path = Path(os.fsdecode(earlier.path))
    if earlier.size < 0:
        path.unlink()
    elif earlier.content is None:
        os.truncate(path, min(earlier.size, path.stat().st_size))
    elif path.read_bytes() != earlier.content:
        is_private = not path.stat().st_mode & 0o077
        write_atomically(path, earlier.content, own_temporary(path), private=is_private)


def own_temporary(path: Path) -> Path:
    """A name for writing ``path``, which other ranks may be writing too."""
    return path.with_name(f".{path.name}.{rank_environment().rank}.new")


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:16]

"""Looks up paths without taking an error of the file system for a missing file.

``Path.exists()``, ``Path.glob()`` and their kin find nothing after any OSError, so a passing error
of a file server looks like a deletion.  Use these functions wherever the answer decides what is
deleted, overwritten or resumed.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path

_ABSENT = frozenset({errno.ENOENT, errno.ENOTDIR, errno.EBADF, errno.ELOOP})
_WILDCARDS = frozenset("*?[")


def exists(path: Path) -> bool:
    """Whether ``path`` exists, following links; raises OSError if the file system can't tell."""
    return _mode(path) is not None


def is_dir(path: Path) -> bool:
    """Whether ``path`` is a directory or a link to one; raises as :func:`exists`."""
    return stat.S_ISDIR(_mode(path) or 0)


def is_file(path: Path) -> bool:
    """Whether ``path`` is a regular file or a link to one; raises as :func:`exists`."""
    return stat.S_ISREG(_mode(path) or 0)


def is_symlink(path: Path) -> bool:
    """Whether ``path`` is a symbolic link, even a broken one; raises as :func:`exists`."""
    return stat.S_ISLNK(_mode(path, follow_symlinks=False) or 0)


def glob(folder: Path, pattern: str) -> Iterator[Path]:
    """The paths in ``folder`` that match ``pattern``, which has no ``**`` and no final slash.

    Folders that are missing, or closed to this user, are passed over.  Raises any other OSError.
    """
    first, _, rest = pattern.partition("/")
    for path in _matches(folder, first):
        if rest:
            yield from glob(path, rest)
        else:
            yield path


def _matches(folder: Path, pattern: str) -> list[Path]:
    try:
        if _WILDCARDS.isdisjoint(pattern):
            return [folder / pattern] if exists(folder / pattern) else []
        return [folder / name for name in os.listdir(folder) if fnmatchcase(name, pattern)]
    except OSError as error:
        if error.errno in _ABSENT or isinstance(error, PermissionError):
            return []
        raise


def _mode(path: Path, *, follow_symlinks: bool = True) -> int | None:
    try:
        return path.stat(follow_symlinks=follow_symlinks).st_mode
    except ValueError:  # no file has such a name, as with a null byte
        return None
    except OSError as error:
        if error.errno in _ABSENT:
            return None
        raise

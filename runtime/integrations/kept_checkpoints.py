"""Finds the checkpoints that a restored trainer remembers, such as its best one.

The script may now name another folder, because that has a time stamp or a job id.  The checkpoints
then get hard links there, so the trainer and the script find them where an undisturbed run has
them.  They stay in the earlier folder too: an older snapshot or another run may refer to that.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path, PurePath

KEEP_BEST_ADVICE = "Keep the trainer's folder on a shared disk, or set checkpoint.remote"


@dataclass(frozen=True, slots=True)
class CheckpointFinder:
    """Looks for checkpoints after a restore.

    Attributes:
        directory: the working directory of the process that saved the state.
        run_moved: the run directory is another one than then, so it was moved or copied.
        may_link: whether this process may create hard links.
        in_bucket: the name of the checkpoint that can be written again when training ends.
    """

    directory: str
    run_moved: bool
    may_link: bool
    in_bucket: str = ""

    def has_copy(self, path: str) -> bool:
        """Whether the checkpoint ``path`` may be missing until training ends."""
        return bool(path) and os.path.basename(path) == self.in_bucket

    def moved(self, path: str, before: str, now: str) -> str:
        """What ``path`` is called, now that the folder ``before`` has become ``now``."""
        source = self._as_saved(path)
        if not is_inside(source, self._as_saved(before)):
            return path
        return os.path.join(now, PurePath(source).relative_to(self._as_saved(before)))

    def find(self, path: str, before: str, now: str) -> str:
        """Where the checkpoint ``path`` is, or "".  The arguments are those of :meth:`moved`."""
        source = self._as_saved(path)
        target = self.moved(path, before, now)
        if not exists(source):
            return target if exists(target) else ""
        if "://" in source or "://" in target:
            return source
        if self.may_link and not exists(target):
            _link(source, target)
        # A file of that name may be another run's, unless it has come with the run directory.
        is_own = exists(target) and (self.run_moved or _inodes(source) & _inodes(target))
        return target if is_own or os.path.abspath(target) == source else source

    def link_all(self, before: str, now: str, wanted: Callable[[str], bool]) -> None:
        """Give the folder ``now`` the entries of ``before`` whose names are ``wanted``."""
        if self.may_link and self._as_saved(before) != os.path.abspath(now):
            with suppress(OSError):  # find() tells of those that matter
                for name in filter(wanted, os.listdir(self._as_saved(before))):
                    self.find(os.path.join(before, name), before, now)

    def _as_saved(self, path: str) -> str:
        return path if "://" in path else os.path.normpath(os.path.join(self.directory, path))


def is_inside(path: str, folder: str) -> bool:
    """Whether a path or URL is in ``folder``, or in one of its subfolders."""
    return bool(folder) and PurePath(path).is_relative_to(folder)


def has_other_links(path: str) -> bool:
    """Whether writing into this file, or into this folder's files, would change others too."""
    return any(one.st_nlink > 1 for one in _files(path))


def exists(path: str) -> bool:
    """Raises for an I/O error, which does not show that the file is gone."""
    if "://" in path:  # only Lightning takes URLs, and it has imported fsspec
        files = sys.modules["fsspec"].core.url_to_fs(path)[0]
        files.invalidate_cache()
        return bool(files.exists(path))
    try:
        os.lstat(path)
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return False
    return True


def _files(path: str) -> list[os.stat_result]:
    inner = [os.path.join(folder, name) for folder, _, names in os.walk(path) for name in names]
    found = []
    for file in inner or [path] * (not os.path.isdir(path)):
        with suppress(OSError):  # a URL, or another rank's temporary file
            found.append(os.lstat(file))
    return found


def _inodes(path: str) -> set[tuple[int, int]]:
    return {(one.st_dev, one.st_ino) for one in _files(path)}


def _link(source: str, target: str) -> None:
    """Create all of ``target`` or nothing.  Other nodes may do the same on a shared disk."""
    link = partial(os.link, follow_symlinks=False)
    temporary = Path(target).with_name(f".{Path(target).name}.{os.urandom(8).hex()}.tmp")
    with suppress(OSError):  # a hard link can't cross file systems, and some have none
        temporary.parent.mkdir(parents=True, exist_ok=True)
        if os.path.isdir(source) and not os.path.islink(source):
            shutil.copytree(source, temporary, symlinks=True, copy_function=link)
            temporary.rename(target)
        else:
            link(source, target)
    shutil.rmtree(temporary, ignore_errors=True)

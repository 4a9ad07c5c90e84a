"""The directory of durable versions as files: names, folders that survive a power cut, errors."""

from __future__ import annotations

import ctypes
import errno
import os
import re
import secrets
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from ftrain.checkpoint.file_io.files import NewFile, sync_folder
from ftrain.checkpoint.file_io.read_errors import retrying
from ftrain.comms.errors import FtrainError, RunDirectoryError
from ftrain.comms.files import strict_path
from ftrain.comms.host.file_size_limit import advice_for

CLAIM_SUFFIX = ".claim"
_KEPT = frozenset({errno.ENOENT, errno.ENOTEMPTY, errno.EEXIST})  # not empty, or gone
_NO_ROOM = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
_UNSUPPORTED = frozenset({errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, errno.EMLINK})
_AT_FDCWD, _RENAME_NOREPLACE = -100, 1
_NUMBER = re.compile(r"0|[1-9]\d{0,17}")  # and the next one fits into 64 bits as well


@contextmanager
def explained(folder: Path, nbytes: int) -> Iterator[None]:
    """Translate an OSError into an error with a message for the user."""
    try:
        yield
    except FtrainError:
        raise
    except OSError as error:
        advice = "change that, or set checkpoint.dir"
        if error.errno in _NO_ROOM:
            free = f"{free_bytes(folder)} are free"
            if error.errno == errno.EDQUOT:  # the file system's free space says nothing then
                free = "more than the quota allows"
            room = f"{free}; make room, or set checkpoint.dir"
            advice = f"{nbytes} bytes were needed, {advice_for(error, room)}"
        raise RunDirectoryError(
            f"{folder} can't be written to ({error.strerror}): {advice}"
        ) from error


def numbered(folder: Path, suffix: str) -> list[tuple[int, Path]]:
    """Entries named by a number and ``suffix``, largest number first; links are passed over.

    Folders if ``suffix`` is empty, else files.  Raises RunDirectoryError.
    """
    try:
        return retrying(folder, lambda: sorted(_numbered(folder, suffix), reverse=True))
    except FileNotFoundError:
        return []
    except OSError as error:
        raise RunDirectoryError(f"{folder} can't be read: {error.strerror}") from None


def _numbered(folder: Path, suffix: str) -> Iterator[tuple[int, Path]]:
    with os.scandir(folder) as entries:
        for entry in entries:
            stem = entry.name.removesuffix(suffix)
            is_kind = entry.is_file if suffix else entry.is_dir
            if (
                entry.name.endswith(suffix)
                and _NUMBER.fullmatch(stem)
                and is_kind(follow_symlinks=False)
            ):
                yield int(stem), Path(entry.path)


def fresh_name(path: Path) -> Path:
    """A name, never used before, under which to write what will be ``path``."""
    return path.with_name(f"{path.name}.{secrets.randbits(60)}.new")


def put_once(path: Path, content: bytes) -> bool:
    """Make a small file appear, complete and synced; False if there is one already, synced too.

    Raises OSError.
    """
    fresh = fresh_name(path)
    made = True
    try:
        _write_synced(fresh, content)
        try:
            _name_once(fresh, path)
        except FileExistsError:
            made = False
    finally:
        fresh.unlink(missing_ok=True)
    sync_folder(path.parent)  # also for the other one: who made it may have died before doing so
    return made


def _name_once(fresh: Path, path: Path) -> None:
    """Give a file a name that no other has; FileExistsError."""
    try:
        os.link(fresh, path)
        return
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
    rename = getattr(ctypes.CDLL(None), "renameat2", None)  # glibc 2.28
    if rename and not rename(_AT_FDCWD, bytes(fresh), _AT_FDCWD, bytes(path), _RENAME_NOREPLACE):
        return
    # Not atomic, but each name has one legitimate writer: that of its generation.
    if strict_path.exists(path):
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path))
    os.replace(fresh, path)


def replace_file(path: Path, content: bytes) -> None:
    """Replace a small single-writer file, atomically even across a kill; raises OSError."""
    fresh = path.with_name(f"{path.name}.new")  # the same each time: no killed process leaves many
    fresh.unlink(missing_ok=True)
    try:
        _write_synced(fresh, content)
        os.replace(fresh, path)
    finally:
        fresh.unlink(missing_ok=True)
    sync_folder(path.parent)


def _write_synced(path: Path, content: bytes) -> None:
    with NewFile(path, direct=False) as file:
        file.write_at(0, content)
        file.sync()


def try_operations(parent: Path) -> None:
    """Do in a temporary folder what writing a checkpoint does; raises OSError if that fails."""
    folder = Path(tempfile.mkdtemp(prefix=".ftrain-", dir=parent))
    try:
        with NewFile(folder / "file.new", direct=False) as file:
            file.write_at(1, b"b")  # chunks are written in any order
            file.write_at(0, b"a")
            file.sync()
        os.replace(folder / "file.new", folder / "file")
        put_once(folder / "manifest", b"c")
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def make_folders(folder: Path) -> None:
    """Create a folder and its parents so that they survive a power cut; never a lost claim."""
    if strict_path.is_dir(folder):
        return
    if folder.name == ".." and folder.parent.suffix == CLAIM_SUFFIX:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(folder.parent))
    make_folders(folder.parent)
    folder.mkdir(exist_ok=True)
    sync_folder(folder.parent)


def remove_matching(folder: Path, matches: Callable[[str], object]) -> list[Path]:
    """Remove the files with such names; returns them."""
    removed = [folder / name for name in names_in(folder) if matches(name)]
    for path in removed:
        path.unlink(missing_ok=True)
    return removed


def names_in(folder: Path) -> list[str]:
    """What is in a folder; nothing if it is gone: somebody else tidies as well."""
    try:
        return sorted(retrying(folder, lambda: os.listdir(folder)))
    except FileNotFoundError:
        return []


def sync_if_there(folder: Path) -> None:
    """Make the names in a folder survive a power cut, unless it is gone itself."""
    with suppress(FileNotFoundError):
        sync_folder(folder)


def remove_empty(folder: Path) -> None:
    """Remove the folder if nothing is in it."""
    try:
        folder.rmdir()
    except OSError as error:
        if error.errno not in _KEPT:
            raise


def free_bytes(folder: Path) -> str:
    """How much room there is on the file system of ``folder``, made or not."""
    for place in (folder, *folder.parents):
        try:
            return str(shutil.disk_usage(place).free)
        except OSError:  # not made yet, or not ours to look at
            continue
    return "unknown"

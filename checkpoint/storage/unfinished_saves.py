"""Temporary folders for a script's own files, and their removal after a kill.

Each lies beside its target.  A link in the run directory points to it, so that a run finds its own
wherever they are, and leaves those of other experiments alone.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from uuid import uuid4

from ftrain.comms.files import strict_path

_PREFIX = ".ftrain-saving-"
_UNSUPPORTED = (errno.EINVAL, errno.ENOSYS, errno.ENOTSUP)
_REFUSED = (errno.EBUSY, errno.EXDEV, errno.EPERM, *_UNSUPPORTED)
_renames: dict[int, bool] = {}  # by device: whether the file system can rename
_fixed: set[Path] = set()  # files that a rename can't replace, such as mount points
_targets: dict[str, Path] = {}  # by the temporary path of each save in progress


@contextmanager
def replacing(path: str, run_dir: str) -> Iterator[str]:
    """Yield a path to write instead of ``path``, and rename it if the block succeeds.

    It is ``path`` itself where a rename is refused, or would change what the caller gets.  The file
    name is kept, because ``torch.save`` puts it into the archive.
    """
    target = Path(os.path.realpath(path))
    if not _can_replace(path, target):
        yield path
        return
    folder = target.with_name(f"{_PREFIX}{uuid4().hex}")
    link, temporary = Path(run_dir, "state", folder.name), folder / os.path.basename(path)
    with suppress(OSError):  # the save matters more than its clean-up
        link.symlink_to(folder)
    try:
        if not _make_folder(folder):
            _remove(folder, link)
            yield path
            return
        mode = target.stat().st_mode if strict_path.exists(target) else None
        _targets[str(temporary)] = target
        yield str(temporary)
        _move(temporary, target, mode)
    finally:
        _targets.pop(str(temporary), None)
        _remove(folder, link)


def replaced_by(temporary: str) -> Path | None:
    """The file that ``temporary`` will replace, if :func:`replacing` has yielded it."""
    return _targets.get(temporary)


def remove_unfinished(run_dir: str | Path) -> None:
    """While no rank runs: remove what killed ones were writing."""
    with suppress(OSError):
        for link in strict_path.glob(Path(run_dir, "state"), f"{_PREFIX}*"):
            if (folder := link.readlink()).name == link.name:
                _remove(folder, link)


def is_unfinished(path: str) -> bool:
    """Whether ``path`` is such a folder, or is in one."""
    return _PREFIX in path


def _can_replace(path: str, target: Path) -> bool:
    if path.endswith("/") or path.startswith(("/proc/", "/dev/fd/", "/dev/std")):
        return False
    if not os.access(target.parent, os.W_OK | os.X_OK):
        return False
    if target in _fixed or not _renames.get(target.parent.stat().st_dev, True):
        return False
    try:
        status = target.stat()
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    # An empty file has nothing to lose, and may be held open, as by NamedTemporaryFile.
    return stat.S_ISREG(status.st_mode) and status.st_size > 0 and os.access(target, os.W_OK)


def _make_folder(folder: Path) -> bool:
    """Create the temporary folder; returns whether its file can be renamed.

    The first save on a file system tries that with an empty folder.  Mountpoint for S3 stores none,
    whereas a file could not be deleted there.
    """
    try:
        folder.mkdir()
        device = folder.stat().st_dev
    except OSError:  # a disk that is full may still take the file in place of the old one
        return False
    if device not in _renames:
        before, after = folder / f"{_PREFIX}before", folder / f"{_PREFIX}after"
        try:
            before.mkdir()
            before.rename(after)
        except OSError as error:
            if error.errno in (errno.EPERM, *_UNSUPPORTED):
                _renames[device] = False
        else:
            _renames[device] = True
    return _renames.get(device, True)


def _move(temporary: Path, target: Path, mode: int | None) -> None:
    """``mode``: of the file that is replaced, if there is one."""
    if mode is not None:
        with temporary.open("rb") as file:  # else the loss of this host could lose both
            try:
                os.fsync(file.fileno())
            except OSError as error:
                if error.errno not in _UNSUPPORTED:
                    raise
        with suppress(OSError):  # some file systems have no modes
            temporary.chmod(stat.S_IMODE(mode))
    try:
        temporary.replace(target)
    except OSError as error:  # a file that is a mount point, or a mounted bucket without renames
        if error.errno not in _REFUSED:
            raise
        _fixed.add(target)
        if error.errno in _UNSUPPORTED or mode is None:  # the refusal is not about this one file
            _renames[target.parent.stat().st_dev] = False
        shutil.copyfile(temporary, target)


def _remove(folder: Path, link: Path) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    with suppress(OSError):
        link.unlink()

"""Files that a job's processes leave for restarts, spares and replacement nodes.

They only save time, so nothing here raises: a file that is missing, damaged or not trusted reads
as None.  Some hold code, so only a folder and files that no other user can write are trusted.
Calls block on a file system that may be shared, so an event loop or a training step leaves them
to a thread.
"""

from __future__ import annotations

import os
import secrets
import shutil
import stat
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from ftrain.configs.schema import FtrainConfig

SPARE_POLL_S = 2.0  # how often an idle node looks for new files
_CHECKSUM_BYTES = 4
_WRITABLE_BY_OTHERS = stat.S_IWGRP | stat.S_IWOTH
_UNFINISHED = ".new"
_mapped_owners: set[tuple[int, int, int]] = set()  # device and inode of a folder, and our uid there


@dataclass(frozen=True, slots=True)
class Handoff:
    """A flat folder of files, which is created by the first write."""

    path: str

    def write(self, name: str, content: bytes) -> bool:
        """Create or replace a file atomically; returns whether that worked."""
        temporary = f"{secrets.token_hex(8)}{_UNFINISHED}"
        with suppress(OSError):
            os.makedirs(self.path, 0o700, exist_ok=True)
            with self._folder() as folder:
                fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=folder)
                try:
                    with open(fd, "wb") as file:
                        file.write(_checksum(content))
                        file.write(content)
                    os.replace(temporary, name, src_dir_fd=folder, dst_dir_fd=folder)
                except OSError:
                    os.unlink(temporary, dir_fd=folder)
                    raise
            return True
        return False

    def read(self, name: str) -> bytes | None:
        """The content of a file."""
        with suppress(OSError), self._folder() as folder:
            with open(os.open(name, os.O_RDONLY | os.O_NOFOLLOW, dir_fd=folder), "rb") as file:
                _require_private(file.fileno(), folder)
                checksum, content = file.read(_CHECKSUM_BYTES), file.read()
            if checksum == _checksum(content):
                return content
        return None

    def names(self, prefix: str = "") -> list[str]:
        """The files whose names begin with ``prefix``, sorted."""
        with suppress(OSError), self._folder() as folder:
            found = (name for name in os.listdir(folder) if not name.endswith(_UNFINISHED))
            return sorted(name for name in found if name.startswith(prefix))
        return []

    def remove(self, name: str) -> None:
        """Remove a file, if it exists."""
        with suppress(OSError), self._folder() as folder:
            os.unlink(name, dir_fd=folder)

    def clear(self) -> None:
        """Remove the folder."""
        shutil.rmtree(self.path, ignore_errors=True)

    def clear_if_untrusted(self) -> None:
        """Start anew if the folder was opened to others, as Kubernetes does for ``fsGroup``."""
        with suppress(OSError), self._folder():
            return
        self.clear()

    def problem(self, *, create: bool = False) -> str:
        """Why the folder can't be used; "" if it can, or does not exist yet."""
        try:
            if create:
                os.makedirs(self.path, 0o700, exist_ok=True)
            with self._folder() as folder:
                if create and _new_file_status(folder).st_mode & _WRITABLE_BY_OTHERS:
                    return "other users may write to its files"
        except FileNotFoundError:
            pass
        except OSError as error:
            return error.strerror or str(error)
        return ""

    @contextmanager
    def _folder(self) -> Iterator[int]:
        fd = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            _require_private(fd, fd)
            yield fd
        finally:
            os.close(fd)


def launch_handoff(config: FtrainConfig) -> Handoff:
    """Files of this launch: each launch begins without any."""
    return Handoff(str(shared_directory(config) / "handoff-launch"))


def run_handoff(config: FtrainConfig) -> Handoff:
    """Files that later launches find too, perhaps with another script or other libraries."""
    return Handoff(str(shared_directory(config) / "handoff-run"))


def shared_directory(config: FtrainConfig) -> Path:
    """The directory that a launched job's hosts are sure, or else most likely, to share."""
    launch, checkpoint = config.launch, config.checkpoint
    if launch.nnodes > 1 and not launch.local_nodes and checkpoint.enabled and checkpoint.dir:
        return Path(checkpoint.dir)
    return Path(launch.run_dir, "state")


def is_own_uid(uid: int, folder: int) -> bool:
    """Whether ``uid`` stands for this user in the open ``folder``.  Raises OSError.

    A file system may map users: NFS by default gives root's files to nobody.  A new file shows
    that, unless it loses its mode, as on a mount that makes up all owners and modes.
    """
    if uid == os.geteuid():
        return True
    status = os.fstat(folder)
    key = status.st_dev, status.st_ino, uid
    if key not in _mapped_owners:
        new = _new_file_status(folder)
        if new.st_uid != uid or new.st_mode & 0o077:
            return False
        _mapped_owners.add(key)
    return True


def _new_file_status(folder: int) -> os.stat_result:
    name = f"{secrets.token_hex(8)}{_UNFINISHED}"
    fd = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=folder)
    try:
        return os.fstat(fd)
    finally:
        os.close(fd)
        os.unlink(name, dir_fd=folder)


def _require_private(fd: int, folder: int) -> None:
    status = os.fstat(fd)
    if status.st_mode & _WRITABLE_BY_OTHERS:
        raise PermissionError(f"other users may write to it: {stat.filemode(status.st_mode)}")
    if not is_own_uid(status.st_uid, folder):
        raise PermissionError(f"it belongs to user {status.st_uid}")


def _checksum(content: bytes) -> bytes:
    return zlib.crc32(content, 1).to_bytes(_CHECKSUM_BYTES, "little")  # not 0 for no content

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
_UNFINISHED = ".new"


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
                _require_private(file.fileno())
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

    @contextmanager
    def _folder(self) -> Iterator[int]:
        fd = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            _require_private(fd)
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


def _require_private(fd: int) -> None:
    status = os.fstat(fd)
    if status.st_uid != os.geteuid() or status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise PermissionError("another user can write it")


def _checksum(content: bytes) -> bytes:
    return zlib.crc32(content, 1).to_bytes(_CHECKSUM_BYTES, "little")  # not 0 for no content

"""Objects as files under a ``file://`` or ``hdfs://`` URI, through pyarrow."""

from __future__ import annotations

import errno
import fcntl
import os
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

from pyarrow import ArrowException
from pyarrow.fs import FileSelector, FileType

from ftrain.checkpoint.file_io.directory import make_folders
from ftrain.checkpoint.file_io.files import sync_folder
from ftrain.checkpoint.formats.digest import digest_of
from ftrain.checkpoint.remote.backends.interface import (
    HIDDEN_SUFFIX,
    ConditionsUnsupportedError,
    OpenObject,
    Tagged,
    Write,
    require_small,
)
from ftrain.checkpoint.remote.backends.timeouts import within
from ftrain.checkpoint.remote.filesystems import open_filesystem, place_name
from ftrain.checkpoint.remote.protocol.limits import Limits

_T = TypeVar("_T")
_NO_LOCKS = frozenset({errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP})
_LOCK_POLL_S = 0.01
_TIMEOUTS_PER_CALL = 10  # a call, such as a listing, may be many requests to a file server
_SYNC_BYTES_PER_S_MIN = 250_000


class Folders:
    """The ``Backend`` for file systems.  A file's tag is the digest of its content."""

    lacks_credentials = False

    def __init__(self, uri: str, limits: Limits) -> None:
        self._name = place_name(uri)
        self._limits = limits
        self._fs, self._root = self._call(open_filesystem, uri)
        self._is_local = self._fs.type_name == "local"

    def sizes(self, folder: str) -> dict[str, int]:
        """List the files below ``folder``."""
        path = self._path(folder).rstrip("/")
        selector = FileSelector(path, recursive=True, allow_not_found=True)
        return {
            info.path[len(path) + 1 :]: info.size
            for info in self._call(self._fs.get_file_info, selector)
            if info.type == FileType.File
        }

    def size(self, name: str) -> int:
        """A file's size."""
        return int(self._call(self._info, name).size)

    def get(self, name: str) -> Tagged:
        """Read a small file."""
        return self._call(self._get, name)

    def open(self, name: str) -> OpenObject:
        """Open a file for reading."""
        file = self._call(self._fs.open_input_file, self._path(name))

        def close() -> None:
            with suppress(OSError):
                self._call(file.close)

        return OpenObject(
            self._call(file.size),
            lambda nbytes, offset: self._call(file.read_at, nbytes, offset),
            close,
        )

    def in_turn(self, name: str, write: Callable[[], _T]) -> _T:
        """Call ``write``.  A file may be written at any time."""
        return write()

    def put(self, name: str, content: bytes) -> str:
        """Replace a small file atomically."""
        return self._call(self._put, name, content)

    def put_if(self, name: str, content: bytes, tag: str | None) -> str | None:
        """Compare and replace a file under a lock."""
        if not self._is_local:
            raise ConditionsUnsupportedError(f"{self._name} has no file locks")
        # One call, so that a write that outlasts the timeout still holds the lock.
        return self._call(self._put_if, name, content, tag)

    @contextmanager
    def writing(self, name: str) -> Iterator[Write]:
        """Write a temporary file, and rename it."""
        fresh, stream = self._call(self._create, name)
        try:
            # A copy, because a call that times out keeps its argument.
            yield lambda data: self._call(stream.write, bytes(data))
            sync_s = self._call(stream.tell) / _SYNC_BYTES_PER_S_MIN
            self._call(self._flush, fresh, stream, extra_s=sync_s)
            self._call(self._rename, fresh, name)
        except BaseException:  # whatever it was, nothing stays behind
            with suppress(OSError):
                self._call(self._discard, fresh, stream)
            raise

    def remove(self, name: str) -> None:
        """Remove a file."""
        try:
            self._call(self._fs.delete_file, self._path(name))
        except OSError:
            with suppress(FileNotFoundError):  # HDFS has no distinct error for a missing file
                self.size(name)
                raise

    def remove_folder(self, folder: str) -> None:
        """Remove a folder with its content."""
        try:
            self._call(self._fs.delete_dir, self._path(folder))
        except FileNotFoundError:
            return
        except OSError:
            if self.sizes(folder):
                raise

    def find_region(self) -> bool:
        """A file system has no regions."""
        return False

    def close(self) -> None:
        """A file system has no credentials to drop."""

    def _call(self, action: Callable[..., _T], *arguments: object, extra_s: float = 0.0) -> _T:
        timeout_s = _TIMEOUTS_PER_CALL * self._limits.request_timeout_s + extra_s
        try:
            return within(timeout_s, "the file system", lambda: action(*arguments))
        except ArrowException as error:
            raise OSError(str(error)) from error

    def _path(self, name: str) -> str:
        return f"{self._root}/{name}"

    # ---- these may block for ever, so they run under _call

    def _info(self, name: str) -> Any:
        info = self._fs.get_file_info(self._path(name))
        if info.type != FileType.File:
            raise FileNotFoundError(name)
        return info

    def _get(self, name: str) -> Tagged:
        with self._fs.open_input_file(self._path(name)) as file:
            require_small(f"{self._name}/{name}", file.size())
            content = bytes(file.read_at(file.size(), 0))
        return Tagged(content, digest_of(content).hex(), self._info(name).mtime_ns / 1e9)

    def _put(self, name: str, content: bytes) -> str:
        fresh, stream = self._create(name)
        try:
            stream.write(content)
            self._flush(fresh, stream)
            self._rename(fresh, name)
        except OSError:
            self._discard(fresh, stream)
            raise
        return digest_of(content).hex()

    def _put_if(self, name: str, content: bytes, tag: str | None) -> str | None:
        lock = Path(self._path(name) + HIDDEN_SUFFIX)
        make_folders(lock.parent)
        with _locked(lock, self._limits.request_timeout_s):
            try:
                current = self._get(name).tag
            except FileNotFoundError:
                current = None
            return self._put(name, content) if current == tag else None

    def _create(self, name: str) -> tuple[str, Any]:
        fresh = f"{self._path(name)}.{secrets.randbits(60)}.new"
        folder = fresh.rpartition("/")[0]
        if self._is_local:
            make_folders(Path(folder))
        else:
            self._fs.create_dir(folder, recursive=True)
        return fresh, self._fs.open_output_stream(fresh, compression=None)

    def _flush(self, fresh: str, stream: Any) -> None:
        stream.close()
        if self._is_local:
            with open(fresh, "rb") as file:
                os.fsync(file.fileno())

    def _rename(self, fresh: str, name: str) -> None:
        self._fs.move(fresh, self._path(name))
        if self._is_local:
            # Every folder on the way: its creator may have died before syncing it.
            for folder in Path(self._path(name)).parents:
                sync_folder(folder)
                if str(folder) == self._root:
                    return

    def _discard(self, fresh: str, stream: Any) -> None:
        with suppress(OSError):
            stream.close()
        with suppress(OSError):
            self._fs.delete_file(fresh)


@contextmanager
def _locked(path: Path, timeout_s: float) -> Iterator[None]:
    """Hold a lock file, and remove it afterwards."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        with path.open("ab") as file:
            if _try_lock(file.fileno(), path):
                try:
                    yield
                finally:
                    path.unlink(missing_ok=True)
                return
        time.sleep(_LOCK_POLL_S)  # flock has no timeout
    raise TimeoutError(f"waiting for another process's lock on {path.name} timed out")


def _try_lock(fd: int, path: Path) -> bool:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return os.path.samestat(os.fstat(fd), path.stat())  # the last holder may have removed it
    except BlockingIOError, FileNotFoundError:
        return False
    except OSError as error:
        if error.errno not in _NO_LOCKS:
            raise
        path.unlink(missing_ok=True)
        raise ConditionsUnsupportedError(f"{path.parent} has no file locks") from error

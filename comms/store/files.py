"""The coordinator's store in a directory, for coordinators on one host.

``lock`` is held by the leader, and by the kernel's doing no longer than it lives; a leader that is
stopped stays the leader, and nobody takes its place.  ``term`` holds the number of the newest term,
``leader`` its address, ``state`` what was saved, with its length before it.  Each is replaced whole
and synced, and what it replaces stays as the room for what comes next: a disk that has become full
does not keep a fleet from going on without a member that was lost.  File systems shared by hosts
are not for this: their locks are what their servers make of them.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from ftrain.comms.errors import (
    FtrainError,
    LeadershipLostError,
    ObjectStoreError,
    RunDirectoryError,
    StoreFullError,
    StoreUnreachableError,
)
from ftrain.comms.store.base import Leader, check_address, check_state

# The kernel tells nobody when a lock that others hold is free, except who waits without a deadline.
_TRY_AGAIN_S = 0.05
_LOOK_AGAIN_S = 0.1
_ROOM_BYTES = 64 * 1024  # of a file at least; larger ones have twice what they need
_AT_FDCWD, _RENAME_EXCHANGE = -100, 2
_libc = ctypes.CDLL(None)


class FileStore:
    """A :class:`CoordinatorStore` in ``directory``; RunDirectoryError if that can't be created."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._closing = threading.Event()
        self._open: list[FileTerm | FileLeaderWatch] = []
        try:
            directory.mkdir(parents=True, exist_ok=True)
            if (fd := _try_lock(directory, fcntl.LOCK_SH)) is not None:
                os.close(fd)
        except OSError as error:
            no_locks = error.errno in (errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP)
            raise RunDirectoryError(
                f"{directory} can't hold the coordinator's state ({error.strerror}): use another"
                f" directory{', one with flock, or store=etcd' if no_locks else ''}"
            ) from None

    def campaign(self, address: str, timeout_s: float) -> FileTerm | None:
        """Become the leader; None on timeout, RunDirectoryError for a corrupt term number."""
        check_address(address)
        deadline_s = time.monotonic() + timeout_s
        while not self._closing.is_set():
            with _said(self._directory):
                fd = _try_lock(self._directory, fcntl.LOCK_EX)
                if fd is not None:
                    return self._begin(fd, address)
            left_s = deadline_s - time.monotonic()
            if left_s <= 0:
                return None
            self._closing.wait(min(left_s, _TRY_AGAIN_S))
        raise _closed(self._directory)

    def revoke_lease(self, number: int, timeout_s: float) -> None:
        """Do nothing: the kernel has released the dead leader's lock."""

    def leader(self, timeout_s: float) -> Leader | None:
        """The current leader, or None; does not wait."""
        with _said(self._directory):
            return _leader_of(self._directory)

    def watch_leader(self, heard: Callable[[Leader | None], None]) -> FileLeaderWatch:
        """Call ``heard`` with the current leader, and within 0.1 s of each change."""
        if self._closing.is_set():
            raise _closed(self._directory)
        watch = FileLeaderWatch(self._directory, heard)
        self._open.append(watch)
        return watch

    def close(self) -> None:
        """End all terms and watches of this store."""
        self._closing.set()
        for each in self._open:
            each.resign() if isinstance(each, FileTerm) else each.close()

    def _begin(self, fd: int, address: str) -> FileTerm:
        try:
            number = _newest_term(self._directory) + 1
            _replace(self._directory / "term", b"%d\n" % number)
            _replace(self._directory / "leader", msgspec.json.encode(Leader(address, number)))
        except BaseException:  # whatever it was, the lock must not outlive the attempt
            os.close(fd)
            raise
        term = FileTerm(self._directory, fd, number)
        self._open.append(term)
        if self._closing.is_set():  # by another thread, which may not have seen this term
            term.resign()
        return term


class FileTerm:
    """A :class:`Term` held as a file lock, which forked children share until they exec."""

    def __init__(self, directory: Path, fd: int, number: int) -> None:
        self.number = number
        self.lost = threading.Event()
        self._directory = directory
        self._fd = fd
        self._mutex = threading.Lock()

    def assured_s(self) -> float:
        """Infinity until the term is over, then 0."""
        return 0.0 if self.lost.is_set() else math.inf

    def save(self, state: bytes) -> None:
        """Store ``state`` durably; see :meth:`~ftrain.comms.store.base.Term.save`."""
        check_state(state)
        with self._mutex, _said(self._directory):
            self._check()
            _replace(self._directory / "state", b"%d\n%b" % (len(state), state))

    def load(self) -> bytes | None:
        """The state that was saved last, in any term; None if there is none."""
        with self._mutex, _said(self._directory):
            self._check()
            try:
                content = (self._directory / "state").read_bytes()
            except FileNotFoundError:
                return None
            length, _, rest = content.partition(b"\n")
            return rest[: int(length)] if length.isdigit() else content  # of an earlier ftrain

    def resign(self) -> None:
        """End the term and release the lock."""
        with self._mutex:
            self.lost.set()
            if self._fd >= 0:
                os.close(self._fd)
                self._fd = -1

    def _check(self) -> None:
        """Raise if the term is over.  The lock is exclusive unless its file was replaced."""
        if not self.lost.is_set():
            newest = _newest_term(self._directory)
            if newest == self.number and _is_lock_of(self._fd, self._directory):
                return
            self.lost.set()
        raise LeadershipLostError(
            f"this coordinator's term {self.number} in {self._directory} is over: ask the store who"
            " leads"
        )


class FileLeaderWatch:
    """A :class:`~ftrain.comms.store.base.LeaderWatch`: a thread that looks at the directory."""

    def __init__(self, directory: Path, heard: Callable[[Leader | None], None]) -> None:
        self.newest: Leader | None = None
        self.trouble: FtrainError | None = None
        self._directory = directory
        self._heard = heard
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="leader-watch", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop the callbacks and the thread."""
        self._stopping.set()
        if threading.current_thread() is not self._thread:
            self._thread.join()

    def _run(self) -> None:
        first = True
        while not self._stopping.is_set():
            try:
                with _said(self._directory):
                    leader = _leader_of(self._directory)
                self.trouble = None
                if first or leader != self.newest:
                    self.newest, first = leader, False
                    self._heard(leader)
            except FtrainError as error:
                self.trouble = error
            self._stopping.wait(_LOOK_AGAIN_S)


def _open_lock(directory: Path) -> int:
    return os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)


def _is_lock_of(fd: int, directory: Path) -> bool:
    """Whether the open file is still the one that others would lock."""
    try:
        return os.path.samestat(os.fstat(fd), os.stat(directory / "lock"))
    except FileNotFoundError:
        return False


def _try_lock(directory: Path, how: int) -> int | None:
    """The lock's descriptor; None while somebody holds it otherwise."""
    fd = _open_lock(directory)
    try:
        fcntl.flock(fd, how | fcntl.LOCK_NB)
        if _is_lock_of(fd, directory):
            return fd
    except BlockingIOError:
        pass
    except OSError:
        os.close(fd)
        raise
    os.close(fd)
    return None


def _leader_of(directory: Path) -> Leader | None:
    # A reader shares the lock for a moment; a candidate that collides with it tries again.
    fd = _try_lock(directory, fcntl.LOCK_SH)
    if fd is not None:
        os.close(fd)
        return None
    try:
        leader = msgspec.json.decode((directory / "leader").read_bytes(), type=Leader)
    except FileNotFoundError:
        return None  # the first one ever holds the lock, and has not written its address yet
    except msgspec.DecodeError, UnicodeDecodeError:
        raise _damaged(directory / "leader") from None
    # Between a new leader's number and its address the file tells of the one before.
    return leader if leader.term == _newest_term(directory) else None


def _newest_term(directory: Path) -> int:
    try:
        return int((directory / "term").read_bytes())
    except FileNotFoundError:
        return 0
    except ValueError:
        raise _damaged(directory / "term") from None


def _replace(path: Path, content: bytes) -> None:
    """Replace a file's content atomically and durably, padded with spaces."""
    spare = path.with_name(f"{path.name}.spare")
    with _opened(spare) as fd:
        room = os.fstat(fd).st_size
        if room < len(content):
            room = max(_ROOM_BYTES, 2 * len(content))
            os.posix_fallocate(fd, 0, room)
        view = memoryview(content.ljust(room))
        while view:
            view = view[os.pwrite(fd, view, room - view.nbytes) :]
        os.fsync(fd)
    if not _exchange(spare, path):
        spare.replace(path)
    folder = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)
    # Room for the next time; not before the names are synced, else a power cut could bring this one
    # back under the other name, with zeros behind its content.
    with suppress(OSError), _opened(spare) as fd:
        os.posix_fallocate(fd, 0, room)


@contextmanager
def _opened(path: Path) -> Iterator[int]:
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    try:
        yield fd
    finally:
        os.close(fd)


def _exchange(one: Path, other: Path) -> bool:
    """Have two files change names; False where there is no other, or the file system can't."""
    paths = (_AT_FDCWD, os.fsencode(one), _AT_FDCWD, os.fsencode(other))
    return bool(_libc.renameat2(*paths, _RENAME_EXCHANGE) == 0)


@contextmanager
def _said(directory: Path) -> Iterator[None]:
    """Translate an OSError into an error with a message for the user."""
    try:
        yield
    except FtrainError:
        raise
    except OSError as error:
        raise _translate_error(directory, error) from None


def _translate_error(directory: Path, error: OSError) -> ObjectStoreError:
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return StoreFullError(f"{directory} has no room for the coordinator's state: make some")
    return StoreUnreachableError(
        f"the coordinator's state in {directory} can't be used ({error.strerror}): look at the"
        " directory and its disk"
    )


def _damaged(path: Path) -> RunDirectoryError:
    return RunDirectoryError(
        f"{path} does not hold what a coordinator writes there: put it right, or use another"
        " directory"
    )


def _closed(directory: Path) -> StoreUnreachableError:
    return StoreUnreachableError(f"the store in {directory} was closed here: open it again")

"""Repeats a save of the script's that finds the disk full, after deleting ftrain's own files.

Only the writing of a single file is repeated, because it runs no collective.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import torch

from ftrain.checkpoint.file_io import full_disk
from ftrain.checkpoint.storage.claim import claim_of
from ftrain.checkpoint.storage.expendable import RoomMaker
from ftrain.checkpoint.storage.unfinished_saves import replaced_by
from ftrain.comms.environment import RankEnvironment, rank_environment
from ftrain.comms.errors import FtrainError
from ftrain.runtime.base.failures import causes
from ftrain.runtime.base.patching.catalog import DISK_SPACE
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.base.patching.switches import contained, guarded, is_on
from ftrain.runtime.step.generation import note

_Call = Callable[..., Any]
_Write = Callable[[Any], object]  # writes the object of a torch.save to an open file
# By module: the function that writes a file, and the position and name of its path.
_WRITERS = {
    "safetensors.torch": ("serialize_file", 1, "filename"),
    "lightning.fabric.plugins.io.torch_io": ("_atomic_save", 1, "filepath"),
    "lightning_fabric.plugins.io.torch_io": ("_atomic_save", 1, "filepath"),
}
_REMEDY = "Make room, raise the quota, or save elsewhere"
_installed: list[Patches] = []


def room_maker(environment: RankEnvironment) -> RoomMaker:
    """Deletes the expendable files of this rank's run."""
    directory = environment.config.checkpoint.dir or f"{environment.run_dir}/checkpoints"
    claim = claim_of(directory, environment.context.formation.launch if environment.context else "")
    return RoomMaker(claim.path if claim else Path(directory), note)


def retry_saves(environment: RankEnvironment) -> Patches:
    """Patch the libraries that write checkpoints, unless they are patched already."""
    patches = Patches(DISK_SPACE)
    warms_up = environment.context is not None and environment.context.formation.warm_up
    if _installed or warms_up or not is_on(DISK_SPACE):
        return patches
    _installed.append(patches)
    patches.callback(_installed.clear)
    saves = _TorchSaves(environment)

    def wrap_writer(name: str, position: int, keyword: str, module: ModuleType) -> None:
        if hasattr(module, name):
            patches.wrap(module, name, partial(_write_file, environment, position, keyword))

    with contained(DISK_SPACE):
        # Not torch.save itself, which a preloaded library may have imported by name.
        patches.wrap(torch.serialization, "_open_zipfile_writer", saves.open)
        patches.wrap(torch.serialization, "_open_file_like", saves.open)
        for name in ("_save", "_legacy_save"):
            patches.wrap(torch.serialization, name, partial(saves.write, name))
        for module, writer in _WRITERS.items():
            patches.when_imported(module, partial(wrap_writer, *writer))
    return patches


@guarded(DISK_SPACE)
def explain_failure(error: BaseException) -> str:
    """If a full disk has ended the script, make room for its restart; returns what to tell."""
    for one in causes(error):
        for text in getattr(one, "__notes__", ()):
            if isinstance(text, str) and text.endswith(_REMEDY):
                return text
    number = full_disk.named_errno(error)
    is_unexplained = full_disk.is_unexplained(error)
    if isinstance(error, FtrainError) or not (number or is_unexplained):
        return ""
    room = room_maker(rank_environment())
    # Most errors don't name the file, and the writer may have deleted it.
    for candidate in room.candidates():
        if not os.path.lexists(candidate.path):
            continue
        refused = full_disk.probe(candidate.path.parent)
        is_tight = full_disk.lacks(candidate.path, candidate.nbytes())
        if refused or is_tight or number == errno.EDQUOT:
            room.delete(candidate)
            number = number or refused or errno.ENOSPC
    if not (room.deleted or is_unexplained):
        return ""  # the error says it all, and may be about /dev/shm
    if not (number := number or full_disk.probe(Path())):
        return "torch fails like this when a disk is full or a quota is used up"
    return f"a disk is full ({os.strerror(number)}): {room.outcome()}. {_REMEDY}"


class _FailedSave:
    """Decides whether the save of one file is tried again, and makes room for that."""

    def __init__(self, environment: RankEnvironment, path: str) -> None:
        self._path = Path(os.path.realpath(path))
        self._shown = replaced_by(path) or self._path
        self._room = room_maker(environment)
        self._timeout_s = environment.config.checkpoint.stall_timeout_s
        self._was_unexplained = False

    @guarded(DISK_SPACE)
    def may_retry(self, error: Exception, size: Callable[[], int] | None = None) -> bool:
        """Make room after ``error``.  If that is not possible, the error gets a note.

        ``size`` computes the file's size, for a writer that leaves a partial file behind.
        """
        number = full_disk.named_errno(error)
        if not (number or full_disk.is_unexplained(error)):
            return False
        number = number or full_disk.probe(self._path.parent)
        if not number:  # another writer may have failed too, and freed its space
            if self._was_unexplained or size is None:
                return False
            self._was_unexplained = True
            return self._remove_partial() is not None
        written = 0 if size is None else self._remove_partial()
        room = self._room
        if written is not None:
            if room.make_room(self._path, self._timeout_s):
                return True
            if size is not None and self._delete_previous(written, size):
                return True
        cause = f"the disk of {self._shown} is full ({os.strerror(number)})"
        error.add_note(f"{cause}: {room.outcome()}. {_REMEDY}")
        return False

    def _remove_partial(self) -> int | None:
        """Free what was written, and return its size; None if the file can't be written again.

        The failed writer still has it open, and may flush its buffer later, so it is replaced.
        """
        try:
            status = self._path.stat()
            if not stat.S_ISREG(status.st_mode) or status.st_nlink > 1:
                return None
            os.truncate(self._path, 0)
            self._path.unlink()
        except FileNotFoundError:
            return 0
        except OSError:
            return None
        with suppress(OSError):  # the next attempt creates it otherwise
            self._path.touch(0o600)
            self._path.chmod(stat.S_IMODE(status.st_mode))
        return status.st_size

    def _delete_previous(self, written: int, size: Callable[[], int]) -> bool:
        """Give up an atomic save, if the new file fits in place of the one that it replaces."""
        previous = self._shown
        if previous == self._path:
            return False
        try:
            status = previous.stat()
            if status.st_nlink > 1 or written + status.st_size < size():
                return False
            previous.unlink()
        except OSError:
            return False
        note(
            f"warning: the disk has no room for two copies of {previous}, so this save is not "
            "atomic: the previous file is deleted first"
        )
        return True


class _TorchSaves:
    """``torch.save`` opens a file and then writes to it.  This repeats both."""

    def __init__(self, environment: RankEnvironment) -> None:
        self._environment = environment
        self._writes: dict[int, list[_Write]] = {}  # by the id of each open file

    def open(self, open_file: _Call, name_or_buffer: Any, *more: Any, **named: Any) -> Any:
        if more in ((), ("wb",)) and not named and isinstance(name_or_buffer, str | os.PathLike):
            return self._writing(open_file, os.fsdecode(name_or_buffer), *more)
        return open_file(name_or_buffer, *more, **named)

    def write(self, name: str, save: _Call, value: Any, file: Any, *more: Any, **named: Any) -> Any:
        if (writes := self._writes.get(id(file))) is not None:
            outermost = getattr(torch.serialization, name)  # with the guard for discarded steps
            writes.append(lambda other: outermost(value, other, *more, **named))
        return save(value, file, *more, **named)

    @contextmanager
    def _writing(self, open_file: _Call, path: str, *mode: str) -> Iterator[Any]:
        writes: list[_Write] = []

        def write_to(target: Any) -> None:
            with open_file(target, *mode) as file:
                writes[0](file)

        def size() -> int:
            write_to(counter := _ByteCounter())
            return counter.nbytes

        try:
            with _attempts(self._environment, path, partial(open_file, path, *mode)) as file:
                self._writes[id(file)] = writes
                try:
                    yield file
                finally:
                    del self._writes[id(file)]
        except Exception as error:  # raised again, unless the disk is full and there is room now
            failed = _FailedSave(self._environment, path)
            if len(writes) != 1 or not failed.may_retry(error, size):
                raise
        else:
            return
        _repeat(failed, partial(write_to, path), size)


class _ByteCounter:
    """A file that keeps only its length."""

    nbytes = 0

    def write(self, data: Any) -> int:
        nbytes = memoryview(data).nbytes
        self.nbytes += nbytes
        return nbytes

    def flush(self) -> None:
        """Do nothing: there is no buffer."""


def _write_file(
    environment: RankEnvironment, position: int, keyword: str, call: _Call, *args: Any, **named: Any
) -> Any:
    path = args[position] if position < len(args) else named.get(keyword)
    if not isinstance(path, str | os.PathLike) or "://" in os.fsdecode(path):
        return call(*args, **named)
    return _attempts(environment, os.fsdecode(path), partial(call, *args, **named))


def _attempts(environment: RankEnvironment, path: str, write: Callable[[], Any]) -> Any:
    """Call ``write``, and again while room can be made.  A success costs nothing more."""
    try:
        return write()
    except Exception as error:  # raised again, unless the disk is full and there is room now
        failed = _FailedSave(environment, path)
        if not failed.may_retry(error):
            raise
    return _repeat(failed, write)


def _repeat(
    failed: _FailedSave, write: Callable[[], Any], size: Callable[[], int] | None = None
) -> Any:
    while True:
        try:
            return write()
        except Exception as error:  # raised again, unless the disk is full and there is room now
            if not failed.may_retry(error, size):
                raise

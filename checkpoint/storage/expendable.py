"""What ftrain deletes when a save finds the disk full.

Any process of a job may hit a full disk, but only the publisher knows which checkpoints are being
uploaded or kept for a rewind.  So it marks the others as expendable beforehand, with empty files,
which need no free block.  A writer then makes room by itself, also when the coordinator is lost.
"""

from __future__ import annotations

import os
import re
import shutil
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TypeVar

import msgspec

from ftrain.checkpoint.file_io.directory import names_in, numbered
from ftrain.checkpoint.file_io.full_disk import device_of, named_errno
from ftrain.checkpoint.formats.manifest import DurableVersion
from ftrain.checkpoint.protocol.retention import Retention, VersionKey
from ftrain.checkpoint.storage.listing import (
    list_manifests,
    list_pinned,
    manifest_path,
    read_fences,
    survey_directory,
)
from ftrain.checkpoint.storage.sweep import remove_checkpoints, remove_unpublished
from ftrain.checkpoint.storage.versions import Survey
from ftrain.comms.errors import FtrainError, RunDirectoryError
from ftrain.comms.files import strict_path

_T = TypeVar("_T")
# See runtime/integrations/trainer_files.py.
JOURNAL_FOLDER = "trainer_files"  # in the checkpoint directory, which all hosts share
JOURNAL_NAME = "journal.json"
NEARBY = "_ftrain_replaced"  # on another file system; Trainer uploads no name that begins with _
DELETING = ".deleting"  # the suffix of a trainer's checkpoint while it is deleted
_MARKER = re.compile(r"(\d{1,18})-(\d{1,18})\.expendable")
_POLL_S = 0.1
_MARKING_S = 5.0  # from a manifest until the checkpoint before it is marked
_deleting = threading.Lock()  # a node's files are written by several threads


def expendable(
    survey: Survey[DurableVersion], policy: Retention, run_id: str, held: Collection[VersionKey]
) -> frozenset[VersionKey]:
    """The run's sound checkpoints that nothing but ``keep_last`` keeps; never the newest."""
    mine = [version.key for version in survey.versions if version.manifest.run_id == run_id]
    needed = survey.before_overflows | survey.bests(held) | frozenset(held)
    return replace(policy, last=1).retired(mine) - needed


def marked_expendable(directory: Path) -> list[VersionKey]:
    """The checkpoints with a marker, oldest first; raises OSError."""
    found = filter(None, map(_MARKER.fullmatch, names_in(directory)))
    return sorted((int(match[1]), int(match[2])) for match in found)


def mark_expendable(directory: Path, keys: Collection[VersionKey]) -> None:
    """Mark exactly these checkpoints; raises OSError."""
    marked = marked_expendable(directory)
    for key in set(marked).difference(keys):
        marker_path(directory, key).unlink(missing_ok=True)
    # The oldest first, because a waiting writer deletes whichever it sees first.
    for key in sorted(set(keys).difference(marked)):
        marker_path(directory, key).touch()


def marker_path(directory: Path, key: VersionKey) -> Path:
    """The file that marks a checkpoint as expendable."""
    return directory / f"{key[0]}-{key[1]}.expendable"


@dataclass(frozen=True, slots=True)
class Expendable:
    """One thing that may be deleted."""

    path: Path
    name: str  # for the user
    delete: Callable[[], bool]  # returns False if it has to stay after all

    def nbytes(self) -> int:
        """What deleting it frees: a file with another hard link stays."""
        files = [Path(folder, name) for folder, _, names in os.walk(self.path) for name in names]
        total = 0
        for file in files or [self.path]:
            with suppress(OSError):
                status = file.lstat()
                total += status.st_size if status.st_nlink == 1 and strict_path.is_file(file) else 0
        return total


class RoomMaker:
    """Makes room for one save, by deleting as little as it needs.

    ``directory`` is the checkpoint directory, through the job's claim if it has one.
    """

    def __init__(self, directory: Path, tell: Callable[[str], None]) -> None:
        self.deleted: list[str] = []
        self._directory = directory
        self._tell = tell
        self._tried: set[Path] = set()
        self._has_waited = False

    def retry(self, place: Path, write: Callable[[], _T]) -> _T:
        """Call ``write``, and again after each deletion while it finds ``place`` full."""
        while True:
            try:
                return write()
            except OSError as error:
                if not named_errno(error):
                    raise
                if self.make_room(place):
                    continue
                if isinstance(error, RunDirectoryError):
                    error.args = (f"{error}. {self.outcome()}",)
                raise

    def make_room(self, place: Path, timeout_s: float = 0.0) -> bool:
        """Delete one thing on the file system of ``place``; returns whether to try again.

        ``timeout_s`` is for a checkpoint that is being written there, which frees the one before.
        """
        if self._delete_next(place):
            return True
        if not self._await_publisher(place, timeout_s):
            return False
        self._delete_next(place)  # if there is nothing, the publisher has made room itself
        return True

    def _delete_next(self, place: Path) -> bool:
        device = device_of(place)
        with _deleting:
            untried = [one for one in self.candidates() if one.path not in self._tried]
            untried = [one for one in untried if device_of(one.path) == device]
            # Another writer has just made room, which may be enough for this one too.
            if gone := [one for one in untried if not os.path.lexists(one.path)]:
                self._tried.update(one.path for one in gone)
                return True
            return any(self.delete(one) for one in untried)

    def delete(self, candidate: Expendable) -> bool:
        """Delete ``candidate`` and tell the user, unless that frees nothing or is not possible."""
        if not candidate.nbytes() and os.path.lexists(candidate.path):
            return False
        self._tried.add(candidate.path)
        try:
            if not candidate.delete():
                return False
        except OSError, FtrainError:  # the save reports the full disk
            return False
        self.deleted.append(candidate.name)
        self._tell(f"the disk is full, so ftrain has deleted {candidate.name}")
        return True

    def candidates(self) -> list[Expendable]:
        """What may be deleted, the least valuable first.  Some of it may be gone already."""
        found: list[Expendable] = []
        with suppress(OSError):  # the save reports the full disk
            found += self._abandoned()
            replaced, undone = _trainers_files(self._directory)
            found += [_of_trainer(path, "its copy of a replaced checkpoint") for path in replaced]
            found += map(self._checkpoint, marked_expendable(self._directory))
            found += [_of_trainer(path, "the undone checkpoint") for path in undone]
        return found

    def _await_publisher(self, place: Path, timeout_s: float) -> bool:
        """Wait, once, for the sweep after a manifest, which marks or deletes a checkpoint."""
        if self._has_waited or device_of(place) != device_of(self._directory):
            return False
        self._has_waited = True
        with suppress(OSError):  # the save reports the full disk
            before = self._folders()
            writing = self._unpublished() if timeout_s else set()
            if len(list_manifests(self._directory)) < 2 and not writing:
                return False
            if self._has_progress_within(timeout_s, before, writing):
                return True
            return self._has_progress_within(_MARKING_S, before, None)
        return False

    def _has_progress_within(
        self, timeout_s: float, before: set[Path], writing: set[Path] | None
    ) -> bool:
        """Poll until there is a new marker or a folder less, or nothing of ``writing`` is left."""
        deadline_s = time.monotonic() + timeout_s
        while True:
            marked = {self._checkpoint(key).path for key in marked_expendable(self._directory)}
            if marked - self._tried or before - self._folders():
                return True
            is_over = writing is not None and not writing & self._unpublished()
            if is_over or time.monotonic() > deadline_s:
                return False
            time.sleep(_POLL_S)  # the publisher is another process, perhaps on another host

    def _folders(self) -> set[Path]:
        fences = numbered(self._directory, "")
        return {path for _, folder in fences for _, path in numbered(folder, "")}

    def outcome(self) -> str:
        """What was deleted, for the error message of a save that has still failed."""
        if self.deleted:
            return f"ftrain has deleted {', '.join(self.deleted)}, and needs its other files there"
        return "ftrain has nothing there that it may delete"

    def _unpublished(self) -> set[Path]:
        """The folders of the newest generation with files, that are newer than every manifest."""
        with suppress(OSError):
            newest = max((key for key, _ in list_manifests(self._directory)), default=(0, 0))
            for fence, folder in numbered(self._directory, "")[:1]:
                steps = numbered(folder, "")
                return {path for step, path in steps if (fence, step) > newest and names_in(path)}
        return set()

    def _abandoned(self) -> list[Expendable]:
        """The unfinished checkpoints of generations that are over."""
        granted = max(read_fences(self._directory)[0], default=0)
        return [
            Expendable(
                path,
                f"the unfinished checkpoint of step {step}",
                partial(self._delete_unpublished, (fence, step)),
            )
            for fence, folder in numbered(self._directory, "")
            for step, path in numbered(folder, "")
            if fence < granted and not strict_path.exists(manifest_path(path))
        ]

    def _delete_unpublished(self, through: VersionKey) -> bool:
        remove_unpublished(self._directory, through)
        return True

    def _checkpoint(self, key: VersionKey) -> Expendable:
        folder = self._directory / str(key[0]) / str(key[1])
        name = f"the older checkpoint of step {key[1]}"
        return Expendable(folder, name, partial(self._delete_checkpoint, key, folder))

    def _delete_checkpoint(self, key: VersionKey, folder: Path) -> bool:
        manifest = manifest_path(folder)
        # Since the marker, it may have been pinned, or the newer ones may have been lost or marked.
        survey = survey_directory(self._directory)
        older = {version.key for version in survey.versions[1:]} - survey.before_overflows
        if key in list_pinned(self._directory):
            return False
        if key not in older and strict_path.exists(manifest):
            return False
        remove_checkpoints(self._directory, [manifest])  # or finishes another writer's deletion
        return True


class _Change(msgspec.Struct):
    backup: str = ""


class _Journal(msgspec.Struct):
    """The part of a trainer's journal that names ftrain's files."""

    changes: list[_Change] = msgspec.field(default_factory=list)
    aside: dict[str, int] = msgspec.field(default_factory=dict)


def _trainers_files(directory: Path) -> tuple[list[Path], list[Path]]:
    """The checkpoints that trainers have replaced, and those that a restore has undone."""
    replaced: list[Path] = []
    undone: list[Path] = []
    for name in names_in(directory):
        if name.startswith(JOURNAL_FOLDER):
            folder = directory / name
            with suppress(OSError, msgspec.DecodeError):
                journal = msgspec.json.decode((folder / JOURNAL_NAME).read_bytes(), type=_Journal)
                replaced += _located([change.backup for change in journal.changes], folder)
                undone += _located(list(journal.aside), folder)
    return replaced, undone


def _located(paths: list[str], folder: Path) -> Iterator[Path]:
    for path in paths:
        if path.endswith((".old", ".undone")) and "://" not in path:
            # The run directory may be a copy, whose journal names the original.
            yield Path(path) if Path(path).parent.name == NEARBY else folder / Path(path).name


def _of_trainer(path: Path, what: str) -> Expendable:
    shown = os.path.normpath(path)  # without the detour through the claim
    return Expendable(path, f"{what} {shown}", partial(_delete_whole, path))


def _delete_whole(path: Path) -> bool:
    """Rename first, so that a restore never brings back a part of a checkpoint."""
    doomed = path.with_name(path.name + DELETING)
    with suppress(FileNotFoundError):  # another writer was faster
        if strict_path.is_dir(path) and not strict_path.is_symlink(path):
            path.rename(doomed)
        else:
            path.unlink()
    shutil.rmtree(doomed, ignore_errors=True)
    if path.parent.name == NEARBY:
        with suppress(OSError):  # it is not empty
            path.parent.rmdir()
    return True

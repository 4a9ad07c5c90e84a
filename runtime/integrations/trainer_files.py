"""Undoes what the steps that a restart repeats have done to a trainer's own checkpoints.

The trainer names and rotates its checkpoints by what it finds on disk, so a restore has to bring
the files back together with the state.  Every change has a number, and the saved state has that of
the newest one.  Rank 0 writes each change to a journal before the trainer makes it, and keeps hard
links to what it replaces or deletes, for as long as the newest snapshot or checkpoint needs them.
A complete checkpoint that is undone is moved aside, since it may be all that is left of its steps.
On a full disk, any process of the job may delete both (checkpoint/storage/expendable.py).
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import msgspec

from ftrain.checkpoint.destination import rank_store
from ftrain.checkpoint.file_io.full_disk import lacks
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.expendable import (
    DELETING,
    JOURNAL_FOLDER,
    JOURNAL_NAME,
    NEARBY,
    RoomMaker,
)
from ftrain.comms.environment import RankEnvironment
from ftrain.comms.errors import ObjectStoreError
from ftrain.comms.files import strict_path
from ftrain.comms.files.background import briefly
from ftrain.comms.monitoring.telemetry import Word
from ftrain.runtime.base.attempts import is_later_launch, launch_of
from ftrain.runtime.base.patching.catalog import DISK_SPACE, TRAINER_FILES
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.base.patching.switches import contained, guarded, is_on
from ftrain.runtime.extensions.own_checkpoints.disk_space import retry_saves, room_maker
from ftrain.runtime.integrations.kept_checkpoints import CheckpointFinder, has_other_links
from ftrain.runtime.session import checkpoint_directory
from ftrain.runtime.step.generation import note
from ftrain.runtime.step.lifecycle import StepLifecycle

_Call = Callable[..., Any]
_Stamp = frozenset[int] | None  # the modification times of a path's files; None: it doesn't exist
LAST_FILE = "trainer_state.json"  # that Trainer writes to a checkpoint
_LISTING_S = 5.0  # only a bucket's first listing has no earlier one to fall back on
# Among the arguments of ModelCheckpoint's methods.
_PATH_POSITIONS = {"_save_checkpoint": 1, "_remove_checkpoint": 1, "_link_checkpoint": 2}


class _Change(msgspec.Struct):
    number: int
    step: int  # the number of completed steps
    path: str
    before: _Stamp
    after: _Stamp = None
    done: bool = False
    backup: str = ""


class _Content(msgspec.Struct):
    launch: str = ""
    forgotten: int = 0  # the changes up to this number can't be undone
    changes: list[_Change] = msgspec.field(default_factory=list)
    aside: dict[str, int] = msgspec.field(default_factory=dict)  # the step of each such checkpoint


class Journal:
    """The recent changes to a trainer's files and directories, stored in ``folder``.

    ``room`` makes room for the journal itself on a full disk.
    """

    def __init__(
        self, folder: Path, launch: str, room: Callable[[], RoomMaker] | None = None
    ) -> None:
        self._room = room or partial(RoomMaker, folder.parent, note)
        self._file, self._launch = folder / JOURNAL_NAME, launch
        try:
            self._content = msgspec.json.decode(self._file.read_bytes(), type=_Content)
        except OSError, msgspec.DecodeError:
            self._content = _Content()
        self.written_by = self._content.launch
        self.moved: dict[str, str] = {}  # where undo() has put each complete checkpoint
        for change in self._content.changes:  # the run directory may be moved or copied
            if change.backup and Path(change.backup).parent.name != NEARBY:
                change.backup = str(folder / Path(change.backup).name)

    @contextmanager
    def changing(
        self,
        number: int,
        step: int,
        restorable: Collection[int],
        paths: Iterable[str] = (),
        *,
        new: Iterable[str] = (),
        copy: bool = False,
        before: Callable[[], object] = lambda: None,
    ) -> Iterator[None]:
        """Wrap code that may write or delete ``paths``, and that creates ``new``.

        Args:
            restorable: the steps that a restore may return to.  Nothing is kept for earlier ones.
            copy: the files may be overwritten in place, which would change a hard link too.
            before: called last before the code, when the journal names only what is still needed.
        """
        self._prune(restorable)
        changes = [_Change(number, step, _absolute(one), _stamp(one)) for one in paths]
        changes += [_Change(number, step, _absolute(one), None) for one in new]
        for change in changes:
            is_local = change.before is not None and "://" not in change.path
            if is_local and self._is_needed(change, restorable):
                self._back_up(change, shutil.copy2 if copy else os.link)
        self._content.changes += changes
        self._write()
        before()
        try:
            yield
        finally:
            for change in changes:
                change.after, change.done = _stamp(change.path), True
                if change.after == change.before:
                    _drop_backup(change)
                    self._content.changes.remove(change)
            self._write()

    def undo(self, number: int, folders: Collection[str]) -> list[str]:
        """Undo the changes after ``number``; returns the paths that can't be brought back.

        Paths outside ``folders`` are left alone, because the run directory may be a copy.
        """
        content, missing = self._content, []
        if number < content.forgotten:
            self.clear(number)
            return []
        later = [one for one in content.changes if one.number > number]
        for path, last in {one.path: one for one in later}.items():
            first, now = next(one for one in later if one.path == path), _stamp(path)
            is_ours = not (now and last.done) or not now.isdisjoint(last.after or ())
            if not (is_ours and _is_in(path, folders)):
                continue
            if first.before is None:
                self._take_away(last, first.before)
            elif first.backup and _stamp(first.backup) == first.before:
                if not self._take_away(last, first.before):
                    continue
                os.makedirs(os.path.dirname(path), exist_ok=True)
                try:
                    shutil.move(first.backup, path)
                except FileNotFoundError:  # a writer has just needed its space
                    missing.append(path)
            elif now is None or (first.backup and not os.path.lexists(first.backup)):
                missing.append(path)
        if self.moved:
            self._drop_aside_before(min(one.step for one in later))
        self._forget(later)
        return missing

    def disown_outside(self, folders: Collection[str]) -> None:
        """Forget what is kept beside other folders than these: the run may be a copy."""

        def is_foreign(path: str) -> bool:
            return Path(path).parent.name == NEARBY and not _is_in(path, folders)

        for change in self._content.changes:
            change.backup = "" if is_foreign(change.backup) else change.backup
        self._content.aside = {k: v for k, v in self._content.aside.items() if not is_foreign(k)}

    def _take_away(self, change: _Change, before: _Stamp) -> bool:
        """Move aside what was written since ``before``; returns whether the path is free now."""
        if not _is_new_checkpoint(change, before):
            _remove(change.path)
            return True
        parent, _, name = change.path.rpartition("/")
        name = f"{change.number}-{name}.undone"  # a search for *.ckpt must not find it
        targets = [f"{parent}/{NEARBY}/{name}"]
        if "://" not in parent:
            targets.insert(0, str(self._file.parent / name))
        for target in targets:
            with suppress(OSError):  # a rename can't cross file systems
                _rename(change.path, target)
                self.moved[change.path] = target
                self._content.aside[target] = change.step
                return True
        return False

    def _drop_aside_before(self, step: int) -> None:
        """Delete what earlier restores have moved aside, if the run has passed it since."""
        aside = self._content.aside
        for path in [path for path, its_step in aside.items() if its_step < step]:
            del aside[path]
            is_own = Path(path).parent == self._file.parent  # the run directory may be a copy
            if is_own or Path(path).parent.name == NEARBY:
                _remove(path)

    def clear(self, number: int) -> None:
        """Accept the files as they are, and continue after change ``number``."""
        self._content.forgotten = number
        self._forget(list(self._content.changes))

    def drop_backups(self) -> None:
        """No restore will need the replaced files."""
        for change in self._content.changes:
            _drop_backup(change)

    def _forget(self, changes: list[_Change]) -> None:
        for change in changes:
            _drop_backup(change)
            self._content.changes.remove(change)
        if strict_path.exists(self._file):
            self._write()

    def _prune(self, restorable: Collection[int]) -> None:
        content = self._content
        for change in content.changes:
            if change.backup and not self._is_needed(change, restorable):
                _drop_backup(change)
        while content.changes and content.changes[0].step < min(restorable):
            content.forgotten = content.changes.pop(0).number

    def _is_needed(self, change: _Change, restorable: Collection[int]) -> bool:
        """Whether what ``change`` replaces was there at one of these steps."""
        same = (one for one in self._content.changes if one.path == change.path)
        written = max((one.step for one in same if one.number < change.number), default=-1)
        return any(written <= step <= change.step for step in restorable)

    def _back_up(self, change: _Change, duplicate: _Call) -> None:
        path, duplicate = Path(change.path), partial(duplicate, follow_symlinks=False)
        for folder in (self._file.parent, path.parent / NEARBY):
            change.backup = str(folder / f"{change.number}-{path.name}.old")
            _remove(change.backup)
            with suppress(OSError):  # a hard link can't cross file systems, and some have none
                folder.mkdir(parents=True, exist_ok=True)
                if strict_path.is_dir(path) and not strict_path.is_symlink(path):
                    shutil.copytree(path, change.backup, symlinks=True, copy_function=duplicate)
                else:
                    duplicate(path, change.backup)
                return
            _drop_backup(change)

    def _write(self) -> None:
        self._content.launch, temporary = self._launch, self._file.with_suffix(".tmp")

        def write() -> None:
            self._file.parent.mkdir(parents=True, exist_ok=True)
            temporary.write_bytes(msgspec.json.encode(self._content))
            temporary.replace(self._file)

        try:
            self._room().retry(self._file, write)
        except OSError:
            self.drop_backups()  # nothing could find them later
            raise


class TrainerFiles:
    """Keeps the :class:`Journal` of one ``train()`` or ``fit()`` call."""

    def __init__(self, environment: RankEnvironment) -> None:
        self.count = 0  # of changes; part of the saved state
        self._environment, self._directory = environment, checkpoint_directory(environment)
        self.saved_place: dict[str, Any] | None = None  # the restored state's place()
        self._working_directory = os.getcwd()
        self._folders: Callable[[], list[str]] | None = None
        self._open: tuple[Journal, StepLifecycle] | None = None  # on rank 0
        self._saved_bytes = 0  # the size of the trainer's previous checkpoint

    def place(self) -> dict[str, Any]:
        """Where this process keeps the run and the trainer's files; part of the saved state."""
        return {
            "run": os.path.abspath(self._directory),
            "directory": self._working_directory,
            "folders": list(map(_absolute, self._folders())) if self._folders else [],
        }

    def finder(self, in_bucket: str = "") -> CheckpointFinder:
        """Finds the checkpoints that the restored state names."""
        now = self.place()
        saved = self.saved_place or now
        is_followed = self._folders is not None and is_on(TRAINER_FILES)
        may_link = is_followed and self._environment.local_rank == 0
        return CheckpointFinder(saved["directory"], saved["run"] != now["run"], may_link, in_bucket)

    def _own_folders(self) -> list[str]:
        """The trainer's folders, and the restored state's unless the run may be a copy."""
        now = self.place()
        saved = self.saved_place or now
        return [*now["folders"], *(saved["folders"] if saved["run"] == now["run"] else ())]

    def follow_lightning(self, callbacks: list[Any], outer: Patches) -> None:
        """Record what these ``ModelCheckpoint`` objects do until ``outer`` is closed."""

        def change(callback: Any, method: str, call: _Call, *given: Any, **named: Any) -> Any:
            path = str([*given, *named.values()][_PATH_POSITIONS[method]])
            saves = method == "_save_checkpoint"
            is_best = callback.monitor is not None and path in callback.best_k_models
            is_shared = saves and self._open is not None and has_other_links(path)
            with self._changing([path], path if saves else "", copy=is_best):
                if is_shared:  # with an earlier folder, and Lightning may write in place
                    _remove(path)
                return call(*given, **named)

        self._folders = lambda: [str(one.dirpath) for one in callbacks]
        patches = outer.enter_context(Patches(TRAINER_FILES))
        outer.enter_context(retry_saves(self._environment))
        with contained(TRAINER_FILES):
            for callback in callbacks:
                for method in _PATH_POSITIONS:
                    patches.wrap(callback, method, partial(change, callback, method))

    def follow_huggingface(self, trainer: Any, outer: Patches) -> None:
        """Record what Hugging Face's ``Trainer`` does until ``outer`` is closed."""

        def save(call: _Call, *arguments: Any, **named: Any) -> Any:
            folder = Path(trainer.args.output_dir)
            target = folder / f"checkpoint-{trainer.state.global_step}"
            rotates = self._open is not None and trainer.args.save_total_limit
            earlier = strict_path.glob(folder, "checkpoint-*") if rotates else ()
            paths = {*map(str, earlier), str(target)}
            paths.add(str(folder / "last-checkpoint"))  # ms-swift's link to the target
            # Other ranks may have created it already.
            new = set() if strict_path.exists(target / LAST_FILE) else {str(target)}
            with self._changing(sorted(paths - new), str(target), new=new):
                return call(*arguments, **named)

        self._folders = lambda: [str(trainer.args.output_dir)]
        outer.enter_context(retry_saves(self._environment))
        outer.enter_context(Patches(TRAINER_FILES)).wrap(trainer, "_save_checkpoint", save)

    def rewind(self, lifecycle: StepLifecycle, count: int | None, trainer: int = 1) -> None:
        """Bring the files back to the restored ``count``.  None: no state was restored.

        ``trainer``: its number in the run.  Several may share an output folder, but no journal.
        """
        self.count, environment = count or 0, self._environment
        if environment.rank != 0 or self._folders is None or not is_on(TRAINER_FILES):
            return
        if lifecycle.discarding:  # a spare warms up
            return
        with contained(TRAINER_FILES):
            suffix = "" if trainer == 1 else f"-{trainer}"
            folder = Path(self._directory, JOURNAL_FOLDER + suffix)
            journal = Journal(folder, launch_of(environment), partial(room_maker, environment))
            self._open = journal, lifecycle
            if is_later_launch(environment, journal.written_by):
                journal.disown_outside(self._own_folders())
            # A run that doesn't start at step 0 has loaded one of the trainer's checkpoints.
            if count is None and (
                lifecycle.run.own_step or is_later_launch(environment, journal.written_by)
            ):
                journal.clear(0)
            elif missing := journal.undo(self.count, self._own_folders()):
                lifecycle.warn(
                    f"the trainer deleted or replaced {', '.join(missing)} after step "
                    f"{lifecycle.run.own_step}, and there is no copy. If the repeated steps have "
                    "other results, the trainer's best checkpoint may be missing at the end"
                )
            for path, target in journal.moved.items():
                lifecycle.warn(
                    f"the trainer wrote {path} after step {lifecycle.run.own_step}, where the run "
                    f"continues, so it was moved to {target}. To continue from it instead, pass it "
                    "to the trainer and launch with a new --run-dir"
                )

    @contextmanager
    def unrecorded(self) -> Iterator[None]:
        """No restore undoes what the trainer writes in the block, which belongs to no step."""
        opened = self._open
        count = self.count
        self._open = None
        try:
            yield
        finally:
            self._open = opened
            self.count = count

    def finish(self) -> None:
        """Training has ended, and its last step is saved."""
        if self._open is not None:
            with contained(TRAINER_FILES):
                self._open[0].drop_backups()

    @cached_property
    def _checkpoints(self) -> DurableStore:
        return rank_store(self._environment.context, str(self._directory))

    def _checkpoint_step(self) -> int:
        # An outage of the bucket must neither fail nor hold up the trainer's save.
        store = self._checkpoints
        with suppress(ObjectStoreError):
            found = store.listing() if store.is_local else briefly(store.listing, None, _LISTING_S)
            versions = found[0].versions if found is not None else ()
            return versions[0].step if versions else 0
        return 0

    @contextmanager
    def _changing(self, paths: list[str], target: str, **options: Any) -> Iterator[None]:
        """``target``: the checkpoint that is saved, or "" for another kind of change."""
        self.count += 1
        if self._open is None:
            yield
            return
        journal, lifecycle = self._open
        page = lifecycle.generation.page
        steps = {page[Word.KEPT_STEP], page[Word.CAPTURED_STEP] - 1} - {-1}
        steps.add(self._checkpoint_step())
        saves = bool(target) and "://" not in target
        if saves:
            options["before"] = partial(self._make_room, target, paths)
        with journal.changing(self.count, lifecycle.run.step, steps, paths, **options):
            yield
        if saves:
            self._saved_bytes = _size(target)

    @guarded(DISK_SPACE)
    def _make_room(self, target: str, others: list[str]) -> None:
        """Free as much as the previous checkpoint took: not every writer can be repeated."""
        nbytes = self._saved_bytes or max(map(_size, others), default=0)
        room = room_maker(self._environment)
        while lacks(Path(target), nbytes - _size(target)):  # other ranks may have begun
            if not room.make_room(Path(target)):
                return


def _is_in(path: str, folders: Collection[str]) -> bool:
    return any(map(Path(path).is_relative_to, map(_absolute, folders)))


def _absolute(path: str) -> str:
    return path if "://" in path else os.path.abspath(path)


def _remote(url: str) -> Any:
    """Only Lightning takes URLs, and it has imported fsspec."""
    files = sys.modules["fsspec"].core.url_to_fs(url)[0]
    files.invalidate_cache()
    return files


def _stamp(path: str) -> _Stamp:
    if "://" in path:  # the checksum is that of the metadata
        remote = _remote(path)
        return frozenset(remote.checksum(one) % 2**63 for one in remote.find(path)) or None
    if os.path.isdir(path) and not os.path.islink(path):
        files = [os.path.join(folder, name) for folder, _, names in os.walk(path) for name in names]
    elif os.path.lexists(path):
        files = [path]
    else:
        return None
    times = set()
    for file in files:
        with suppress(FileNotFoundError):  # another rank's temporary file
            times.add(os.lstat(file).st_mtime_ns)
    return frozenset(times)


def _size(path: str) -> int:
    files = [os.path.join(folder, name) for folder, _, names in os.walk(path) for name in names]
    nbytes = 0
    for file in files or [path]:
        with suppress(OSError):  # another rank's temporary file
            nbytes += os.path.getsize(file)
    return nbytes


def _is_new_checkpoint(change: _Change, before: _Stamp) -> bool:
    """Whether the path holds a complete checkpoint that it did not hold ``before``."""
    now = _stamp(change.path)
    if not now or now <= (before or frozenset()) or os.path.islink(change.path):
        return False
    if os.path.isdir(change.path) and not change.done:  # a single file is written atomically
        return os.path.exists(os.path.join(change.path, LAST_FILE))
    return True


def _rename(path: str, target: str) -> None:
    _remove(target)
    if "://" in path:
        _remote(target).makedirs(os.path.dirname(target), exist_ok=True)
        _remote(path).mv(path, target, recursive=True)
    else:
        os.makedirs(os.path.dirname(target), exist_ok=True)
        os.rename(path, target)


def _remove(path: str) -> None:
    if "://" in path:
        with suppress(FileNotFoundError):
            _remote(path).rm(path, recursive=True)
    elif os.path.isdir(path) and not os.path.islink(path):
        shutil.rmtree(path)
    elif os.path.lexists(path):
        os.unlink(path)


def _drop_backup(change: _Change) -> None:
    backup, change.backup = change.backup, ""
    if backup:
        with suppress(FileNotFoundError):  # a writer that needs the space deletes it too
            _remove(backup)
        shutil.rmtree(backup + DELETING, ignore_errors=True)  # of a writer that was killed
        if Path(backup).parent.name == NEARBY:
            with suppress(OSError):  # it is not empty
                Path(backup).parent.rmdir()

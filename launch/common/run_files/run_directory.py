"""Creates, validates and locks a run directory."""

from __future__ import annotations

import errno
import os
import re
import secrets
import shutil
from dataclasses import dataclass, replace
from glob import escape
from pathlib import Path

import msgspec

from ftrain.checkpoint.file_io.directory import try_operations
from ftrain.checkpoint.file_io.files import sync_folder
from ftrain.checkpoint.storage.lock import hold, hold_versions, is_locked
from ftrain.comms.errors import RunDirectoryError
from ftrain.comms.files import strict_path
from ftrain.comms.files.run_files import SHOWN_FOLDER, make_run_directory
from ftrain.comms.wire import BAD_INPUT
from ftrain.launch.common.output.formatting import count_text
from ftrain.launch.common.validation.script import Script

_RUN_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.:-]{0,63}")


@dataclass(frozen=True, slots=True, kw_only=True)
class RunRecord:
    """``run.json``: what a run directory belongs to."""

    run_id: str
    script: str  # absolute path of the script or module
    digest: str  # of its source at the newest launch
    world_size: int
    former_paths: tuple[str, ...] = ()  # where it was launched before it was moved or copied


class RunDirectory:
    """A run directory held by this process until :meth:`close` (or its end)."""

    def __init__(self, path: Path, record: RunRecord, notes: tuple[str, ...], lock_fd: int) -> None:
        self.path = path
        self.record = record
        self.notes = notes  # what the user should know, one line each
        self.former_world_size = record.world_size  # the last launch's
        self._lock_fds = [lock_fd]
        self._note_missing_lock(path, lock_fd)

    def hold_versions(self, folder: Path) -> None:
        """Lock the checkpoint directory, which other runs may name; RunDirectoryError if in use."""
        fd = hold_versions(folder, "choose another with checkpoint.dir")
        if fd >= 0:
            self._lock_fds.append(fd)
            if not folder.is_relative_to(self.path):
                self._note_missing_lock(folder, fd)

    def _note_missing_lock(self, folder: Path, fd: int) -> None:
        if not is_locked(fd):
            self.notes += (
                f"{folder} has no file locks, so a second launch there from another host is not"
                " refused (Lustre: mount with -o flock)",
            )

    def adopt(self, run_id: str) -> None:
        """Take the id of the run whose checkpoints were put here; raises RunDirectoryError."""
        self._store(replace(self.record, run_id=run_id))

    def add_former_path(self, path: str) -> None:
        """Record where the run came from, which ``job.json`` forgets; raises RunDirectoryError."""
        if path not in self.record.former_paths:
            self._store(replace(self.record, former_paths=(*self.record.former_paths, path)))

    def _store(self, record: RunRecord) -> None:
        self.record = record
        try:
            _write(self.path, self.record)
        except OSError as error:
            raise unusable(self.path, error) from None

    def close(self) -> None:
        """Let another launch use the directory."""
        for fd in self._lock_fds:
            os.close(fd)


def open_run_directory(
    path: Path,
    script: Script,
    *,
    world_size: int,
    run_id: str = "",
    node_rank: int = 0,
    rdzv_id: str = "",
    first: bool | None = None,
    lock_note: bytes = b"",
) -> RunDirectory:
    """Make or take over a run directory.

    ``run.json`` is the ``first`` host's, by default node 0's.  Other hosts may share the directory,
    and neither read nor change it. What it guards is compared when they join the coordinator.
    ``rdzv_id`` names a new run that has no ``run_id``, and need not match a stored one.  A launch
    that is refused meanwhile gets the ``lock_note``.

    Raises :class:`RunDirectoryError` when it can't be written, when a live launch uses it, or when
    it belongs to another script, world size or run id. An edited script is only noted.
    """
    if run_id and not _RUN_ID.fullmatch(run_id):
        raise RunDirectoryError(
            f"the run id '{run_id}' must be 1 to 64 letters, digits, '.', '_', ':' or '-'"
        )
    path = path.absolute()
    if groups := group_directories(path):
        raise RunDirectoryError(
            f"{path} holds a run of {count_text(len(groups), 'replica group')}, which this "
            "launch would not resume: launch it with --replica-groups (1 is enough), or choose "
            "another with --run-dir"
        )
    lock_fd = -1
    try:
        make_run_directory(path)
        (path / "state").mkdir(exist_ok=True)
        name = f"lock-{node_rank}" if node_rank else "lock"
        what = f"the run directory {path}"
        lock_fd = hold(path / name, what, "choose another with --run-dir", lock_note)
        owner = node_rank == 0 if first is None else first
        found = _read(path) if owner else None
        record, notes = _settle(path, found, script, world_size, run_id, rdzv_id)
        if owner:
            shutil.rmtree(path / SHOWN_FOLDER, ignore_errors=True)
        may_lead = first is not None  # then `ftrain status` has to work on this host too
        if record != found and (owner or (may_lead and not strict_path.exists(path / "run.json"))):
            _write(path, record)
    except OSError as error:
        if lock_fd >= 0:
            os.close(lock_fd)
        if isinstance(error, RunDirectoryError):
            raise
        raise unusable(path, error) from None
    directory = RunDirectory(path, record, notes, lock_fd)
    if found is not None:
        directory.former_world_size = found.world_size
    return directory


def group_directories(path: Path) -> list[Path]:
    """The run directories of a fleet's replica groups; none where ``path`` is one itself."""
    if strict_path.exists(path / "run.json"):
        return []
    groups = strict_path.glob(path, "group-*/run.json")
    return sorted((found.parent for found in groups), key=lambda one: (len(one.name), one.name))


def read_run_record(path: Path) -> RunRecord:
    """The record of an existing run; :class:`RunDirectoryError` when there is none."""
    record = _read(path)
    pattern = f"{escape(path.name)}.rescued-*"
    if record is None and (rescued := sorted(strict_path.glob(path.parent, pattern))):
        raise RunDirectoryError(
            f"the run directory {path} was deleted or moved under a running job, which then saves"
            f" to {rescued[-1]} and stops: see `ftrain checkpoints list {rescued[-1]}`"
        )
    if not strict_path.is_dir(path):
        raise RunDirectoryError(f"there is no run directory {path}")
    if record is None:
        why = f"{path} is not a run directory: it has no run.json"
        if groups := group_directories(path):
            why = f"{path} has a run directory for each replica group: say {groups[0]}"
        elif strict_path.is_dir(path / "checkpoints"):
            why = (
                f"{path} has no run.json, which only `ftrain launch` writes: for a run under python"
                f" or torchrun, see `ftrain checkpoints list {path}`"
            )
        raise RunDirectoryError(why)
    return record


def check_log_directory(path: Path) -> None:
    """Make it; :class:`RunDirectoryError` when that can't be, or nothing can be put there."""
    try:
        path.mkdir(parents=True, exist_ok=True)
        if not os.access(path, os.W_OK | os.X_OK):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
    except OSError as error:
        raise RunDirectoryError(
            f"the log directory {path} can't be written ({error.strerror}): choose another with"
            " --log-dir"
        ) from None


def check_versions_directory(path: Path) -> None:
    """:class:`RunDirectoryError` when no checkpoint can be put there: better known now than
    after hours of training.  It is not made yet."""
    there = None
    try:
        there = next(folder for folder in (path, *path.parents) if strict_path.exists(folder))
        why = "" if strict_path.is_dir(there) else f"{there} is no directory"
        if not why:
            try_operations(there)
    except OSError as error:
        full = error.errno in (errno.ENOSPC, errno.EDQUOT)  # there may be room by then
        why = "" if full else f"{there or path}: {error.strerror}"
        if error.errno in (errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, errno.EPERM):
            why += "; it must allow writes at any offset and renames, so name a mounted bucket as"
            why += " checkpoint.remote instead"
    if why:
        raise RunDirectoryError(
            f"no checkpoint can be written to {path} ({why}): choose another directory with"
            " checkpoint.dir, or train without any: checkpoint=off"
        )


def write_synced(path: Path, content: bytes) -> None:
    """Replace a small file atomically; it is on stable storage when this returns."""
    fresh = path.with_name(path.name + ".new")
    with fresh.open("wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    fresh.replace(path)
    sync_folder(path.parent)


def _write(path: Path, record: RunRecord) -> None:
    write_synced(path / "run.json", msgspec.json.format(msgspec.json.encode(record)))


def unusable(path: Path, error: OSError) -> RunDirectoryError:
    """The error for a run directory that can't be written."""
    return RunDirectoryError(
        f"the run directory {path} can't be written ({error.strerror}): choose another with"
        " --run-dir"
    )


def _read(path: Path) -> RunRecord | None:
    try:
        return msgspec.json.decode((path / "run.json").read_bytes(), type=RunRecord)
    except FileNotFoundError, NotADirectoryError:
        return None
    except BAD_INPUT as error:
        raise RunDirectoryError(
            f"{path / 'run.json'} is not readable as a run's record ({error}): delete it and give"
            f" --run-id what `ftrain checkpoints show {path}` calls the run, or choose another"
            " directory with --run-dir"
        ) from None


def _settle(
    path: Path, found: RunRecord | None, script: Script, world_size: int, run_id: str, rdzv_id: str
) -> tuple[RunRecord, tuple[str, ...]]:
    """The record to keep, and what is worth saying about the difference to the one found."""
    if found is None:
        usable = rdzv_id if _RUN_ID.fullmatch(rdzv_id) else ""
        fresh_id = run_id or usable or f"{_plain(script.stem)}-{secrets.token_hex(4)}"
        record = RunRecord(
            run_id=fresh_id, script=script.path, digest=script.digest, world_size=world_size
        )
        return record, ()
    elsewhere = "choose another directory with --run-dir"
    moved = found.script != script.path
    if moved and found.digest != script.digest:
        raise RunDirectoryError(
            f"the run directory {path} belongs to another script, {found.script}: {elsewhere}"
        )
    if run_id and found.run_id != run_id:
        raise RunDirectoryError(
            f"the run directory {path} belongs to run '{found.run_id}', not '{run_id}': leave the"
            f" run id out, or {elsewhere}"
        )
    notes: list[str] = []
    if not run_id and rdzv_id not in ("", found.run_id):
        notes.append(f"--rdzv-id {rdzv_id} resumes run '{found.run_id}' in {path}")
    if found.digest != script.digest:
        notes.append(f"{script.name} was edited since the last launch in {path}")
    record = replace(found, script=script.path, digest=script.digest, world_size=world_size)
    return record, tuple(notes)


def _plain(text: str) -> str:
    """``text`` with only characters that a run id may hold."""
    return re.sub(r"[^A-Za-z0-9_-]+", "-", text).strip("-")[:40] or "run"

"""Keeps a copy of a run directory from changing the original's checkpoints.

``job.json`` says where the run was launched last, and which checkpoints it used.  A directory that
is elsewhere now was moved, mounted at another path, or copied.  It counts as a copy only on
evidence: the original is found, or another launch has claimed the checkpoints since.  A directory
without ``job.json`` is a new one, and may continue any checkpoints.
"""

from __future__ import annotations

import os
import shlex
import tempfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from ftrain.checkpoint.file_io.directory import CLAIM_SUFFIX
from ftrain.checkpoint.remote.filesystems import place_name
from ftrain.comms.errors import RunDirectoryError
from ftrain.comms.files import strict_path
from ftrain.comms.job import JobSpec, read_job
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.common.checkpoints.checkpoint_location import (
    is_address,
    is_same_path,
    versions_folder,
)
from ftrain.launch.common.run_files.run_directory import read_run_record

_GUIDE = "docs/reference/checkpoints.md#branch-a-run"


@dataclass(frozen=True, slots=True)
class _Run:
    """A run directory that has been launched, here or elsewhere."""

    path: Path
    job: JobSpec
    launched_in: frozenset[str]  # every path; a copy shares one with its original
    written_ns: tuple[int, int]  # of job.json: a move keeps both times, `cp -a` only the first

    @property
    def is_in_place(self) -> bool:
        return is_same_path(self.path, self.job.run_dir)

    def uses_folder(self, folder: Path) -> bool:
        return is_same_path(versions_folder(self.path), folder)

    def uses_remote(self, uri: str) -> bool:
        remote = self.job.config.checkpoint.remote
        return bool(remote) and place_name(remote) == place_name(uri)


def former_path(run_dir: Path) -> str:
    """Where the run was launched last, if it has been moved or copied since; otherwise ""."""
    run = _read(run_dir)
    return "" if run is None or run.is_in_place else run.job.run_dir


def check_launch(run_dir: Path, folder: Path, config: FtrainConfig) -> None:
    """Refuse a copy's launch with the original's ``folder`` or store; ``RunDirectoryError``."""
    checkpoint = config.checkpoint
    takeover = f"If it replaces the original, delete {run_dir / 'job.json'}"
    if checkpoint.enabled and (conflict := folder_conflict(run_dir, folder)):
        # A fleet's checkpoint.dir has a folder for each group.
        named = folder.parent if config.fleet.directory and checkpoint.dir else folder
        raise RunDirectoryError(
            f"{conflict}: run `{_copy_command(named)}` and launch with checkpoint.dir=NEW, or see"
            f" {_GUIDE}. {takeover}"
        )
    if checkpoint.remote and (conflict := remote_conflict(run_dir, checkpoint.remote)):
        raise RunDirectoryError(f"{conflict}: give it another checkpoint.remote. {takeover}")


def check_change(place: str, folder: Path) -> None:
    """Refuse a command on a copy that would change the original's ``folder``;
    ``RunDirectoryError``."""
    if not is_address(place) and (conflict := folder_conflict(Path(place), folder)):
        raise RunDirectoryError(
            f"{conflict}, so nothing was changed: run `{_copy_command(folder)}` and name NEW in"
            f" place of {place}, or see {_GUIDE}. To change the original, name {folder.resolve()}"
        )


def folder_conflict(run_dir: Path, folder: Path) -> str:
    """Why the run may not change this checkpoint directory; "" if it may."""
    run = _read(run_dir)
    if run is None or folder.resolve().is_relative_to(run_dir.resolve()):
        return ""
    used = run.job.config.checkpoint.enabled and run.uses_folder(folder)
    if used and run.is_in_place:
        return ""
    if original := _find_original(run, lambda one: one.uses_folder(folder)):
        return _belongs_text(run_dir, str(folder.resolve()), original)
    if used and _claimed_since(run, folder):
        return (
            f"{run_dir} is a copy of the run that was in {run.job.run_dir}, and another launch has"
            f" used the checkpoints in {folder.resolve()} since"
        )
    return ""


def remote_conflict(run_dir: Path, uri: str) -> str:
    """Why the run may not change this object store; "" if it may."""
    run = _read(run_dir)
    if run is None or (run.is_in_place and run.uses_remote(uri)):
        return ""
    original = _find_original(run, lambda one: one.uses_remote(uri))
    return _belongs_text(run_dir, place_name(uri), original) if original else ""


def _belongs_text(run_dir: Path, place: str, original: Path) -> str:
    return f"{run_dir} is a copy, and the checkpoints in {place} belong to the run in {original}"


def _copy_command(folder: Path) -> str:
    return f"cp -r {shlex.quote(str(folder.resolve()))} NEW"  # of a link, cp would copy the link


def _read(path: Path) -> _Run | None:
    """None if it was never launched, or is another user's."""
    try:
        job = read_job(path / "job.json")
        status = (path / "job.json").stat()
    except OSError:
        return None
    launched_in = {job.run_dir}
    with suppress(OSError):  # only the first host has run.json
        launched_in.update(read_run_record(path).former_paths)
    return _Run(path, job, frozenset(launched_in), (status.st_mtime_ns, status.st_ctime_ns))


def _find_original(run: _Run, uses: Callable[[_Run], bool]) -> Path | None:
    """Another directory of the same origin that ``uses`` the checkpoints, and did so first."""
    for other in filter(None, map(_read, dict.fromkeys(_candidates(run)))):
        if other.launched_in.isdisjoint(run.launched_in) or not uses(other):
            continue
        if other.is_in_place:
            is_first = True
        elif run.is_in_place:
            is_first = not is_same_path(other.job.run_dir, run.path)
        else:
            is_first = other.job == run.job and other.written_ns <= run.written_ns
        if is_first and not _is_same_directory(run.path, other.path):
            return other.path
    return None


def _candidates(run: _Run) -> Iterator[Path]:
    """The run's former paths, then their neighbours and its own: the original may be renamed."""
    paths = [Path(path) for path in sorted(run.launched_in)]
    yield from paths
    for path in (*paths, run.path.resolve()):
        is_group = path.name.startswith("group-")  # its fleet's directory is what gets renamed
        parent = path.parent.parent if is_group else path.parent
        with suppress(OSError):
            for name in sorted(os.listdir(parent)):
                yield parent / name / path.name if is_group else parent / name


def _is_same_directory(ours: Path, other: Path) -> bool:
    """Two mounts of one network file system have different device numbers, so ask with a file."""
    if is_same_path(ours, other):
        return True
    with suppress(OSError), tempfile.NamedTemporaryFile(prefix=".ftrain-", dir=ours) as probe:
        return strict_path.exists(other / Path(probe.name).name)
    return False


def _claimed_since(run: _Run, folder: Path) -> bool:
    """Whether another launch has taken over the directory that the run's last launch claimed.

    This finds an original that is out of sight, as on another host, once it is launched again.
    """
    ours = {claim.name for claim in strict_path.glob(run.path, f"*{CLAIM_SUFFIX}")}
    theirs = {claim.name for claim in strict_path.glob(folder, f"*{CLAIM_SUFFIX}")}
    return bool(ours and theirs) and ours.isdisjoint(theirs)

"""Resolves RUN_OR_URI: a run directory, a checkpoint directory or an object store URI."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from ftrain.checkpoint.file_io.directory import numbered
from ftrain.checkpoint.formats.manifest import PublishedVersion
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.versions import Survey, VersionStore
from ftrain.comms.errors import FtrainError, RunDirectoryError, UsageError
from ftrain.comms.files import strict_path
from ftrain.comms.job import read_job
from ftrain.launch.common.checkpoints.direct_uploads import read_in_bucket
from ftrain.launch.common.run_files.run_directory import group_directories

_CHECKPOINTS = "checkpoints"  # in a run directory, unless checkpoint.dir says something else
_IN_GROUP = re.compile(r"group-([0-9]{1,9})/")

# Somebody waits for the command: he is told sooner than a run would be that a store is not there.
# obstore tries each request three times by itself.
_CONNECT_S_MAX, _SILENT_S_MAX, _ATTEMPTS = 5.0, 15.0, 2
_LOOK_SILENT_S_MAX = 5.0


def is_address(text: str) -> bool:
    """Whether it is a URI, and what it names may not answer."""
    return "://" in text


@contextmanager
def open_place(text: str, *, patient: bool = True) -> Iterator[VersionStore]:
    """The versions at the place of that name, which has to be there if it is a directory.

    ``patient``: ask a store again that does not answer; else it is given up after some 15 s.

    Raises:
        UsageError: no URI of a kind that is known.
        RunDirectoryError: there is no such directory, or nothing of ours in it.
    """
    if not is_address(text):
        yield _directory(text)
        return
    from ftrain.checkpoint.remote.place import Place
    from ftrain.checkpoint.remote.protocol.limits import Limits
    from ftrain.checkpoint.remote.store import RemoteStore

    limits = Limits(
        connect_timeout_s=_CONNECT_S_MAX,
        request_timeout_s=_SILENT_S_MAX if patient else _LOOK_SILENT_S_MAX,
        attempts=_ATTEMPTS if patient else 1,
    )
    place = Place(text, limits, _tell)
    try:
        yield RemoteStore(place)
    finally:
        place.close()


def survey_job(store: VersionStore) -> Survey[PublishedVersion]:
    """The store's survey; ``RunDirectoryError`` for a fleet's prefix, which would look empty."""
    survey = store.survey()
    if not survey.fence and (groups := group_prefixes(store)):
        raise RunDirectoryError(
            f"{store.name} has checkpoints for each replica group: say {store.name}/{groups[0]}"
        )
    return survey


def group_prefixes(store: VersionStore) -> list[str]:
    """The names of the replica groups that have uploaded below an object store's prefix."""
    from ftrain.checkpoint.remote.store import RemoteStore

    names = store.place.sizes() if isinstance(store, RemoteStore) else {}
    numbers = {int(found[1]) for found in map(_IN_GROUP.match, names) if found}
    return [f"group-{number}" for number in sorted(numbers)]


def new_place(text: str) -> DurableStore:
    """The directory of that name, which need not be there yet; raises as :func:`open_place`."""
    if is_address(text):
        raise UsageError(
            f"{place_text(text)} is an address: import into a run directory, and begin that with "
            "ftrain launch --run-dir DIRECTORY checkpoint.remote=URI, which copies it there"
        )
    path = Path(text)
    if strict_path.exists(path) and not strict_path.is_dir(path):
        raise RunDirectoryError(f"{text} is no directory: name a run directory")
    return DurableStore(_folders(path)[0])


def place_text(text: str) -> str:
    """RUN_OR_URI for people: nothing secret is in it."""
    from ftrain.checkpoint.remote.filesystems import place_name

    return place_name(text) if is_address(text) else text


def versions_folder(run: Path) -> Path:
    """Where the versions of a run are that was launched; ``RunDirectoryError``.

    ``job.json`` names it as it was at the launch.  In a run's directory that was moved or copied
    since they are those beside it: at the old place may be another run's by now.  That includes a
    ``checkpoint.dir`` outside it that was moved, copied or mounted along with it.
    """
    job = read_job(run / "job.json")
    named = Path(job.config.checkpoint.dir or Path(job.run_dir, _CHECKPOINTS))
    if named.is_relative_to(job.run_dir):
        return run / named.relative_to(job.run_dir)
    was_copied = os.path.exists(f"{job.run_dir}/job.json") and not is_same_path(run, job.run_dir)
    if was_copied or not os.path.isdir(named):
        beside = Path(os.path.normpath(run.resolve() / os.path.relpath(named, job.run_dir)))
        with suppress(FtrainError, OSError):  # something else is there
            if any(file.run_id == job.run_id for file in DurableStore(beside).fence_files()):
                return beside
    return named


def is_same_path(one: str | Path, other: str | Path) -> bool:
    """Whether both exist and lead to the same file, also through links and bind mounts."""
    try:
        return os.path.samefile(one, other)
    except OSError:
        return False


def store_text(store: VersionStore) -> str:
    """The store for a message about a change: a directory's absolute path, without links."""
    return str(store.directory.resolve()) if isinstance(store, DurableStore) else store.name


def follow_uploads(text: str) -> str:
    """RUN_OR_URI, or the URI in place of a run that uploads its checkpoints directly."""
    if is_address(text) or not os.path.isdir(text):
        return text
    found = read_in_bucket(_folders(Path(text))[0])
    return text if found is None else copies_of(text) or found.place


def copies_of(text: str) -> str:
    """The run's ``checkpoint.remote`` URI, which may contain a secret; "" if it has none."""
    path = Path(text) / "job.json"
    if is_address(text) or not strict_path.is_file(path):
        return ""
    return read_job(path).config.checkpoint.remote


def _directory(text: str) -> DurableStore:
    path = Path(text)
    if not text:
        raise UsageError("RUN_OR_URI is empty: name a run directory")
    if not strict_path.is_dir(path):
        what = "is no directory" if strict_path.exists(path) else "does not exist"
        raise RunDirectoryError(
            f"{text} {what}: name a run directory, a checkpoint directory, or a URI such as "
            "s3://bucket/prefix"
        )
    folders = _folders(path)
    launched = strict_path.is_file(path / "job.json")  # which makes the folder, for its lock
    for folder in folders:
        if numbered(folder, "") or (strict_path.is_dir(folder) and not launched):
            return DurableStore(folder)
    if launched:
        raise RunDirectoryError(
            f"{text} is a run without checkpoints: there are none in {folders[0]} (yet, or "
            "because of checkpoint=off); if they were moved, name their directory"
        )
    if groups := group_directories(path):
        raise RunDirectoryError(f"{text} has checkpoints for each replica group: say {groups[0]}")
    raise RunDirectoryError(
        f"{text} is neither a run directory nor a checkpoint directory: it has neither "
        f"{_CHECKPOINTS}/ nor a numbered directory"
    )


def _folders(path: Path) -> list[Path]:
    """Where the versions may be, the likeliest first."""
    if strict_path.is_file(path / "job.json"):
        return [versions_folder(path)]
    if strict_path.is_dir(path) and numbered(path, ""):
        return [path]
    return [path / _CHECKPOINTS]


def _tell(text: str) -> None:
    """Report a failed attempt on a terminal, where the user would see nothing happen."""
    if sys.stderr.isatty():
        print(f"ftrain: {text}", file=sys.stderr)

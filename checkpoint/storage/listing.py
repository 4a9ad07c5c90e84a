"""Reads a checkpoint directory, which other processes may write to and sweep meanwhile."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from pathlib import Path

from ftrain.checkpoint.file_io.directory import (
    numbered,
)
from ftrain.checkpoint.file_io.files import read_plain
from ftrain.checkpoint.file_io.read_errors import exists
from ftrain.checkpoint.formats.manifest import (
    MANIFEST_BYTES_MAX,
    DurableVersion,
    decode_fence,
    parse_marks,
    stated_version,
)
from ftrain.checkpoint.protocol.lineage import Fence, completed, filed, settling
from ftrain.checkpoint.protocol.marks import Marks
from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.checkpoint.storage.versions import Survey, survey_of
from ftrain.comms.errors import CorruptionError, RunDirectoryError
from ftrain.comms.protocol.messages import VersionId

_LISTINGS_MAX = 20  # of a directory that is being swept meanwhile
SEGMENT_NAMES = re.compile(r"rank\d{1,10}\.seg(\.\d+\.new)?")
NEW_SEGMENT_NAMES = re.compile(r"rank\d{1,10}\.seg\.\d+\.new")
FENCE_NAME = "fence.json"
MARKS_NAME = "marks.json"
PIN_SUFFIX = ".pin"


def manifest_path(folder: Path) -> Path:
    """The manifest of the checkpoint whose files are in ``folder``."""
    return folder.with_name(f"{folder.name}.json")


def survey_directory(directory: Path) -> Survey[DurableVersion]:
    """Sort the checkpoints into usable, hidden and damaged ones."""
    fences, problems = read_fences(directory)
    stated, unreadable = read_manifests(directory)
    found: list[tuple[DurableVersion, str]] = []
    for _ in range(_LISTINGS_MAX):
        found = [(version, _damage(version)) for version in stated]
        if all(exists(version.path) for version, damage in found if damage):
            break
        stated, unreadable = read_manifests(
            directory
        )  # what some were swept for was published since
    highest = max((fence for fence, _ in numbered(directory, "")), default=0)
    record = settling(fences.values(), counted_versions(stated, fences))
    problems += unreadable
    marks = read_marks(directory)
    return survey_of(str(directory), found, fences, record, problems, highest, marks)


def read_marks(directory: Path) -> Marks:
    """The marks on the directory's checkpoints; raises ``RunDirectoryError``."""
    path = directory / MARKS_NAME
    try:
        content = read_plain(path, MANIFEST_BYTES_MAX)
    except FileNotFoundError, NotADirectoryError:
        content = None
    except OSError as error:
        raise RunDirectoryError(f"{path} can't be read: {error.strerror}") from None
    return parse_marks(content, str(path))


def read_fences(directory: Path) -> tuple[dict[int, Fence], list[str]]:
    """The fences that were granted, and what is wrong with their records."""
    found: dict[int, Fence | None] = {}
    problems: list[str] = []
    for fence, folder in reversed(numbered(directory, "")):
        path = folder / FENCE_NAME
        try:
            found[fence] = decode_fence(path).record
        except FileNotFoundError:
            continue
        except CorruptionError as error:
            problems.append(str(error))
            found[fence] = None
    return completed({**found, **read_marks(directory).fences}), problems


def read_manifests(directory: Path) -> tuple[list[DurableVersion], list[str]]:
    """The versions whose manifests can be read, and what is wrong with the others."""
    found: list[DurableVersion] = []
    problems: list[str] = []
    for _ in range(_LISTINGS_MAX):
        found, problems, swept = [], [], False
        for _, path in list_manifests(directory):
            try:
                found.append(stated_version(path))
            except CorruptionError as error:
                swept = swept or not exists(path)
                problems += [str(error)] if exists(path) else []
        if not swept:  # else what it was swept for was published after the listing
            break
    return found, problems


def list_manifests(directory: Path) -> list[tuple[VersionKey, Path]]:
    """What is named like a manifest, with the (fence, step) of its place."""
    return [
        ((fence, step), path)
        for fence, folder in numbered(directory, "")
        for step, path in numbered(folder, ".json")
    ]


def list_pinned(directory: Path) -> frozenset[VersionKey]:
    """(fence, step) of the pinned checkpoints."""
    return frozenset(
        (fence, step)
        for fence, folder in numbered(directory, "")
        for step, _ in numbered(folder, PIN_SUFFIX)
    )


def counted_versions(stated: Iterable[DurableVersion], fences: Collection[int]) -> set[VersionId]:
    """The versions that can settle what the history is: of fences that were granted."""
    counted = (filed(v.fence, v.version) for v in stated if v.fence in fences)
    return set().union(*counted)


def _damage(version: DurableVersion) -> str:
    """What is wrong with the files that a manifest names; "": nothing."""
    try:
        version.check()
    except CorruptionError as error:
        return str(error)
    return ""

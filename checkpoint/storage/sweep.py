"""Deletes checkpoints and the leftovers of killed writers, in an order that survives a crash."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from ftrain.checkpoint.file_io.directory import (
    explained,
    names_in,
    numbered,
    remove_empty,
    remove_matching,
    sync_if_there,
)
from ftrain.checkpoint.file_io.files import sync_folder
from ftrain.checkpoint.formats.manifest import (
    DurableVersion,
    decode_manifest,
)
from ftrain.checkpoint.protocol.retention import Retention, VersionKey
from ftrain.checkpoint.storage.listing import (
    FENCE_NAME,
    NEW_SEGMENT_NAMES,
    SEGMENT_NAMES,
    list_manifests,
    list_pinned,
    manifest_path,
)
from ftrain.checkpoint.storage.versions import Survey
from ftrain.comms.errors import CorruptionError, StateError
from ftrain.comms.files import strict_path
from ftrain.comms.protocol.messages import VersionId

_NEW_RECORD = re.compile(r"(\d{1,19}|fence)\.(?:json|pin)\.\d+\.new")


def sweep_directory(
    directory: Path,
    take_survey: Callable[[], Survey[DurableVersion]],
    policy: Retention,
    run_id: str,
    active: Collection[VersionKey],
    withdrawn: Collection[VersionId],
) -> tuple[Path, ...]:
    """Apply the retention policy; ``DurableStore.sweep`` states the guarantees."""
    listed = list_manifests(directory)  # before the survey: what is published after it stays
    survey = take_survey()
    bad = {v.key for v in survey.versions if v.version in withdrawn}
    mine = [v.key for v in survey.versions if v.manifest.run_id == run_id and v.key not in bad]
    pinned = list_pinned(directory)
    keep = (policy.kept(mine) | frozenset(active) | pinned) - bad
    keep |= (survey.before_overflows | survey.bests(pinned)) - bad
    superseded = {v.key for v in survey.superseded} if policy.satisfied(mine) else set()
    keep |= {version.key for version in survey.hidden} - superseded
    keep |= survey.marked_kept(policy) | {version.key for version in survey.needing_rebuild}
    doomed = [path for key, path in listed if key not in keep and _run_of(path) == run_id]
    removed: list[Path] = []
    with explained(directory, 0):
        _sync_records(directory)
        for manifest in doomed:
            manifest.unlink(missing_ok=True)
            sync_if_there(manifest.parent)  # first nobody can find it, then it goes
            removed.append(manifest)
        for fence, folder in numbered(directory, ""):
            removed += _sweep_leftovers(fence, folder, survey, keep)
    return tuple(removed)


def remove_checkpoints(directory: Path, manifests: Iterable[Path]) -> None:
    """Delete each manifest, then the files that it names."""
    with explained(directory, 0):
        _sync_records(directory)
        for manifest in manifests:
            folder = manifest.with_suffix("")
            manifest.unlink(missing_ok=True)
            sync_if_there(manifest.parent)
            remove_matching(folder, SEGMENT_NAMES.fullmatch)
            remove_empty(folder)


def remove_unpublished(directory: Path, through: VersionKey) -> None:
    """Delete the files without a manifest, up to ``through``; raises RunDirectoryError.

    None of them may be published meanwhile.
    """
    with explained(directory, 0):
        _sync_records(directory)
        for fence, folder in numbered(directory, ""):
            for step, files in numbered(folder, ""):
                if (fence, step) <= through and not strict_path.exists(manifest_path(files)):
                    remove_matching(files, SEGMENT_NAMES.fullmatch)
                    remove_empty(files)


def _sync_records(directory: Path) -> None:
    """Sync the names of all records and manifests, before anything is removed because of them:
    whoever made one may have died before it was safe."""
    for _, folder in numbered(directory, ""):
        sync_if_there(folder)
    sync_folder(directory)


def _sweep_leftovers(
    fence: int, folder: Path, survey: Survey[DurableVersion], keep: Collection[VersionKey]
) -> list[Path]:
    """Remove what belongs to no version, and nobody can still want to publish."""
    removed: list[Path] = []
    newest = max([(survey.granted, 0), *(version.key for version in survey.versions)])
    for step, files in numbered(folder, ""):
        if strict_path.exists(manifest_path(files)):
            removed += remove_matching(files, NEW_SEGMENT_NAMES.fullmatch)
        elif (fence, step) < newest and (fence, step) not in keep:
            removed += remove_matching(files, SEGMENT_NAMES.fullmatch)
            remove_empty(files)

    def is_leftover(name: str) -> bool:
        found = _NEW_RECORD.fullmatch(name)
        step = 0 if found is None or found[1] == "fence" else int(found[1])
        return found is not None and (fence, step) <= newest

    removed += remove_matching(folder, is_leftover)
    if fence < survey.granted:
        if names_in(folder) == [FENCE_NAME]:
            removed += remove_matching(folder, FENCE_NAME.__eq__)
        remove_empty(folder)
    return removed


def _run_of(manifest: Path) -> str | None:
    try:
        return decode_manifest(manifest).run_id
    except FileNotFoundError, CorruptionError, StateError:
        return None

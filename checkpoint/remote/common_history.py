"""Tells whether a checkpoint directory may continue a prefix that other jobs may have used since.

Two jobs that continue one checkpoint count the same generation numbers.  So the directory keeps the
digests of the fences that it has exchanged with the prefix, and any other fence there is foreign.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress

from ftrain.checkpoint.file_io.directory import explained, make_folders, replace_file
from ftrain.checkpoint.formats.manifest import FenceFile
from ftrain.checkpoint.protocol.lineage import newest
from ftrain.checkpoint.remote.fetch import fetch_fences
from ftrain.checkpoint.remote.protocol.messages import StoreHeld, StoreHold
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import DivergedError

EXCHANGED_NAME = "remote-fences.txt"


def take_prefix(remote: RemoteStore, request: StoreHold) -> StoreHeld:
    """Take, renew or release the prefix; raises DivergedError and PrefixLostError."""
    local = DurableStore(request.directory)
    answer = StoreHeld()

    def prepare() -> None:
        nonlocal answer
        unenforced = not remote.place.enforces_conditions()
        behind = _prepare_takeover(local, remote, running=request.running)
        answer = StoreHeld(behind=behind, unenforced=unenforced)

    obstacle = remote.ownership.hold(request.holder, request.state, prepare, request.dead_revision)
    if obstacle is not None:
        return StoreHeld(obstacle)
    if answer.unenforced:
        remote.require_owner()  # another job may have overwritten the record just now
    if answer.behind:
        fetch_fences(remote, local)  # without them, the newer checkpoints would not count here
    return answer


def send_fences(local: DurableStore, remote: RemoteStore) -> None:
    """Copy the directory's fences to the prefix; raises as :meth:`RemoteStore.begin_fences`."""
    records = local.fence_files()
    if not records:
        return
    remote.reserve(records[-1].fence)
    remember(local, records)  # first, because a write may arrive without an answer
    stored = remote.begin_fences(records)
    remember(local, (file for file in stored if file.fence <= records[-1].fence))


def remember(local: DurableStore, records: Iterable[FenceFile]) -> None:
    """Record that these fences are not foreign."""
    with suppress(OSError):  # a full disk must not stop uploads; it only makes launches stricter
        before = _exchanged(local)
        digests = {file.xxh3 for file in records}.union(before or ())
        if digests != before:
            content = "".join(f"{digest}\n" for digest in sorted(digests))
            replace_file(local.directory / EXCHANGED_NAME, content.encode())


def _prepare_takeover(local: DurableStore, remote: RemoteStore, *, running: bool) -> bool:
    """Make the directory's next generation begin above all of the prefix's.

    Returns whether the directory is behind: another job has continued its newest checkpoint.
    Raises DivergedError if taking the prefix would hide either side's work.  A job that is
    ``running`` can neither catch up nor change its generation.
    """
    here = local.survey()
    there = remote.survey()
    ours = local.fence_files()
    theirs = remote.fence_files()
    with explained(local.directory, 0):
        known = _exchanged(local)
    if known is None:
        known = {file.xxh3 for file in theirs if _was_uploaded(file, ours)}
    foreign = [file for file in theirs if file.xxh3 not in known]

    used = {file.fence for file in ours}
    used |= {last.epoch for file in ours for last in file.ancestors}
    diverged = any(file.fence in used and file not in ours for file in foreign)
    mine = next(iter((*here.needing_rebuild, *here.versions)), None)
    other = next(iter((*there.needing_rebuild, *there.versions)), None)
    behind = False
    if foreign and other is not None:
        behind = not (mine and mine.key >= other.key and local.counts(other.fence, other.version))
    if behind:
        history = newest(remote.fences().values())
        diverged |= any(file.xxh3 not in known and file not in theirs for file in ours)
        diverged |= bool(mine and history and not history.shows(mine.version))
    if running and ours:
        diverged |= behind or here.fence < there.fence
    elif running and (record := remote.ownership.read()):
        diverged |= here.fence < record.reserved
    if diverged:
        steps = [f"step {one.step}" if one else "no checkpoint" for one in (other, mine)]
        raise DivergedError(
            f"another job has used {remote.name}, which has {steps[0]}, while {local.directory}"
            f" has {steps[1]} of a different history. Both are kept: to continue the uploaded run,"
            " launch with a new --run-dir (and checkpoint.dir, if set); to continue the local one,"
            " give it a new checkpoint.remote"
        )

    if not running and here.fence < there.fence:
        with explained(local.directory, 0):
            make_folders(local.directory / str(there.fence))  # generations begin above all folders
    remember(local, (file for file in theirs if file.xxh3 in known))
    return behind and mine is not None


def _was_uploaded(file: FenceFile, ours: Sequence[FenceFile]) -> bool:
    """For a directory of an earlier release: whether it has this fence, or may have deleted it."""
    if any(own.fence == file.fence for own in ours):
        return file in ours
    return any(own.fence > file.fence and own.run_id == file.run_id for own in ours)


def _exchanged(local: DurableStore) -> set[str] | None:
    try:
        return set((local.directory / EXCHANGED_NAME).read_text("ascii", "replace").split())
    except FileNotFoundError:
        return None

"""The durable level on a file system: one file per rank and version, published by a manifest.

Several processes, of several nodes, may write files into the same directory; one of them publishes.
Nothing is ever overwritten: a file appears under its name complete and synced, a manifest appears
once.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import msgspec

from ftrain.checkpoint.file_io.directory import (
    explained,
    fresh_name,
    make_folders,
    numbered,
    put_once,
    replace_file,
    try_operations,
)
from ftrain.checkpoint.file_io.files import LocalFile, NewFile, ReadableFile, sync_folder
from ftrain.checkpoint.file_io.rate_limit import Pace
from ftrain.checkpoint.file_io.read_errors import exists
from ftrain.checkpoint.formats.codec import decode_entry
from ftrain.checkpoint.formats.file_index import encode_index
from ftrain.checkpoint.formats.header import PAGE_BYTES, ImageIdentity, ImageState
from ftrain.checkpoint.formats.image import ImageReader
from ftrain.checkpoint.formats.image_plan import ImagePlan
from ftrain.checkpoint.formats.manifest import (
    BEST_KEY,
    DurableVersion,
    FenceFile,
    FileRecord,
    Manifest,
    MarksFile,
    PublishedVersion,
    decode_fence,
    decode_manifest,
    encode_record,
    file_name,
    open_files,
    stated_version,
)
from ftrain.checkpoint.formats.segment_reader import FileHead, read_head, read_small
from ftrain.checkpoint.formats.segment_writer import (
    plan_file,
    write_file,
    write_parts,
    write_stripes,
)
from ftrain.checkpoint.formats.striping import StripeCutter, Stripes, Writers
from ftrain.checkpoint.formats.summary import require_complete
from ftrain.checkpoint.protocol import overflows
from ftrain.checkpoint.protocol.lineage import Fence, filed, next_fence, settling
from ftrain.checkpoint.protocol.marks import Marks
from ftrain.checkpoint.protocol.retention import Retention, VersionKey
from ftrain.checkpoint.storage.claim import Claim
from ftrain.checkpoint.storage.expendable import RoomMaker
from ftrain.checkpoint.storage.listing import (
    FENCE_NAME,
    MARKS_NAME,
    PIN_SUFFIX,
    counted_versions,
    list_manifests,
    list_pinned,
    manifest_path,
    read_fences,
    read_manifests,
    read_marks,
    survey_directory,
)
from ftrain.checkpoint.storage.sweep import remove_checkpoints, remove_unpublished, sweep_directory
from ftrain.checkpoint.storage.versions import Files, Survey, find_version
from ftrain.comms.errors import CorruptionError, RunDirectoryError, StateError
from ftrain.comms.files import strict_path
from ftrain.comms.protocol.messages import LostStage, VersionId

if TYPE_CHECKING:
    from collections.abc import Buffer

_T = TypeVar("_T")
_log = logging.getLogger("ftrain.checkpoint")
_WRITERS = 2  # one compares a chunk with its digest while the other one writes
_FILES_PER_THREAD = 128  # when publishing: on a network file system each takes a few round trips
_HEAD_READERS_MAX = 16
_FILES_WATCHED = 4096


class DurableStore:
    """Durable versions under ``directory``, which is created when first written to.

    ``pace`` limits how fast images are written.  With a ``claim`` on the directory, every change
    goes through that claim, or to the job's rescue directory once there is one.
    """

    level = "L3"
    is_local = True
    # Only for a store that is not local: where a host's ranks share what they download.
    download_cache: Path | None = None

    def __init__(
        self,
        directory: str | os.PathLike[str],
        pace: Pace | None = None,
        claim: Claim | None = None,
    ) -> None:
        self.directory = Path(directory)
        self._pace = pace or Pace()
        self._claim = claim

    @property
    def name(self) -> str:
        """The directory, for people."""
        return str(self.directory)

    @property
    def rescued(self) -> bool:
        """Whether :attr:`directory` has become the rescue directory, which no launch looks in."""
        return self._claim is not None and self.directory != self._claim.directory

    def where(self, key: VersionKey) -> str:
        """The place of a checkpoint's manifest."""
        fence, step = key
        return f"{self.name}/{fence}/{step}.json"

    # ---- writing

    def try_writing(self) -> None:
        """Do what writing a checkpoint does, with a few bytes; raises OSError."""
        make_folders(self.directory)
        try_operations(self.directory)

    def follow_claim(self) -> Path:
        """Move to where the claim is; returns the path for changes.  ``RunDirectoryError``."""
        if self._claim is None:
            return self.directory
        found = self._claim.await_found()
        self.directory = found.directory
        return found.path

    def with_room(self, write: Callable[[], _T], tell: Callable[[str], None] = _log.warning) -> _T:
        """Call ``write``.  While it finds the disk full, delete something expendable and repeat it.

        ``tell`` gets a message for each deletion.
        """
        return RoomMaker(self.follow_claim(), tell).retry(self.directory, write)

    def begin_fence(
        self, fence: int, run_id: str, parent: VersionId | None, seed: int | None = None
    ) -> Fence:
        """Say what epoch ``fence`` goes on from, before anything is captured in it.

        From then on nothing that an earlier epoch published later than ``parent`` is seen.  Again
        with the same fence changes nothing.  Without a ``seed``, the stored one is carried on.

        Raises:
            RunDirectoryError: the directory can't be written to, or another run begins there too.
        """
        root, name = self.follow_claim(), Path(str(fence), FENCE_NAME)
        fences = read_fences(self.directory)[0]
        earlier = [record for record in fences.values() if record.fence < fence]
        record = next_fence(
            fence, parent, earlier, counted_versions(read_manifests(self.directory)[0], fences)
        )
        seed = self.seed() if seed is None else seed
        content = FenceFile(
            run_id=run_id,
            fence=fence,
            ancestors=record.ancestors,
            rests_on=record.rests_on,
            began_s=time.time(),
            seed=msgspec.UNSET if seed is None else seed,
        ).encode()
        with explained(self.directory / name.parent, len(content)):
            make_folders(root / name.parent)
            if not put_once(root / name, content):
                _require_of_run(self.directory / name, run_id)
            sync_folder(self.directory)  # who made the folder may have died before doing so
        return record

    def require_begun(
        self,
        fence: int,
        latest: tuple[int, str, VersionId | None] | None = None,
        seed: int | None = None,
    ) -> None:
        """Raise ``RunDirectoryError`` if what is published under ``fence`` would not count, or
        another run began the newest one.

        ``latest``: what :meth:`begin_fence` was called with last; it is again if the record is
        gone, or could not be made then, with ``seed``.
        """
        self.follow_claim()
        if latest is not None and not self._has_begun(latest[0]):
            self.begin_fence(*latest, seed)
        elif latest is not None:
            _require_of_run(self.directory / str(latest[0]) / FENCE_NAME, latest[1])
        if not self._has_begun(fence):
            raise RunDirectoryError(
                f"{self.directory / str(fence) / FENCE_NAME} is missing, so no checkpoint there "
                "is valid. Check that the directory has room and that nothing deletes from it"
            )

    def require_resumable(self, fence: int, version: VersionId) -> None:
        """Raise ``RunDirectoryError`` unless a published version is still there, and counts."""
        root = self.follow_claim()
        if not exists(manifest_path(root / str(fence) / str(version.step))):
            raise RunDirectoryError(
                f"step {version.step} has vanished from {self.directory}: check that nothing "
                "deletes from it"
            )
        if not self.counts(fence, version):
            raise RunDirectoryError(
                f"step {version.step} of generation {fence} would not be resumed, because a newer "
                f"generation has begun in {self.directory}: if another job uses it, stop this one"
            )

    def write_image(
        self,
        fence: int,
        version: VersionId,
        rank: int,
        buffer: Buffer,
        workers: Executor | None = None,
        writers: Writers | None = None,
    ) -> FileRecord:
        """Write a rank's sealed image to its file; returns when it is on the disk.

        Each chunk is compared with its digest before it is written, so that what went bad in memory
        does not become durable.  ``workers``: threads to do it; None: some of its own.
        ``writers``: the nodes that divide replicated state among them; None: all of it is written.

        Raises:
            StateError: ``buffer`` is not that version's sealed image, or it is published already.
            CorruptionError: the image does not match its digests.
            RunDirectoryError: no space, or the directory can't be written to. Nothing stays behind.
        """
        reader = ImageReader(buffer, where=f"rank {rank}'s snapshot of step {version.step}")
        reader.require(rank=rank, state=ImageState.SEALED)
        if reader.identity.version != version:
            raise StateError(f"{reader.where} is of {reader.identity.version}")
        stripes = None
        if writers is not None and reader.whole:
            stripes = StripeCutter(reader.plan).cut(rank, writers)
        pool = nullcontext(workers) if workers else ThreadPoolExecutor(_WRITERS, "ftrain-write")
        with pool as executor:
            return self._write_image(fence, reader, stripes, executor)

    def _write_image(
        self, fence: int, reader: ImageReader, stripes: Stripes | None, workers: Executor
    ) -> FileRecord:
        step = reader.identity.version.step
        rank = reader.identity.rank
        if stripes is None:
            planned = plan_file(reader)
            with self._fresh_segment(fence, step, rank, planned.nbytes) as file:
                write_file(planned, file, workers, self._pace)
        else:
            nbytes = PAGE_BYTES + stripes.plan.layout.data_bytes
            with self._fresh_segment(fence, step, rank, nbytes) as file:
                planned = write_stripes(reader, stripes, file, workers, self._pace)
        return FileRecord(rank, planned.nbytes, planned.tail.digest)

    def write_tensors(
        self,
        fence: int,
        identity: ImageIdentity,
        plan: ImagePlan,
        parts: Iterable[Buffer],
        small: bytes,
    ) -> FileRecord:
        """Write a rank's file of tensors that are given one by one; returns when it is on the disk.

        ``parts``: the bytes of each of the plan's segments, in order; each is asked for when the
        one before is in the file or in a chunk that is being filled.

        Raises as :meth:`write_image`, and what ``parts`` raises but for OSError.
        """
        version, rank = identity.version, identity.rank
        nbytes = PAGE_BYTES + plan.layout.data_bytes  # without the end, which is not known yet
        with self._fresh_segment(fence, version.step, rank, nbytes) as file:
            digest, nbytes = write_parts(file, identity, plan, parts, small, self._pace)
        return FileRecord(rank, nbytes, digest)

    def file_record(self, fence: int, version: VersionId, rank: int) -> FileRecord:
        """Record of a rank's file, from its footer; ``CorruptionError`` if it is not that."""
        return _record(self._head(fence, version, rank))

    def publish(
        self,
        fence: int,
        version: VersionId,
        run_id: str,
        topology: str,
        world_size: int,
        files: Iterable[FileRecord],
        extra: Mapping[str, str | int | float | bool | None] | None = None,
    ) -> Path:
        """Publish a checkpoint and return its manifest's path; idempotent for the same files.

        :meth:`begin_fence` must have been called for ``fence``.  ``files`` has one record per rank,
        ``topology`` is the digest of the model's shape, and ``extra`` is further metadata.

        Raises:
            StateError: something else is published under this fence and step.
            CorruptionError: a file is not there as stated, or (``IncompleteError``) the files do
                not hold all of the state.
            RunDirectoryError: the manifest can't be written.
        """
        root = self.follow_claim()
        manifest = _new_manifest(fence, version, run_id, topology, world_size, files, extra)
        path = manifest_path(self._folder(fence, version.step))
        DurableVersion(path, manifest).check()
        if strict_path.exists(path):
            _require_the_same(path, manifest)
        return self._publish(root, manifest, self._heads(fence, version, world_size))

    def _publish(self, root: Path, manifest: Manifest, heads: Sequence[FileHead]) -> Path:
        where = f"{self.name}/{manifest.fence}/{manifest.step}"
        lost = [stage.share for stage in manifest.lost_stages or ()]
        require_complete((head.summary for head in heads), where, lost)
        if index := encode_index([(head.identity.topology, head.summary) for head in heads]):
            manifest = replace(manifest, index=index)
        self._put_manifest(root, manifest)
        return manifest_path(self._folder(manifest.fence, manifest.step))

    def _put_manifest(self, root: Path, manifest: Manifest) -> None:
        folder = self._folder(manifest.fence, manifest.step)
        path = manifest_path(folder)
        content = manifest.encode()
        with explained(folder, len(content)):
            # Every name on the way to a file: who made it may have died before it was synced.
            for place in (folder, folder.parent, self.directory):
                sync_folder(place)
            with suppress(PermissionError):  # somebody else's, and then he made the directory
                sync_folder(self.directory.parent)
            if not put_once(root / str(manifest.fence) / path.name, content):
                _require_the_same(path, manifest)

    def publish_written(
        self,
        fence: int,
        version: VersionId,
        run_id: str,
        world_size: int,
        lost_stages: tuple[LostStage, ...] = (),
    ) -> Path:
        """Publish the written files by the heads of their footers; returns the manifest's path.

        Raises:
            CorruptionError: a rank's file is missing, damaged or of something else.
            StateError, RunDirectoryError: as :meth:`publish`.
        """
        if world_size < 1:
            raise StateError("a checkpoint of no ranks can't be published")
        root = self.follow_claim()
        heads = self._heads(fence, version, world_size)
        expected = (run_id, world_size)  # the topology may differ between ranks
        for head in heads:
            if (head.identity.run_id, head.identity.world_size) != expected:
                raise CorruptionError(f"{head.where} is of {head.identity}, not of {expected}")
        topology, files = heads[0].identity.topology, map(_record, heads)
        manifest = _new_manifest(fence, version, run_id, topology, world_size, files)
        if lost_stages:
            manifest = replace(manifest, lost_stages=lost_stages)
        with closing(self._open_file(fence, version.step, 0)) as first:
            small = read_small(first)
        if streak := overflows.saved_streak(decode_entry(small, overflows.STATE_KEY) or {}):
            manifest.extra[overflows.MANIFEST_KEY] = streak.step
        if isinstance(best_step := decode_entry(small, BEST_KEY), int):
            manifest.extra[BEST_KEY] = best_step
        return self._publish(root, manifest, heads)

    # ---- reading

    def survey(self) -> Survey[DurableVersion]:
        """Every version whose manifest can be read, and what is wrong with the rest.

        Raises:
            RunDirectoryError: the directory can't be read.
            StateError: it holds versions in another format.
        """
        return survey_directory(self.directory)

    def versions(self) -> tuple[DurableVersion, ...]:
        """The versions of :meth:`survey`, newest first."""
        return self.survey().versions

    def listing(self) -> tuple[Survey[DurableVersion], Marks]:
        """The survey and the marks, from which a restore is planned."""
        return self.survey(), self.marks()

    def published_keys(self) -> Collection[VersionKey]:
        """The generation and step of each manifest, without reading any."""
        return [key for key, _ in list_manifests(self.directory)]

    def write_progress(self, step: int) -> int:
        """A number that changes while others write the files of ``step``; raises OSError."""
        files = islice(strict_path.glob(self.directory, f"*/{step}/*.*"), _FILES_WATCHED)
        return sum(one.stat().st_mtime_ns for one in files)

    def stated(self, where: str) -> DurableVersion:
        """The checkpoint whose manifest is at ``where``; raises as :func:`stated_version`."""
        return stated_version(Path(where))

    def find(self, step: int | None = None) -> DurableVersion:
        """The newest checkpoint, or ``step``'s; raises as :func:`find_version`, :meth:`survey`."""
        survey = self.survey()
        if survey.fence == 0 and not survey.problems and (why := self._why_nothing()):
            raise RunDirectoryError(f"there is no complete checkpoint in {self.name}: {why}")
        return find_version(survey, self.name, step)

    def opened(self, version: PublishedVersion) -> AbstractContextManager[Files]:
        """Every rank's file, its footer verified, or why it can't be used; closed in the end."""
        return open_files(DurableVersion(self._manifest(version), version.manifest))

    def counts(self, fence: int, version: VersionId) -> bool:
        """Whether ``version`` would be of the history, if it were here; ``RunDirectoryError``."""
        fences = read_fences(self.directory)[0]
        durable = counted_versions(read_manifests(self.directory)[0], fences)
        record = settling(fences.values(), durable | filed(fence, version))
        return record is not None and record.shows(version)

    def fence_files(self) -> tuple[FenceFile, ...]:
        """The intact records of granted fences, oldest first; RunDirectoryError if unreadable."""
        found = []
        for _, folder in reversed(numbered(self.directory, "")):
            with suppress(CorruptionError, FileNotFoundError):
                found.append(decode_fence(folder / FENCE_NAME))
        return tuple(found)

    def seed(self, fence: int | None = None) -> int | None:
        """The seed in the record of ``fence``, or else in the newest record that has one.

        Raises as :meth:`fence_files`.
        """
        files = sorted(self.fence_files(), key=lambda file: (file.fence == fence, file.fence))
        seeds = (file.seed for file in reversed(files))
        return next((seed for seed in seeds if isinstance(seed, int)), None)

    # ---- tidying

    def sweep(
        self,
        policy: Retention,
        run_id: str,
        *,
        active: Collection[VersionKey] = (),
        withdrawn: Collection[VersionId] = (),
    ) -> tuple[Path, ...]:
        """Remove this run's versions that are not kept, and what killed writers left.

        Manifests that can't be read or are of another run stay, with their files, and so does every
        file of a foreign name.  Versions that are not of the history go once the policy has enough
        of those that are, and one of them is of the newest epoch.  What is newer than all that was
        published and begun may be being written by somebody else right now, and stays.

        Any process may sweep at any time, also one of an epoch that is over: whatever it removes,
        it keeps a version that is newer by (fence, step), so the newest one that any sweep keeps is
        removed by none.

        Args:
            policy: which of the complete versions to keep.
            run_id: whose versions may be removed.
            active: (fence, step) of older versions that are being written now.
            withdrawn: what was captured wrongly, and is not kept.

        Returns:
            The manifests and files that were removed.

        Raises:
            RunDirectoryError: something can't be removed.
        """
        return sweep_directory(self.follow_claim(), self.survey, policy, run_id, active, withdrawn)

    def remove(self, versions: Iterable[PublishedVersion]) -> None:
        """Delete checkpoints, manifest first so nobody finds them; raises RunDirectoryError."""
        root = self.follow_claim()
        folders = (root / str(version.fence) / str(version.step) for version in versions)
        remove_checkpoints(root, map(manifest_path, folders))

    def discard(self, through: VersionKey) -> None:
        """Delete the files without a manifest, as :func:`remove_unpublished` does."""
        remove_unpublished(self.follow_claim(), through)

    def pin(self, key: VersionKey, *, pinned: bool = True) -> None:
        """Exempt a checkpoint from retention, or undo that; raises ``RunDirectoryError``."""
        path = manifest_path(self._folder(*key)).with_suffix(PIN_SUFFIX)
        with explained(path, 0):
            if pinned:
                with suppress(FileNotFoundError):  # a running sweep has taken the temporary file
                    put_once(path, b"")
                    return
                put_once(path, b"")
            else:
                path.unlink(missing_ok=True)
                sync_folder(path.parent)

    def pinned(self) -> frozenset[VersionKey]:
        """(fence, step) of the versions that are never deleted."""
        return list_pinned(self.directory)

    def marks(self) -> Marks:
        """The marks on the versions here; ``RunDirectoryError``."""
        return read_marks(self.directory)

    def add_marks(self, marks: Marks) -> None:
        """Merge ``marks`` into the stored ones, atomically; ``RunDirectoryError``.

        Only the process that holds the directory may call it, in one thread at a time.
        """
        root, stored = self.follow_claim(), self.marks()
        if (merged := stored.merged(marks)) != stored:
            content = encode_record(MarksFile(content=merged))
            with explained(self.directory, len(content)):
                make_folders(root)
                replace_file(root / MARKS_NAME, content)

    def fences(self) -> dict[int, Fence]:
        """The generations that were begun, by number; ``RunDirectoryError``."""
        return read_fences(self.directory)[0]

    # ---- helpers

    @contextmanager
    def _fresh_segment(self, fence: int, step: int, rank: int, nbytes: int) -> Iterator[NewFile]:
        """A file that gets its name, synced, when all went well; otherwise nothing stays."""
        root, folder = self.follow_claim(), self._folder(fence, step)
        with explained(folder, nbytes):
            _refuse_published(folder)
            path = root / str(fence) / str(step) / file_name(rank)
            make_folders(path.parent)
            fresh = fresh_name(path)
            try:
                with NewFile(fresh, nbytes) as file:
                    yield file
                    file.sync()
                _refuse_published(folder)  # in the meantime
                fresh.replace(path)
            finally:
                fresh.unlink(missing_ok=True)
            sync_folder(folder)

    def _why_nothing(self) -> str:
        """Why nobody can have put a version there; empty: it may be."""
        inside = self.directory / "checkpoints"
        if strict_path.is_dir(inside):
            return f"it is a run's directory, whose checkpoints are in {inside}"
        return "" if strict_path.is_dir(self.directory) else "there is no such directory"

    def _has_begun(self, fence: int) -> bool:
        return strict_path.is_file(self.directory / str(fence) / FENCE_NAME)

    def _heads(self, fence: int, version: VersionId, world_size: int) -> list[FileHead]:
        read = partial(self._head, fence, version)
        threads = min(world_size // _FILES_PER_THREAD, _HEAD_READERS_MAX)
        if threads < 2:
            return list(map(read, range(world_size)))
        with ThreadPoolExecutor(threads, "ftrain-publish") as pool:
            return list(pool.map(read, range(world_size)))

    def _head(self, fence: int, version: VersionId, rank: int) -> FileHead:
        file = self._open_file(fence, version.step, rank)
        try:
            head = read_head(file)
        finally:
            file.close()
        if (head.identity.version, head.identity.rank) != (version, rank):
            raise CorruptionError(f"{head.where} is of {head.identity}")
        return head

    def _open_file(self, fence: int, step: int, rank: int) -> ReadableFile:
        return LocalFile(self._folder(fence, step) / file_name(rank))

    def _folder(self, fence: int, step: int) -> Path:
        if fence < 0 or step < 0:
            raise StateError(f"generation {fence} and step {step} can't be negative")
        return self.directory / str(fence) / str(step)

    def _manifest(self, version: PublishedVersion) -> Path:
        return manifest_path(self._folder(version.fence, version.step))


def _record(head: FileHead) -> FileRecord:
    return FileRecord(head.identity.rank, head.nbytes, head.digest)


def _new_manifest(
    fence: int,
    version: VersionId,
    run_id: str,
    topology: str,
    world_size: int,
    files: Iterable[FileRecord],
    extra: Mapping[str, str | int | float | bool | None] | None = None,
) -> Manifest:
    return Manifest(
        run_id=run_id,
        topology=topology,
        fence=fence,
        epoch=version.epoch,
        step=version.step,
        world_size=world_size,
        written_s=time.time(),
        files=tuple(sorted(files, key=lambda record: record.rank)),
        extra=dict(extra or {}),
    )


def _require_the_same(path: Path, manifest: Manifest) -> None:
    """StateError unless the manifest that is there names the same files."""
    if not decode_manifest(path).same_files(manifest):
        raise StateError(f"{path} exists already and differs: nothing is published twice")


def _refuse_published(folder: Path) -> None:
    manifest = manifest_path(folder)
    if strict_path.exists(manifest):
        raise StateError(f"{manifest} is published already: its files are never written again")


def _require_of_run(record: Path, run_id: str) -> None:
    """RunDirectoryError if another run began this fence: it is granted to one."""
    with suppress(CorruptionError, FileNotFoundError):  # which is told by who reads it
        found = decode_fence(record).run_id
        if found != run_id:
            raise RunDirectoryError(
                f"{record} is of run {found}, this is run {run_id}: two runs save into one "
                "directory; give each its own with checkpoint.dir"
            )

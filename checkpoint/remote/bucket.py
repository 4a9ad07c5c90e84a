"""A checkpoint store whose only files are in ``checkpoint.remote``, for direct uploads.

Snapshot managers, ranks and the coordinator use it in place of the checkpoint directory.  So a
checkpoint is written from memory, counts once its manifest is in the bucket, and is read by ranges.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import Executor
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import msgspec

from ftrain.checkpoint.file_io.files import LocalFile, ReadableFile
from ftrain.checkpoint.file_io.rate_limit import Pace
from ftrain.checkpoint.formats.header import ImageIdentity
from ftrain.checkpoint.formats.image import ImageReader
from ftrain.checkpoint.formats.image_plan import ImagePlan
from ftrain.checkpoint.formats.manifest import (
    DIRECT_KEY,
    DurableVersion,
    FenceFile,
    FileRecord,
    Manifest,
    PublishedVersion,
    parse_fence,
)
from ftrain.checkpoint.formats.segment_reader import FileHead, SegmentReader
from ftrain.checkpoint.formats.segment_writer import stream_parts
from ftrain.checkpoint.formats.striping import Stripes
from ftrain.checkpoint.formats.summary import needed_parts
from ftrain.checkpoint.protocol.lineage import Fence, newest, next_fence
from ftrain.checkpoint.protocol.marks import Marks
from ftrain.checkpoint.protocol.retention import Retention, VersionKey
from ftrain.checkpoint.remote.common_history import remember
from ftrain.checkpoint.remote.fetch import store_fences
from ftrain.checkpoint.remote.read_ahead import ObjectReader, ReadAheadFile
from ftrain.checkpoint.remote.reading import RemoteFile
from ftrain.checkpoint.remote.store import RemoteStore, RemoteVersion
from ftrain.checkpoint.remote.upload import object_name, stream_object
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.versions import Damaged, Files, Marked, Survey, find_version
from ftrain.comms.errors import ObjectStoreError, StateError
from ftrain.comms.files.background import briefly
from ftrain.comms.protocol.messages import VersionId

if TYPE_CHECKING:
    from collections.abc import Buffer

_T = TypeVar("_T")
# A chunk is downloaded whole.  On another number of ranks a reader needs only a part of each
# tensor, so an object's chunks are much smaller than its tensors.
_CHUNKS_PER_SEGMENT = 32
_CHUNKS_MAX = 1 << 15
_CHUNK_BYTES_MIN = 32 << 10
# A recovery from memory waits this long for a new listing, and then uses the previous one.
_LISTING_S = 3.0
_PROBE_NAME = "write-test"


@dataclass(frozen=True, slots=True)
class BucketVersion(DurableVersion):
    """A checkpoint in the bucket.  Its ``path`` does not exist; ``where`` is its URI."""

    store: BucketStore = field(compare=False)

    @property
    def where(self) -> str:
        """The manifest's URI."""
        return self.store.where(self.key)

    def open(self, rank: int, opener: Callable[[Path], ReadableFile] = LocalFile) -> SegmentReader:
        """See :meth:`DurableVersion.open`; also raises ``ObjectStoreError``."""
        record = self.manifest.files[rank]
        cache = self.store.download_cache
        file = RemoteFile(self.store.remote.place, object_name(*self.key, rank), record.nbytes)
        reader = ObjectReader(ReadAheadFile(file, cache and cache / record.digest), record.digest)
        self.require(reader.identity, rank, reader.where)
        return reader


class BucketStore(DurableStore):
    """:class:`DurableStore`'s operations on ``remote``.  All may raise ``ObjectStoreError``.

    ``directory`` is this host's checkpoint directory, which gets no checkpoints.
    """

    level = RemoteStore.level
    is_local = False

    def __init__(
        self, directory: str | os.PathLike[str], remote: RemoteStore, pace: Pace | None = None
    ) -> None:
        super().__init__(directory, pace)
        self.remote = remote
        self._listing: tuple[Survey[DurableVersion], Marks] | None = None
        self._history: dict[int, FenceFile] = {}

    @property
    def name(self) -> str:
        """The URI, without anything secret."""
        return self.remote.name

    # ---- generations

    def begin_fence(
        self, fence: int, run_id: str, parent: VersionId | None, seed: int | None = None
    ) -> Fence:
        """See :meth:`DurableStore.begin_fence`."""
        fences = self.fences()
        # A record with another parent is another job's, which begin_fences reports.
        if fence in fences and fences[fence].ancestors[-1:] == ((parent,) if parent else ()):
            return fences[fence]
        record = next_fence(fence, parent, [one for one in fences.values() if one.fence < fence])
        seed = self.seed() if seed is None else seed
        file = FenceFile(
            run_id=run_id,
            fence=fence,
            ancestors=record.ancestors,
            began_s=time.time(),
            seed=msgspec.UNSET if seed is None else seed,
        )
        # A write may arrive without an answer.  Only a parsed record has its digest.
        self._history[fence] = parse_fence(file.encode(), self.name, str(fence))
        self._history |= {one.fence: one for one in self.remote.begin_fences([file])}
        return record

    def copy_history(self, local: DurableStore) -> None:
        """Give ``local`` the generations' records that were seen here, without any request."""
        records = tuple(self._history.values())
        remember(local, records)
        store_fences(records, local)

    def require_begun(
        self,
        fence: int,
        latest: tuple[int, str, VersionId | None] | None = None,
        seed: int | None = None,
    ) -> None:
        """Write the ``latest`` record if it is missing.  The publication checks ``fence``'s."""
        if latest is not None:
            self.begin_fence(*latest, seed)

    def require_resumable(self, fence: int, version: VersionId) -> None:
        """Raise ``StateError`` if a newer generation hides a checkpoint that was just published."""
        survey, _ = self._list()
        if any(one.key == (fence, version.step) for one in survey.hidden):
            raise StateError(
                f"step {version.step} of generation {fence} would not be resumed, because a newer "
                f"generation has begun in {self.name}: if another job uses it, stop this one"
            )

    def counts(self, fence: int, version: VersionId) -> bool:
        """Whether ``version`` would be of the run's history, if it were published."""
        record = newest(self.fences().values())
        return record is not None and record.shows(version)

    def fence_files(self) -> tuple[FenceFile, ...]:
        """The generations' intact records, oldest first."""
        files = self.remote.fence_files()
        self._history |= {file.fence: file for file in files}
        return files

    def fences(self) -> dict[int, Fence]:
        """The generations that were begun, by number."""
        return self.remote.fences()

    # ---- writing

    def with_room(self, write: Callable[[], _T], tell: Callable[[str], None] | None = None) -> _T:
        """Call ``write``.  Nothing is deleted early, because no disk fills up."""
        return write()

    def try_writing(self) -> None:
        """Write and delete a small object."""
        self.remote.place.put(_PROBE_NAME, b"")
        self.remote.place.remove(_PROBE_NAME)

    def write_tensors(
        self,
        fence: int,
        identity: ImageIdentity,
        plan: ImagePlan,
        parts: Iterable[Buffer],
        small: bytes,
    ) -> FileRecord:
        """Upload a rank's file.  ``parts`` can be read only once, so there is one attempt."""
        write = partial(stream_parts, identity, _with_small_chunks(plan), parts, small)
        self._require_writable(fence, identity)
        return stream_object(self.remote.place, self._pace, fence, identity, write, retry=False)

    def _write_image(
        self, fence: int, reader: ImageReader, stripes: Stripes | None, workers: Executor
    ) -> FileRecord:
        reader.verify_sections()
        identity = reader.identity
        plan = _with_small_chunks(stripes.plan if stripes else reader.plan)
        rows = stripes.parts if stripes else None
        if not reader.whole:
            rows = needed_parts(reader.shares)

        def write(sink: Callable[[memoryview | bytes], object]) -> tuple[str, int]:
            parts = _verified_segments(reader, stripes, workers)
            return stream_parts(identity, plan, parts, reader.small, sink, reader.collectives, rows)

        self._require_writable(fence, identity)
        return stream_object(self.remote.place, self._pace, fence, identity, write)

    def _require_writable(self, fence: int, identity: ImageIdentity) -> None:
        self.remote.reserve(fence)
        step = identity.version.step
        if self.remote.place.size(f"{fence}/{step}.json") is not None:
            raise StateError(
                f"{self.where((fence, step))} is published already: its files are never written "
                "again"
            )

    def _open_file(self, fence: int, step: int, rank: int) -> ReadableFile:
        return RemoteFile(self.remote.place, object_name(fence, step, rank))

    def _heads(self, fence: int, version: VersionId, world_size: int) -> list[FileHead]:
        read = partial(self._head, fence, version)
        return self.remote.place.side_by_side(read, range(world_size))

    def _put_manifest(self, root: Path, manifest: Manifest) -> None:
        self.remote.publish_manifest(replace(manifest, extra={**manifest.extra, DIRECT_KEY: True}))

    # ---- reading

    def survey(self) -> Survey[DurableVersion]:
        """The checkpoints whose manifests can be read, and what is wrong with the others."""
        found = self.remote.survey()
        return Survey(
            tuple(map(self._version, found.versions)),
            tuple(map(self._version, found.hidden)),
            tuple(Damaged(self._version(one.version), one.damage) for one in found.damaged),
            found.problems,
            found.fence,
            found.granted,
            tuple(Marked(self._version(one.version), one.mark) for one in found.marked),
            tuple(map(self._version, found.incomplete)),
        )

    def listing(self) -> tuple[Survey[DurableVersion], Marks]:
        """The survey and the marks.  During an outage, those of the last call or publication."""
        if self._listing is None:
            self.fence_files()  # for copy_history
            return self._list()
        with suppress(ObjectStoreError):
            briefly(self._list, None, _LISTING_S)
        return self._listing

    def _list(self) -> tuple[Survey[DurableVersion], Marks]:
        listing = self.survey(), self.marks()
        self._listing = listing
        return listing

    def published_keys(self) -> Collection[VersionKey]:
        """The generation and step of each manifest, from a single listing."""
        return self.remote.published_keys()

    def write_progress(self, step: int) -> int:
        """The bytes in the complete objects of ``step``."""
        sizes = self.remote.place.sizes()
        return sum(nbytes for name, nbytes in sizes.items() if f"/{step}/" in name)

    def stated(self, where: str) -> DurableVersion:
        """The checkpoint whose manifest has the URI ``where``; raises ``CorruptionError``."""
        fence, step = where.removesuffix(".json").split("/")[-2:]
        return self._version(self.remote.stated(int(fence), int(step)))

    def find(self, step: int | None = None) -> DurableVersion:
        """See :func:`find_version`."""
        return find_version(self.survey(), self.name, step)

    def opened(self, version: PublishedVersion) -> AbstractContextManager[Files]:
        """Every rank's object, or why it can't be used."""
        return self.remote.opened(version)

    def _version(self, found: RemoteVersion) -> DurableVersion:
        return BucketVersion(self._manifest(found), found.manifest, self)

    # ---- retention

    def sweep(
        self,
        policy: Retention,
        run_id: str,
        *,
        active: Collection[VersionKey] = (),
        withdrawn: Collection[VersionId] = (),
    ) -> tuple[Path, ...]:
        """See :meth:`RemoteStore.sweep`."""
        removed = self.remote.sweep(policy, run_id, active=active, withdrawn=withdrawn)
        self._list()
        return tuple(map(Path, removed))

    def remove(self, versions: Iterable[PublishedVersion]) -> None:
        """Delete checkpoints."""
        self.remote.remove(versions)

    def discard(self, through: VersionKey) -> None:
        """Delete the objects without a manifest, up to ``through``."""
        self.remote.discard(through)

    def pin(self, key: VersionKey, *, pinned: bool = True) -> None:
        """Exempt a checkpoint from retention, or undo that."""
        self.remote.pin(key, pinned=pinned)

    def pinned(self) -> frozenset[VersionKey]:
        """The checkpoints that are never deleted."""
        return self.remote.pinned()

    def marks(self) -> Marks:
        """The marks on the checkpoints."""
        return self.remote.marks()

    def add_marks(self, marks: Marks) -> None:
        """Merge ``marks`` into the stored ones."""
        self.remote.add_marks(marks)


def _with_small_chunks(plan: ImagePlan) -> ImagePlan:
    chunks = min(_CHUNKS_PER_SEGMENT * max(1, len(plan.segments)), _CHUNKS_MAX)
    units = max(1, plan.layout.data_bytes // chunks // _CHUNK_BYTES_MIN)
    return replace(plan, chunk_bytes=min(units * _CHUNK_BYTES_MIN, plan.chunk_bytes))


def _verified_segments(
    reader: ImageReader, stripes: Stripes | None, workers: Executor
) -> Iterator[memoryview]:
    """The bytes of each segment of the file, once the image's chunks match their digests."""
    chunk_bytes = reader.plan.chunk_bytes
    unverified = 0
    for segment in (stripes.plan if stripes else reader.plan).segments:
        if not segment.nbytes:
            yield memoryview(b"")
            continue
        start = stripes.sources[segment.offset] if stripes else segment.offset
        stop = start + segment.nbytes
        chunks = range(max(unverified, start // chunk_bytes), (stop - 1) // chunk_bytes + 1)
        list(workers.map(reader.verify_chunk, chunks))
        unverified = chunks.stop
        yield reader.data[start:stop]

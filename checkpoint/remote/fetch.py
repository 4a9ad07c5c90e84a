"""A version from an object store into the directory of durable files, as it was there before."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from ftrain.checkpoint.file_io.directory import explained, fresh_name, make_folders, put_once
from ftrain.checkpoint.file_io.files import LocalFile, NewFile, page_buffer, sync_folder
from ftrain.checkpoint.file_io.read_errors import exists
from ftrain.checkpoint.formats.header import PAGE_BYTES
from ftrain.checkpoint.formats.manifest import FenceFile, FileRecord, decode_manifest
from ftrain.checkpoint.formats.segment import HEADER, padded
from ftrain.checkpoint.formats.segment_reader import Scratch, SegmentReader
from ftrain.checkpoint.formats.segment_writer import RawCopy, plan_copy
from ftrain.checkpoint.remote.store import RemoteStore, RemoteVersion
from ftrain.checkpoint.remote.upload import object_name
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import CorruptionError, StateError

_CHUNK_BYTES_AT_ONCE = 128 << 20  # a large chunk is itself read with several requests


def fetch(
    store: RemoteStore,
    version: RemoteVersion,
    target: DurableStore,
    progress: Callable[[int], None] = lambda nbytes: None,
    fetched: Sequence[FileRecord] = (),
) -> Path:
    """Put ``version`` into ``target`` and publish it there, under the same fence and step.

    The files are what they were before they were uploaded, byte for byte.  Chunks are read side by
    side, each is compared with its digest; a file that is there and right is not read again.  The
    fences' records come along, so that the version is of the history there as well, and epochs go
    on from the highest.

    ``progress`` is told how many bytes more were read from the store; 0 while a file that is there
    already is compared.  ``fetched``: all files, if :func:`fetch_files` has put them there.

    Returns:
        The manifest's path in ``target``.

    Raises:
        CorruptionError: an object is missing or damaged.
        StateError: something else is published there.
        RunDirectoryError: no space, or the directory can't be written to.
        ObjectStoreError: the store does not give it.
    """
    ranks = range(version.world_size)
    _refuse_another(store, version, target, ranks)
    fetch_fences(store, target)
    files = fetched or [_fetch_file(store, version, rank, target, progress) for rank in ranks]
    manifest = version.manifest
    return target.publish(
        version.fence,
        version.version,
        manifest.run_id,
        manifest.topology,
        version.world_size,
        files,
        manifest.extra,
    )


def fetch_files(
    store: RemoteStore,
    version: RemoteVersion,
    target: DurableStore,
    ranks: Sequence[int],
    progress: Callable[[int], None],
) -> list[FileRecord]:
    """Put some ranks' files into ``target`` without publishing; raises as :func:`fetch`."""
    _refuse_another(store, version, target, ranks)
    return [_fetch_file(store, version, rank, target, progress) for rank in ranks]


def _refuse_another(
    store: RemoteStore, version: RemoteVersion, target: DurableStore, ranks: Sequence[int]
) -> None:
    """StateError if something else is published there: none of its files may be replaced."""
    try:
        there = decode_manifest(target.directory / f"{version.fence}/{version.step}.json")
    except FileNotFoundError, CorruptionError:
        return
    mine = {record.rank: record.digest for record in there.files}
    for rank in ranks:
        source = store.open(version, rank)
        try:
            same = mine.get(rank) == plan_copy(source).tail.digest
        finally:
            source.close()
        if not same or there.world_size != version.world_size:
            raise StateError(
                f"{target.directory} has another step {version.step} of generation "
                f"{version.fence}, of run {there.run_id}: use another run directory"
            )


def fetch_fences(store: RemoteStore, target: DurableStore) -> None:
    """Copy the fence records and the marks into ``target``; raises as :func:`fetch`."""
    target.add_marks(store.marks())
    store_fences(store.fence_files(), target)


def store_fences(records: Iterable[FenceFile], target: DurableStore) -> None:
    """Write the records into ``target`` as they are; raises ``RunDirectoryError``."""
    for record in records:
        folder = target.directory / str(record.fence)
        with explained(folder, 0):
            make_folders(folder)
            put_once(folder / "fence.json", record.encode())


def _fetch_file(
    store: RemoteStore,
    version: RemoteVersion,
    rank: int,
    target: DurableStore,
    progress: Callable[[int], None],
) -> FileRecord:
    source = store.open(version, rank)
    try:
        planned = plan_copy(source)
        path = target.directory / object_name(version.fence, version.step, rank)
        if not _is_right(path, planned, progress):
            _write(source, planned, path, store.place.limits.threads, progress)
    finally:
        source.close()
    return FileRecord(rank, planned.nbytes, planned.tail.digest)


def _is_right(path: Path, planned: RawCopy, progress: Callable[[int], None]) -> bool:
    """Whether the file is there already, every byte of it."""
    if not exists(path):
        return False
    try:
        file = LocalFile(path)
    except CorruptionError:
        return False
    try:
        SegmentReader(file, planned.tail.digest).verify(lambda nbytes: progress(0))
    except CorruptionError, StateError:
        return False
    finally:
        file.close()
    return True


def _write(
    source: SegmentReader,
    planned: RawCopy,
    path: Path,
    threads: int,
    progress: Callable[[int], None],
) -> None:
    local = threading.local()
    threads = min(threads, _CHUNK_BYTES_AT_ONCE // source.chunk_bytes)

    def copy_chunk(chunk: int) -> None:
        if not hasattr(local, "scratch"):
            local.scratch = Scratch()  # two chunks for each thread: that is all the memory it takes
        row = planned.rows[chunk]
        data = source.read(chunk, local.scratch)
        if row.raw % PAGE_BYTES:
            # Aligned, for a direct write.  A buffered one could share a 64 KiB page of the cache
            # with another thread's direct write, and overwrite that.
            aligned = page_buffer(padded(row.raw))
            aligned[: row.raw] = data
            data = aligned
        file.write_at(row.at, data)
        if stored := source.footer.chunks[chunk].stored:
            progress(stored)

    with explained(path.parent, planned.nbytes):
        make_folders(path.parent)
        fresh = fresh_name(path)
        try:
            with NewFile(fresh, planned.nbytes) as file:
                file.write_at(0, HEADER)
                with ThreadPoolExecutor(threads, "ftrain-fetch") as pool:
                    list(pool.map(copy_chunk, range(len(planned.rows))))
                file.write_at(planned.tail_at, planned.tail.content)
                file.sync()
            fresh.replace(path)
        finally:
            fresh.unlink(missing_ok=True)
        sync_folder(path.parent)

"""A rank's durable file as an object: compressed, streamed, and not sent again if it is there."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import msgspec

from ftrain.checkpoint.file_io.rate_limit import Pace
from ftrain.checkpoint.formats.header import ImageIdentity
from ftrain.checkpoint.formats.manifest import FileRecord, file_name, parse_manifest
from ftrain.checkpoint.formats.segment import TRAILER_BYTES, Footer, place_of_footer
from ftrain.checkpoint.formats.segment_reader import SegmentReader
from ftrain.checkpoint.formats.segment_writer import copy_segment
from ftrain.checkpoint.remote.pieces import PieceWriter, remove_later_pieces, stored_bytes
from ftrain.checkpoint.remote.place import Place, Write
from ftrain.checkpoint.remote.reading import RemoteFile
from ftrain.comms.errors import CorruptionError, StateError

_WRITE_BYTES = 1024 * 1024  # written, counted and paced at a time
_open_files = threading.Semaphore(8)  # of this process, because each buffers a few chunks


def object_name(fence: int, step: int, rank: int) -> str:
    """Name of a rank's object, relative to the place."""
    return f"{fence}/{step}/{file_name(rank)}"


def upload(
    place: Place,
    pace: Pace,
    fence: int,
    source: SegmentReader,
    progress: Callable[[int], None],
) -> FileRecord:
    """See :meth:`RemoteStore.upload`."""
    identity = source.identity
    name = object_name(fence, identity.version.step, identity.rank)
    there = _same_content(place, name, source)
    if there is not None:
        return there
    manifest = f"{fence}/{identity.version.step}.json"
    if place.size(manifest) is not None:
        if _is_named(place, manifest, identity.rank, name):
            raise StateError(
                f"{place.where(name)} is published with another content: nothing is written twice"
            )
        place.remove(manifest)  # it lost an object: what it names is copied again
    write = partial(copy_segment, source, compress=True)
    with _open_files:
        return stream_object(place, pace, fence, identity, write, progress)


def stream_object(
    place: Place,
    pace: Pace,
    fence: int,
    identity: ImageIdentity,
    write: Callable[[Write], tuple[str, int]],
    progress: Callable[[int], None] = lambda nbytes: None,
    *,
    retry: bool = True,
) -> FileRecord:
    """Upload the file that ``write`` produces, which returns the file's digest and size.

    With ``retry``, ``write`` may be called again, and must then produce the same bytes.
    Raises StateError if the checkpoint is published meanwhile.
    """
    name = object_name(fence, identity.version.step, identity.rank)
    manifest = f"{fence}/{identity.version.step}.json"

    def send(sink: Write, data: memoryview) -> None:
        for start in range(0, max(1, len(data)), _WRITE_BYTES):
            part = data[start : start + _WRITE_BYTES]
            pace.wait(len(part))
            sink(part)
            progress(len(part))

    def attempt() -> tuple[str, int]:
        with writer.attempt():
            written = write(writer.write)
            # Unlike size(), this has no retries of its own within the attempt.
            with suppress(FileNotFoundError), place.open_reading(manifest):
                raise StateError(f"{place.where(manifest)} was published by another node meanwhile")
            return written

    remove_later_pieces(place, name)
    writer = PieceWriter(place, name, send)
    if retry:
        what = f"uploading {place.where(name)}"
        digest, nbytes = place.again(what, attempt, writer.complete_bytes)
    else:
        digest, nbytes = attempt()
    record = FileRecord(identity.rank, nbytes, digest)
    require_object(place, name, record)
    return record


def require_object(place: Place, name: str, record: FileRecord) -> None:
    """Raise CorruptionError unless the object has ``record``'s size and footer.

    Its data are not read.  Raises ObjectStoreError if it can't be checked.
    """
    file = RemoteFile(place, name, record.nbytes)
    try:
        if file.nbytes != record.nbytes:
            raise CorruptionError(f"{file.where} has {file.nbytes} of {record.nbytes} bytes")
        trailer = memoryview(bytearray(TRAILER_BYTES))
        file.read_into(max(0, file.nbytes - TRAILER_BYTES), [trailer])
        _, _, digest = place_of_footer(bytes(trailer), file.nbytes, file.where)
    finally:
        file.close()
    if digest.hex() != record.digest:
        raise CorruptionError(f"{file.where} is not the file that was uploaded: upload it again")


def _is_named(place: Place, manifest: str, rank: int, name: str) -> bool:
    """Whether the object is there as the manifest says, as far as its size tells."""
    content = place.get(manifest)
    if content is None:
        return False
    try:
        found = parse_manifest(content, place.where(manifest))
    except CorruptionError:
        return False
    sizes = [record.nbytes for record in found.files if record.rank == rank]
    return any(stored_bytes(name, nbytes, place.size) == nbytes for nbytes in sizes)


def _same_content(place: Place, name: str, source: SegmentReader) -> FileRecord | None:
    """The record of an object that has what ``source`` has, however it is encoded.

    Its footer lies at its end: an upload that was cut off has none.
    """
    if place.size(name) is None:
        return None
    try:
        file = RemoteFile(place, name)
    except CorruptionError:  # gone just now
        return None
    try:
        there = SegmentReader(file)
    except CorruptionError, StateError:
        return None
    finally:
        file.close()
    if content_of(there.footer) != content_of(source.footer):
        return None
    return FileRecord(source.identity.rank, there.nbytes, there.digest)


def content_of(footer: Footer) -> tuple[Footer, list[tuple[int, str]]]:
    """What a footer says about the file's content, apart from how it is stored."""
    chunks = [(chunk.raw, chunk.xxh3) for chunk in footer.chunks]
    return msgspec.structs.replace(footer, chunks=[]), chunks

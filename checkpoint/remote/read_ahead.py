"""Downloads the ranges that a restore is about to read, several at a time."""

from __future__ import annotations

import fcntl
import os
import shutil
import threading
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from ftrain.checkpoint.file_io.files import ReadableFile, Seen, unseen
from ftrain.checkpoint.formats.segment import padded
from ftrain.checkpoint.formats.segment_reader import ReadsAhead, SegmentReader
from ftrain.checkpoint.scatter import copy_bytes

_REQUEST_BYTES = 8 << 20
_REQUESTS_AHEAD = 12
# The cache leaves this share of the disk free.
_FREE_SHARE_MIN = 0.1


@dataclass(slots=True)
class _Request:
    """Neighbouring chunks that are downloaded together."""

    start: int
    stop: int
    unread_chunks: int = 1
    content: Future[bytearray] | None = None


class ReadAheadFile:
    """A remote ``file`` that serves the expected ranges from a few large requests.

    Ranks that name the same ``cache`` folder download a range only once.
    """

    def __init__(self, file: ReadableFile, cache: Path | None = None) -> None:
        self.where = file.where
        self.nbytes = file.nbytes
        self._file = file
        self._cache = cache
        self._lock = threading.Lock()
        self._requests: list[_Request] = []
        self._started = 0
        self._pool: ThreadPoolExecutor | None = None

    def expect(self, ranges: Iterable[tuple[int, int]]) -> None:
        """These ``(start, stop)`` ranges will be read next, once each, and about in this order."""
        requests: list[_Request] = []
        for start, stop in ranges:
            last = requests[-1] if requests else None
            if last and start == padded(last.stop) and stop - last.start <= _REQUEST_BYTES:
                last.stop = stop
                last.unread_chunks += 1
            else:
                requests.append(_Request(start, stop))
        with self._lock:
            self._requests = requests
            self._started = 0

    def read_into(self, offset: int, parts: Sequence[memoryview], seen: Seen = unseen) -> None:
        """See :class:`~ftrain.checkpoint.file_io.files.ReadableFile`."""
        found = self._take(offset, offset + sum(map(len, parts)))
        if found is None:
            self._file.read_into(offset, parts, seen)
            return
        start, content = found
        rest = memoryview(content.result())[offset - start :]
        for part in parts:
            copy_bytes(part, rest[: len(part)])
            seen(part)
            rest = rest[len(part) :]

    def close(self) -> None:
        """Cancel the requests that have not begun."""
        if self._pool is not None:
            self._pool.shutdown(cancel_futures=True)
        self._file.close()

    def _take(self, start: int, stop: int) -> tuple[int, Future[bytearray]] | None:
        """The offset and content of the request that has this range, if one was planned."""
        with self._lock:
            number = bisect_right(self._requests, start, key=lambda one: one.start) - 1
            if number < 0 or stop > self._requests[number].stop:
                return None
            self._start_requests(number + _REQUESTS_AHEAD)
            request = self._requests[number]
            content = request.content
            request.unread_chunks -= 1
            if request.unread_chunks <= 0:
                request.content = None
            return None if content is None else (request.start, content)

    def _start_requests(self, count: int) -> None:
        for request in self._requests[self._started : count]:
            self._pool = self._pool or ThreadPoolExecutor(_REQUESTS_AHEAD, "ftrain-download")
            request.content = self._pool.submit(self._download, request.start, request.stop)
            self._started += 1
        # A restore may open hundreds of files, so the threads end with the last request.
        if self._pool is not None and self._started == len(self._requests):
            self._pool.shutdown(wait=False)
            self._pool = None

    def _download(self, start: int, stop: int) -> bytearray:
        content = bytearray(stop - start)
        download = partial(self._file.read_into, start, [memoryview(content)])
        if self._cache is None:
            download()
        else:
            _once_per_host(self._cache / f"{start}-{stop}", content, download)
        return content


class ObjectReader(SegmentReader, ReadsAhead):
    """A rank's file of a checkpoint in an object store."""

    _file: ReadAheadFile

    def announce(self, chunks: Sequence[int]) -> None:
        """See :class:`ReadsAhead`."""
        rows = (self.footer.chunks[chunk] for chunk in chunks)
        self._file.expect((row.at, row.at + row.stored) for row in rows)


def _once_per_host(path: Path, content: bytearray, download: Callable[[], None]) -> None:
    """Fill ``content`` from ``path``, or else download it and leave it there.

    A disk that fails or is full only makes each rank download the range itself.
    """
    fd = -1
    with ExitStack() as stack:
        with suppress(OSError):
            path.parent.mkdir(parents=True, exist_ok=True)
            fd = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
            stack.callback(os.close, fd)
            fcntl.flock(fd, fcntl.LOCK_EX)
            if os.preadv(fd, [content], 0) == len(content):
                return
        download()
        with suppress(OSError):
            usage = shutil.disk_usage(path.parent)
            if usage.free > _FREE_SHARE_MIN * usage.total:
                os.pwrite(fd, content, 0)

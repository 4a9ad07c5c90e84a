"""The files of one checkpoint, each opened when a reader first asks for it."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path

from ftrain.checkpoint.file_io.files import LocalFile, ReadableFile, Seen, unseen
from ftrain.checkpoint.formats.file_index import FileIndex
from ftrain.checkpoint.formats.manifest import DurableVersion
from ftrain.checkpoint.formats.segment_reader import SegmentReader
from ftrain.comms.errors import CorruptionError

_DESCRIPTORS_MAX = 128  # striped state has a file on every node, which may be thousands


class LazyFiles:
    """Opens and remembers a checkpoint's files; :meth:`close` closes them."""

    def __init__(
        self, version: DurableVersion, opener: Callable[[Path], ReadableFile] = LocalFile
    ) -> None:
        self.version = version
        self.opened: dict[int, SegmentReader | CorruptionError] = {}  # by rank
        self._descriptors = _Descriptors(opener)

    @cached_property
    def index(self) -> FileIndex | None:
        """The manifest's index; None without one, as in format 2.  Raises ``CorruptionError``."""
        version, text = self.version, self.version.manifest.index
        if not isinstance(text, str):
            return None
        return FileIndex(text, version.world_size, version.where)

    def get(self, rank: int) -> SegmentReader | CorruptionError:
        """A rank's file, or why it can't be used; raises as ``DurableVersion.open`` otherwise."""
        if rank not in self.opened:
            try:
                found = self.version.open(rank, lambda path: _File(path, self._descriptors))
                self.opened[rank] = found
            except CorruptionError as error:
                self.opened[rank] = error
        return self.opened[rank]

    def representatives(self, *, small: bool = False) -> list[int]:
        """The first readable rank of each group of ``FileIndex.alike``, or else the group's first.

        Without an index: all ranks.
        """
        if self.index is None:
            return list(range(self.version.world_size))
        return sorted(
            next((rank for rank in group if isinstance(self.get(rank), SegmentReader)), group[0])
            for group in self.index.alike(small=small)
        )

    def close(self) -> None:
        """Close all files."""
        for file in self.opened.values():
            if isinstance(file, SegmentReader):
                file.close()
        self._descriptors.close_unused(0)


class _Descriptors:
    """Keeps the most recently used files open."""

    def __init__(self, opener: Callable[[Path], ReadableFile]) -> None:
        self._opener = opener
        self._lock = threading.RLock()
        self._open: dict[Path, ReadableFile] = {}  # the least recently used first
        self._users: Counter[Path] = Counter()

    @contextmanager
    def using(self, path: Path) -> Iterator[ReadableFile]:
        with self._lock:
            file = self._open.pop(path) if path in self._open else self._opener(path)
            self._open[path] = file
            self._users[path] += 1
            self.close_unused(_DESCRIPTORS_MAX)
        try:
            yield file
        finally:
            with self._lock:
                self._users[path] -= 1

    def close_unused(self, kept: int) -> None:
        with self._lock:
            for path in list(self._open)[: max(0, len(self._open) - kept)]:
                if not self._users[path]:
                    self._open.pop(path).close()


class _File:
    """A file that is opened again if its descriptor was closed."""

    def __init__(self, path: Path, descriptors: _Descriptors) -> None:
        self._path = path
        self._descriptors = descriptors
        with descriptors.using(path) as file:
            self.where, self.nbytes = file.where, file.nbytes

    def read_into(self, offset: int, parts: Sequence[memoryview], seen: Seen = unseen) -> None:
        """See :class:`~ftrain.checkpoint.file_io.files.ReadableFile`."""
        with self._descriptors.using(self._path) as file:
            file.read_into(offset, parts, seen)

    def close(self) -> None:
        """The descriptor is closed with the others."""

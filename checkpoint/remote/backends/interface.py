"""What ``Place`` needs of a backend."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

from ftrain.checkpoint.formats.manifest import MANIFEST_BYTES_MAX
from ftrain.comms.errors import CorruptionError, ObjectStoreError

_T = TypeVar("_T")
Write = Callable[[memoryview | bytes], object]
HIDDEN_SUFFIX = ".ftrain-tmp"  # of locks and probes, which listings leave out


@dataclass(frozen=True, slots=True)
class Tagged:
    """One version of a small object.  Equal contents may have equal tags."""

    content: bytes
    tag: str
    modified_s: float  # by the store's clock; buckets give whole seconds


class ConditionsUnsupportedError(ObjectStoreError):
    """The store rejects conditional writes."""

    transient = False


def require_small(where: str, nbytes: int) -> None:
    """Raise CorruptionError for an object that is too large to read into memory."""
    if nbytes > MANIFEST_BYTES_MAX:
        raise CorruptionError(f"{where} has {nbytes} bytes: no manifest")


@dataclass(frozen=True, slots=True)
class OpenObject:
    """An object that is open for ranged reads, with the methods of a pyarrow file."""

    nbytes: int
    read_at: Callable[[int, int], Any]  # from a length and an offset to a buffer
    close: Callable[[], None] = lambda: None

    def size(self) -> int:
        """The object's size when it was opened."""
        return self.nbytes

    def __enter__(self) -> OpenObject:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class Backend(Protocol):
    """One attempt at each operation; thread-safe.  Failures are OSErrors."""

    lacks_credentials: bool  # none were found, so its requests are anonymous

    def sizes(self, folder: str) -> dict[str, int]:
        """The sizes of the objects below ``folder`` ("" for all), by relative name."""

    def size(self, name: str) -> int:
        """An object's size; raises FileNotFoundError."""

    def get(self, name: str) -> Tagged:
        """A small object; raises FileNotFoundError."""

    def open(self, name: str) -> OpenObject:
        """Open an object for reading; raises FileNotFoundError."""

    def in_turn(self, name: str, write: Callable[[], _T]) -> _T:
        """Call ``write``, which changes ``name``, once the store allows that."""

    def put(self, name: str, content: bytes) -> str:
        """Write a small object, and return its tag."""

    def put_if(self, name: str, content: bytes, tag: str | None) -> str | None:
        """Send one conditional write; may raise :class:`ConditionsUnsupportedError`."""

    def writing(self, name: str) -> AbstractContextManager[Write]:
        """Write an object, which appears only if the block ends without an exception."""

    def remove(self, name: str) -> None:
        """Remove an object, if it exists."""

    def remove_folder(self, folder: str) -> None:
        """Remove everything below ``folder``."""

    def find_region(self) -> bool:
        """Switch to the bucket's own region; False if that is unknown."""

    def close(self) -> None:
        """Drop the connections and credentials.  The next operation gets new ones."""

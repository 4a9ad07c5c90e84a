"""The operations of an object store on the names under one URI, with retries."""

from __future__ import annotations

import secrets
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from typing import TypeVar
from urllib.parse import urlsplit

from ftrain.checkpoint.remote.backends.interface import (
    HIDDEN_SUFFIX,
    Backend,
    ConditionsUnsupportedError,
    OpenObject,
    Tagged,
    Write,
)
from ftrain.checkpoint.remote.backends.spacing import WriteSpacing
from ftrain.checkpoint.remote.credentials import with_renewal_advice, without_credentials
from ftrain.checkpoint.remote.filesystems import CLOUDS, place_name
from ftrain.checkpoint.remote.protocol.limits import Limits
from ftrain.checkpoint.remote.trouble import (
    NoCredentialsError,
    Retrying,
    WrongRegionError,
    explained,
)
from ftrain.comms.errors import ObjectStoreError, StoreRefusedError

__all__ = ["Place", "Tagged", "Write"]

_A = TypeVar("_A")
_B = TypeVar("_B")


def _silent(text: str) -> None:
    """Ignore a message."""


class Place:
    """Objects under a URI; thread-safe.  Names are relative to it, with slashes.

    ``tell`` gets a message for each attempt that failed and is made again.  All operations raise
    :class:`ObjectStoreError` after their last attempt, and ConfigError for an invalid URI.
    The limits on connections and memory hold for each instance, so a process should share one.
    A forked child must make its own.
    """

    def __init__(
        self, uri: str, limits: Limits | None = None, tell: Callable[[str], None] = _silent
    ) -> None:
        self.name = place_name(uri)
        self.limits = limits or Limits()
        self.read_slots = threading.BoundedSemaphore(self.limits.threads)  # one per ranged read
        self.spacing = WriteSpacing()
        self._uri = uri
        self._is_bucket = urlsplit(uri).scheme in CLOUDS
        self._opened: Backend | None = None
        self._lock = threading.Lock()
        self._enforces: bool | None = None  # until the probe has run
        self._retrying = Retrying(self.limits, tell)

    def where(self, name: str) -> str:
        """An object in a message."""
        return f"{self.name}/{name}"

    def again(
        self, what: str, action: Callable[[], _A], progress: Callable[[], int] = lambda: 0
    ) -> _A:
        """What ``action`` returns in one of several attempts.

        A refused attempt is repeated with a new client, which reads the credentials again.  A long
        action may outlive several renewals, if its ``progress`` has grown in between.
        """

        def attempt() -> _A:
            refused_at = None
            while True:
                try:
                    return self._in_region(action)
                except StoreRefusedError as error:
                    self.close()
                    if self._lacks_credentials(error):
                        raise without_credentials(self._uri, error) from error.__cause__
                    if refused_at == progress() or isinstance(error, NoCredentialsError):
                        raise with_renewal_advice(self._uri, error) from error.__cause__
                    refused_at = progress()

        return self._retrying.run(what, attempt)

    @property
    def object_bytes_max(self) -> int | None:
        """The size at which a file is split into several objects; None: never."""
        return self.limits.object_bytes_max if self._is_bucket else None

    def side_by_side(self, action: Callable[[_A], _B], values: Iterable[_A]) -> list[_B]:
        """What ``action`` returns for each of the values, several at a time."""
        with ThreadPoolExecutor(self.limits.threads, "ftrain-store") as pool:
            return list(pool.map(action, values))

    def sizes(self) -> dict[str, int]:
        """Every object, with its size."""
        return self.again(f"listing {self.name}", lambda: self._sizes(""))

    def names_in(self, name: str) -> frozenset[str]:
        """The names of the objects under ``name/``, without that prefix."""
        return frozenset(self.again(f"listing {self.where(name)}", lambda: self._sizes(name)))

    def size(self, name: str) -> int | None:
        """An object's size; None when there is none."""
        what = f"looking for {self.where(name)}"
        return self.again(what, lambda: _unless_missing(self._backend.size, name))

    def get(self, name: str) -> bytes | None:
        """A small object's content; None when there is none."""
        found = self.get_tagged(name)
        return None if found is None else found.content

    def get_tagged(self, name: str) -> Tagged | None:
        """A small object with its tag for :meth:`put_if`; None when there is none."""
        return self.again(f"reading {self.where(name)}", lambda: self._get(name))

    def put(self, name: str, content: bytes) -> None:
        """Create or replace a small object."""
        write = partial(self._in_turn, name, lambda: self._backend.put(name, content))
        self.again(f"writing {self.where(name)}", write)

    def put_if(self, name: str, content: bytes, tag: str | None) -> str | None:
        """Replace a small object if it still has ``tag``, or with None create it if it is missing.

        Returns the new tag, or None if the condition failed.  After a lost response, the write
        counts as done if the object has ``content``, so competing writers need distinct contents.
        It gives None if another writer has already replaced it.

        Where the store does not enforce conditions, this reads, compares and writes.
        """

        def has_tag(found: Tagged | None) -> bool:
            return (None if found is None else found.tag) == tag

        def write() -> str | None:
            if (not self._enforces or self.spacing.is_on) and not has_tag(self._get(name)):
                return None
            if self._enforces is None:
                with suppress(ConditionsUnsupportedError):
                    return self._backend.put_if(name, content, tag)
            elif self._enforces:
                return self._backend.put_if(name, content, tag)
            return self._backend.put(name, content)

        was_probed = self._enforces is not None
        written = self._conditionally(name, content, write)
        # Some stores, such as Ceph, refuse a condition that holds.  Each process has to find out.
        is_suspect = written is None and not was_probed and has_tag(self.get_tagged(name))
        if is_suspect and not self.enforces_conditions():
            return self._conditionally(name, content, write)
        return written

    def enforces_conditions(self) -> bool:
        """Whether :meth:`put_if` is atomic here.  The first call tests it on temporary objects.

        That also finds out anew whether the store limits how often an object is written.
        """
        if self._enforces is None:
            self.spacing.begin_probe()
            created: dict[str, str | None] = {}
            try:
                self._enforces = self._probe(created)
            except ConditionsUnsupportedError:
                self._enforces = False
            for name in created:
                with suppress(ObjectStoreError):  # a leftover does no harm
                    self.remove(name)
        return self._enforces

    def open_reading(self, name: str) -> OpenObject:
        """Open an object for ranged reads, in one attempt; FileNotFoundError when there is none."""
        return self._backend.open(name)

    @contextmanager
    def writing(self, name: str) -> Iterator[Write]:
        """Write an object in order, in one attempt; :meth:`again` can repeat the block.

        A buffer may be reused as soon as its write returns.  The object appears when the block
        ends, and never after an exception in it.  Use ``PieceWriter`` above ``object_bytes_max``.
        """
        with explained(self.name), self._backend.writing(name) as write:
            yield write

    def remove(self, name: str) -> None:
        """Remove an object, if it is there."""
        remove = partial(self._in_turn, name, lambda: self._backend.remove(name))
        self.again(f"removing {self.where(name)}", remove)

    def remove_folder(self, name: str) -> None:
        """Remove every object whose name begins with ``name`` and a slash."""
        self.again(f"removing {self.where(name)}", lambda: self._backend.remove_folder(name))

    def close(self) -> None:
        """Let go of its connections; the next operation makes new ones."""
        if self._opened is not None:
            self._opened.close()

    @property
    def _backend(self) -> Backend:
        # Imported late: both libraries start threads, which the fork server must not have.
        with self._lock:
            if self._opened is None:
                if self._is_bucket:
                    from ftrain.checkpoint.remote.backends.bucket import Bucket

                    self._opened = Bucket(self._uri, self.limits, self.spacing)
                else:
                    from ftrain.checkpoint.remote.backends.folders import Folders

                    self._opened = Folders(self._uri, self.limits)
            return self._opened

    def _in_region(self, action: Callable[[], _A]) -> _A:
        try:
            with explained(self.name):
                return action()
        except WrongRegionError:
            with explained(self.name):
                if not self._backend.find_region():
                    raise
                return action()

    def _lacks_credentials(self, error: StoreRefusedError) -> bool:
        is_anonymous = self._opened is not None and self._opened.lacks_credentials
        return is_anonymous and not isinstance(error, NoCredentialsError)

    def _in_turn(self, name: str, write: Callable[[], _A]) -> _A:
        return self._backend.in_turn(name, write)

    def _sizes(self, folder: str) -> dict[str, int]:
        found = self._backend.sizes(folder)
        return {name: nbytes for name, nbytes in found.items() if HIDDEN_SUFFIX not in name}

    def _get(self, name: str) -> Tagged | None:
        return _unless_missing(self._backend.get, name)

    def _conditionally(
        self, name: str, content: bytes, write: Callable[[], str | None]
    ) -> str | None:
        """Retry a conditional write, whose condition an earlier attempt may itself have broken."""
        attempts = 0

        def attempt() -> str | None:
            nonlocal attempts
            attempts += 1
            tag = self._in_turn(name, write)
            if tag is None and attempts > 1:
                found = self._get(name)
                if found is not None and found.content == content:
                    return found.tag
            return tag

        return self.again(f"writing {self.where(name)}", attempt)

    def _probe(self, created: dict[str, str | None]) -> bool:
        """Each condition has an object of its own, so that waits between writes overlap."""

        def put_if(name: str, content: bytes, tag: str | None) -> str | None:
            return self._conditionally(
                name, content, lambda: self._backend.put_if(name, content, tag)
            )

        names = [f"probe-{secrets.token_hex(8)}{HIDDEN_SUFFIX}" for _ in range(3)]
        for name in names:
            created[name] = put_if(name, name.encode(), None)
        first, second, third = names
        return (
            None not in created.values()
            and put_if(first, b"created twice", None) is None
            and put_if(second, b"replaced", created[second]) is not None
            and put_if(third, b"replaced with a wrong tag", created[second]) is None
        )


def _unless_missing[A](read: Callable[[str], A], name: str) -> A | None:
    try:
        return read(name)
    except FileNotFoundError:
        return None

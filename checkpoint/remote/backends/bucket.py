"""Objects in a bucket of S3, GCS or Azure, through obstore."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, suppress
from datetime import timedelta
from enum import Enum, auto
from functools import partial
from http import HTTPStatus
from typing import Any, TypeVar
from urllib.parse import quote, unquote, urlsplit

from ftrain.checkpoint.remote.backends import azure, gcs, plain_http, s3
from ftrain.checkpoint.remote.backends.interface import (
    ConditionsUnsupportedError,
    OpenObject,
    Tagged,
    Write,
    require_small,
)
from ftrain.checkpoint.remote.backends.library import obstore
from ftrain.checkpoint.remote.backends.multipart import PART_BYTES, PartPool
from ftrain.checkpoint.remote.backends.options import StoreSettings
from ftrain.checkpoint.remote.backends.responses import RequestError, parsed_errors
from ftrain.checkpoint.remote.backends.spacing import WriteSpacing
from ftrain.checkpoint.remote.filesystems import CLOUDS, place_name
from ftrain.checkpoint.remote.protocol.limits import Limits
from ftrain.comms.errors import ConfigError, ObjectStoreError

_T = TypeVar("_T")
_RETRIES = 2  # of one request; Place also retries the whole operation
_PART_RETRIES = 1000  # their time ends them
_TURNS = 3  # of a write that is refused with HTTP status 429
_TIMEOUTS_PER_RESPONSE = 40  # ends a response that only trickles
_IDLE_CONNECTION = timedelta(seconds=15)  # closed before servers do it
_URL_LIFETIME = timedelta(minutes=15)  # the clock skew that S3 allows
_CONDITION_FAILED = (HTTPStatus.PRECONDITION_FAILED, HTTPStatus.NOT_MODIFIED)
_CONDITION_REJECTED = ("NotImplemented", "InvalidArgument", "InvalidRequest", "UnsupportedHeader")


class _Retries(Enum):
    """How obstore repeats a request."""

    NEVER = auto()
    BRIEFLY = auto()
    AS_A_PART = auto()


class Bucket:
    """The ``Backend`` for buckets.  A tag is the ETag, or on GCS the generation."""

    def __init__(self, uri: str, limits: Limits, spacing: WriteSpacing) -> None:
        self.lacks_credentials = False
        parts = urlsplit(uri)
        self._uri = uri
        self._name = place_name(uri)
        self._limits = limits
        self._cloud = CLOUDS[parts.scheme]
        self._tag_field = "version" if self._cloud == "gcs" else "e_tag"
        self._prefix = unquote(parts.path).strip("/")
        bad_folders = self._prefix and {"", ".", ".."} & set(self._prefix.split("/"))
        if bad_folders or any(c.isascii() and not c.isprintable() for c in self._prefix):
            raise ConfigError(
                f"{self._name!r} has '//', '.', '..' or a control character in its path: remove it"
            )
        self._parts = PartPool(limits)
        self._spacing = spacing
        self._lock = threading.RLock()
        self._region = ""  # as the server has named it
        self._plain_ranges = False  # obstore has rejected this server's ranges
        self._settings: StoreSettings | None = None
        self._stores: dict[_Retries, Any] = {}

    def sizes(self, folder: str) -> dict[str, int]:
        """List the objects below ``folder``."""
        key = self._key(folder)
        with parsed_errors():
            listed = obstore().list(self._store(), key or None).collect()
        found = {meta["path"][len(key) :].lstrip("/"): meta["size"] for meta in listed}
        # Earlier releases left empty "FENCE/STEP/" markers, which obstore lists without the slash.
        folders = {"", *(name.rpartition("/")[0] for name in found)}
        return {
            name: nbytes
            for name, nbytes in found.items()
            if nbytes or not (name in folders or name.rpartition("/")[2].isdigit())
        }

    def size(self, name: str) -> int:
        """An object's size."""
        return int(self._read(obstore().head, name)["size"])

    def get(self, name: str) -> Tagged:
        """Read a small object with one request."""
        result = self._read(obstore().get, name)
        meta = result.meta
        require_small(f"{self._name}/{name}", meta["size"])
        with parsed_errors():
            content = bytes(result.bytes())
        return Tagged(content, self._tag(meta), meta["last_modified"].timestamp())

    def open(self, name: str) -> OpenObject:
        """Open an object.  Each read uses the credentials of its own time."""

        def read_at(nbytes: int, offset: int) -> Any:
            if not nbytes:
                return b""
            try:
                return self._read(partial(self._get_range, offset, nbytes), name)
            except RequestError as error:
                if error.status != HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
                    raise
                return b""

        return OpenObject(self.size(name), read_at)

    def in_turn(self, name: str, write: Callable[[], _T]) -> _T:
        """Call ``write`` a second after the object's last write, if the store demands that."""

        def look() -> tuple[str, float] | None:
            with suppress(FileNotFoundError):
                meta = self._read(obstore().head, name)
                return self._tag(meta), meta["last_modified"].timestamp()
            return None

        def when_allowed() -> _T:
            self._spacing.wait(name, look)
            return write()

        self._current_settings()  # they say whether the store is known for the limit
        for _ in range(_TURNS - 1):
            try:
                return when_allowed()
            except RequestError as error:
                if error.status != HTTPStatus.TOO_MANY_REQUESTS:
                    raise
            self._spacing.refused(name, look)
        return when_allowed()

    def put(self, name: str, content: bytes | memoryview) -> str:
        """Write a small object with one request."""
        with parsed_errors():
            result = obstore().put(self._writer(), self._key(name), content, use_multipart=False)
        return self._written(name, result)

    def put_if(self, name: str, content: bytes, tag: str | None) -> str | None:
        """Write conditionally.  A retry inside obstore would hide that a response was lost."""
        mode: Any = "create" if tag is None else {self._tag_field: tag}
        store = self._store(_Retries.NEVER)
        try:
            with parsed_errors():
                result = obstore().put(store, self._key(name), content, mode=mode)
        except RequestError as error:
            # S3's own 409 is no verdict: it means that another write was in progress.
            if error.status in _CONDITION_FAILED or error.code == "BlobAlreadyExists":
                self._spacing.note(name, None)
                return None
            if tag is not None and isinstance(error, FileNotFoundError):
                return None
            if error.status == HTTPStatus.NOT_IMPLEMENTED or error.code in _CONDITION_REJECTED:
                message = f"{self._name} rejects conditional writes ({error})"
                raise ConditionsUnsupportedError(message) from error
            raise
        return self._written(name, result)

    def writing(self, name: str) -> AbstractContextManager[Write]:
        """Upload an object in parallel parts."""

        def check_server() -> None:
            with suppress(FileNotFoundError):
                self.size(name)

        return self._parts.writing(partial(self._upload, name), check_server)

    def remove(self, name: str) -> None:
        """Remove an object."""
        with suppress(FileNotFoundError), parsed_errors():
            obstore().delete(self._writer(), self._key(name))
        self._spacing.note(name, None)

    def remove_folder(self, folder: str) -> None:
        """Remove the objects below ``folder``, several at a time."""
        names = [f"{folder}/{name}" for name in self.sizes(folder)]
        with ThreadPoolExecutor(self._limits.threads, "ftrain-store") as pool:
            list(pool.map(lambda name: self.in_turn(name, partial(self.remove, name)), names))

    def find_region(self) -> bool:
        """Ask S3 for the bucket's region, unless it has already named it."""
        with self._lock:
            if self._cloud == "s3" and not self._region:
                timeout_s = self._limits.request_timeout_s
                self._region = plain_http.ask_region(self._current_settings(), timeout_s)
                self.close()
            return bool(self._region)

    def close(self) -> None:
        """Drop the clients.  Requests in flight keep theirs."""
        with self._lock:
            self._settings = None
            self._stores = {}

    def _key(self, name: str) -> str:
        return f"{self._prefix}/{name}".strip("/")

    def _tag(self, meta: Mapping[str, Any]) -> str:
        return str(meta[self._tag_field] or meta["e_tag"] or "")

    def _written(self, name: str, result: Mapping[str, Any]) -> str:
        tag = self._tag(result)
        self._spacing.note(name, tag)
        return tag

    def _read(self, request: Callable[[Any, str], _T], name: str) -> _T:
        return self._parts.despite_throttling(partial(self._read_once, request, name))

    def _read_once(self, request: Callable[[Any, str], _T], name: str) -> _T:
        """Send a GET or HEAD request.

        With credentials for a prefix, S3 refuses those for a missing object, and a refused HEAD
        gives no reason.  A listing shows that the object is missing, or fails with the reason.
        """
        key = self._key(name)
        try:
            with parsed_errors():
                return request(self._store(), key)
        except RequestError as error:
            refused = error.status in (HTTPStatus.BAD_REQUEST, HTTPStatus.FORBIDDEN)
            if not refused or error.code not in ("", "AccessDenied"):
                raise
        with parsed_errors():
            listed = obstore().list_with_delimiter(self._store(), key.rpartition("/")[0] or None)
            if any(meta["path"] == key for meta in listed["objects"]):
                return request(self._store(), key)  # the object, or the client, may be new
        raise FileNotFoundError(name)

    def _get_range(self, offset: int, nbytes: int, store: Any, key: str) -> Any:
        if not self._plain_ranges:
            try:
                return obstore().get_range(store, key, start=offset, length=nbytes)
            except obstore().exceptions.BaseError as error:
                if self._cloud != "s3" or "Received non-partial response" not in str(error):
                    raise
                self._plain_ranges = True
        settings = self._current_settings()
        if settings.credential_provider is None:
            url = f"{settings.endpoint}/{quote(key)}"
        else:
            url = obstore().sign(store, "GET", key, _URL_LIFETIME)
        return plain_http.read_range(settings, url, offset, nbytes, self._limits.request_timeout_s)

    def _upload(self, name: str, content: memoryview | Iterator[memoryview]) -> None:
        if isinstance(content, memoryview):
            put = partial(self.put, name, content)
            self._parts.despite_throttling(partial(self.in_turn, name, put))
            return
        try:
            with parsed_errors():
                obstore().put(
                    self._store(_Retries.AS_A_PART),
                    self._key(name),
                    content,
                    chunk_size=PART_BYTES,
                    max_concurrency=self._limits.threads,
                )
        except RequestError as error:
            # A failed abort hides the error that caused it, which may well be transient.
            if (error.method, error.code) != ("DELETE", "AccessDenied"):
                raise
            self.close()
            raise ObjectStoreError(
                f"an upload to {self._name} failed, and aborting it was refused: allow"
                " s3:AbortMultipartUpload to see the reason and to free the parts"
            ) from error

    def _current_settings(self) -> StoreSettings:
        with self._lock:
            if self._settings is None:
                if self._cloud == "s3":
                    self._settings = s3.settings(self._uri, self._limits, self._region)
                    self.lacks_credentials = self._settings.credential_provider is None
                elif self._cloud == "gcs":
                    self._settings = gcs.settings(self._uri, self._limits)
                else:
                    self._settings = azure.settings(self._uri)
                self._spacing.known = self._settings.limits_writes
            return self._settings

    def _writer(self) -> Any:
        """The client for a small write.  obstore's own retries would come within the second."""
        return self._store(_Retries.NEVER if self._spacing.is_on else _Retries.BRIEFLY)

    def _store(self, retries: _Retries = _Retries.BRIEFLY) -> Any:
        with self._lock:
            if retries not in self._stores:
                self._stores[retries] = self._new_store(self._current_settings(), retries)
            return self._stores[retries]

    def _new_store(self, settings: StoreSettings, retries: _Retries) -> Any:
        timeout = timedelta(seconds=self._limits.request_timeout_s)
        client_options = {
            "allow_http": settings.endpoint.startswith("http:"),
            "connect_timeout": timedelta(seconds=self._limits.connect_timeout_s),
            "read_timeout": timeout,
            "timeout": _TIMEOUTS_PER_RESPONSE * timeout,
            "pool_idle_timeout": _IDLE_CONNECTION,
        }
        retry_config: dict[str, Any] = {"max_retries": 0 if retries is _Retries.NEVER else _RETRIES}
        if retries is _Retries.AS_A_PART:
            pause = timedelta(seconds=self._parts.resend_pause_s)
            retry_config = {
                "max_retries": _PART_RETRIES,
                "retry_timeout": timedelta(seconds=self._parts.resend_s_max),
                "backoff": {"init_backoff": pause, "max_backoff": 4 * pause, "base": 2},
            }
        if settings.retry_timeout_s is not None:
            retry_config["retry_timeout"] = timedelta(seconds=settings.retry_timeout_s)
        try:
            return getattr(obstore()._store, settings.store_class)(
                config=settings.config,
                client_options=client_options | settings.client_options,
                retry_config=retry_config,
                credential_provider=settings.credential_provider,
            )
        except (obstore().exceptions.BaseError, ValueError) as error:
            reason = str(error).partition("\n")[0]
            raise ConfigError(
                f"{self._name} can't be opened ({reason}): check the URI and the cloud's"
                " environment variables"
            ) from None

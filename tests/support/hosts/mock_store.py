"""An S3 on loopback and in memory, whose switches make it behave like other common stores.

The behaviours come from the stores' manuals and from public reports, not from real stores.
It checks no signatures, and has one bucket, ``bucket``. It also serves GCS's XML API.
"""

from __future__ import annotations

import hashlib
import itertools
import ssl
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit


@dataclass
class Request:
    method: str
    key: str
    query: dict[str, str]
    headers: object
    body: bytes

    @property
    def is_part(self) -> bool:
        return "partNumber" in self.query

    @property
    def changes_object(self) -> bool:
        if "uploadId" in self.query:
            return self.method == "POST"
        return self.method in ("PUT", "DELETE")


@dataclass
class Stored:
    content: bytes
    tag: str
    modified_s: float


def refusal(status: int, code: str, details: str = "") -> tuple[int, str]:
    more = f"<Details>{details}</Details>" if details else ""
    return status, f"<Error><Code>{code}</Code><Message>No.</Message>{more}</Error>"


@dataclass
class MockStore:
    """The switches, which a test may change at any time, and then the store's contents."""

    # "enforced"; "ignored", as by rclone 1.75; "rejected" with 501, as by Backblaze B2;
    # or "quotes refused", as by Ceph, which answers 412 to every quoted ETag
    conditions: str = "enforced"
    write_gap_s: float = 0.0  # between two writes of an object, as on GCS and R2
    throttle_times: int = 0  # how often each request that writes a rank's file is refused
    throttle_status: int = 503
    parts_at_once: int = 0  # further parts are refused
    part_s: float = 0.0  # how long an accepted part takes
    needs_keys: bool = False  # False: anybody may read and write
    denies_writes: str = ""  # with this reason in <Details>, as GCS gives it
    clock_ahead_s: float = 0.0
    range_status: int = 206  # rclone 1.75 sends 200
    refuse: Callable[[Request], tuple[int, str] | None] = lambda request: None

    port: int = 0
    objects: dict[str, Stored] = field(default_factory=dict)
    uploads: dict[str, dict[int, bytes]] = field(default_factory=dict)  # incomplete, by their id
    too_soon: list[str] = field(default_factory=list)  # the keys of writes within ``write_gap_s``
    counts: Counter = field(default_factory=Counter)  # methods, "throttled" and "accepted part"

    def __post_init__(self):
        self._lock = threading.Lock()
        self._written_s = {}
        self._tries = Counter()
        self._upload_ids = itertools.count()
        self._parts_now = 0

    def uri(self, prefix: str = "run", start: str = "s3://") -> str:
        return f"{start}bucket/{prefix}?scheme=http&endpoint_override=127.0.0.1:{self.port}"

    def answer(self, request: Request) -> tuple:
        """The status, the body, and any headers."""
        with self._lock:
            self.counts[request.method] += 1
            if refused := self.refuse(request) or self._refusal(request):
                return refused
            if not request.is_part:
                return self._act(request)
            self._parts_now += 1
        time.sleep(self.part_s)
        with self._lock:
            self._parts_now -= 1
            return self._act(request)

    def _refusal(self, request):
        if self.needs_keys and not request.headers["Authorization"]:
            return refusal(403, "AccessDenied")
        if self.denies_writes and request.method not in ("GET", "HEAD"):
            return refusal(403, "AccessDenied", self.denies_writes)
        is_throttled = request.is_part and 0 < self.parts_at_once <= self._parts_now
        if ".seg" in request.key and request.method in ("PUT", "POST"):
            which = request.key, *request.query.items()
            self._tries[which] += 1
            is_throttled |= self._tries[which] <= self.throttle_times
        if is_throttled:
            self.counts["throttled"] += 1
            return refusal(self.throttle_status, "SlowDown")
        if request.changes_object:
            now = time.monotonic()
            if now < self._written_s.get(request.key, -1e9) + self.write_gap_s:
                self.too_soon.append(request.key)
                return refusal(429, "SlowDown")
            self._written_s[request.key] = now
        return self._failed_condition(request)

    def _failed_condition(self, request):
        wanted = request.headers["If-Match"]
        creates = request.headers["If-None-Match"]
        if not (wanted or creates) or self.conditions == "ignored":
            return None
        if self.conditions == "rejected":
            return refusal(501, "NotImplemented")
        old = self.objects.get(request.key)
        is_refused = wanted and self.conditions == "quotes refused" and wanted.startswith('"')
        is_stale = wanted and not (old and wanted.strip('"') == old.tag)
        if is_refused or is_stale or (creates and old):
            return refusal(412, "PreconditionFailed")
        return None

    def _act(self, request):
        if "list-type" in request.query:
            return self._list(request.query.get("prefix", ""))
        if "uploads" in request.query:
            upload_id = f"up+{next(self._upload_ids)}/="  # a URL has to encode it
            self.uploads[upload_id] = {}
            return 200, f"<Result><UploadId>{upload_id}</UploadId></Result>"
        if "uploadId" in request.query:
            return self._in_upload(request, request.query["uploadId"])
        if request.method == "PUT":
            return self._store(request.key, request.body)
        if request.method == "DELETE":
            self.objects.pop(request.key, None)
            return 204, ""
        return self._read(request)

    def _list(self, prefix):
        rows = (
            f"<Contents><Key>{key}</Key><Size>{len(stored.content)}</Size>"
            "<LastModified>2020-01-01T00:00:00Z</LastModified></Contents>"
            for key, stored in sorted(self.objects.items())
            if key.startswith(prefix)
        )
        return 200, f"<ListBucketResult>{''.join(rows)}</ListBucketResult>"

    def _in_upload(self, request, upload_id):
        if upload_id not in self.uploads:
            return refusal(404, "NoSuchUpload")
        if request.is_part:
            self.counts["accepted part"] += 1
            self.uploads[upload_id][int(request.query["partNumber"])] = request.body
            return 200, "", ("ETag", '"part"')
        parts = self.uploads.pop(upload_id)
        if request.method == "DELETE":
            return 204, ""
        return self._store(request.key, b"".join(part for _, part in sorted(parts.items())))

    def _store(self, key, content):
        tag = hashlib.md5(content).hexdigest()
        self.objects[key] = Stored(content, tag, time.time() + self.clock_ahead_s)
        return 200, f"<Result><ETag>{tag}</ETag></Result>", ("ETag", f'"{tag}"')

    def _read(self, request):
        if (stored := self.objects.get(request.key)) is None:
            return refusal(404, "NoSuchKey")
        modified = formatdate(stored.modified_s, usegmt=True)
        headers = ("ETag", f'"{stored.tag}"'), ("Last-Modified", modified)
        if not (span := request.headers["Range"]):
            return 200, stored.content, *headers
        first, last = map(int, span.removeprefix("bytes=").split("-"))
        where = "Content-Range", f"bytes {first}-{last}/{len(stored.content)}"
        return self.range_status, stored.content[first : last + 1], where, *headers


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def respond(self):
        self.close_connection = True  # an idle connection would keep its thread
        url = urlsplit(self.path)
        length = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(length)
        if len(body) < length:
            return
        key = unquote(url.path).removeprefix("/bucket").lstrip("/")
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        request = Request(self.command, key, query, self.headers, body)
        status, content, *headers = self.server.store.answer(request)
        content = content.encode() if isinstance(content, str) else content
        self.send_response_only(status)
        for header in (*headers, ("Content-Length", len(content)), ("Connection", "close")):
            self.send_header(*header)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(content)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = respond


class _Server(ThreadingHTTPServer):
    request_queue_size = 256

    def handle_error(self, request, client_address) -> None:
        if not isinstance(sys.exception(), ConnectionError):  # clients cancel their requests
            super().handle_error(request, client_address)


@contextmanager
def mock_store(tls: ssl.SSLContext | None = None, **switches) -> Iterator[MockStore]:
    with _Server(("127.0.0.1", 0), _Handler) as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        server.store = MockStore(port=server.server_port, **switches)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server.store
        finally:
            server.shutdown()
            thread.join()

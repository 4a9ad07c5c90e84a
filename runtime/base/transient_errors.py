"""Recognizes errors that can pass by themselves, as during an outage of a server or a file system.

Those are connection errors, timeouts, HTTP 408, 429 and 5xx, ESTALE and EIO.  Types are known by
name, so no library is imported.  A DataLoader passes its worker's error on as the text of a
traceback, which is read like the chain of exceptions that it describes.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from ftrain.comms.protocol.error_classes import SCRIPT_TYPES, WORKER_ERROR, ErrorClass, classify

# A traceback's text has no base classes, so the usual subclasses are listed too.
_TRANSIENT_TYPES = frozenset(
    (
        *("ConnectionError", "ConnectionRefusedError", "ConnectionResetError"),
        *("ConnectionAbortedError", "TimeoutError", "gaierror", "SSLEOFError"),
        *("RemoteDisconnected", "IncompleteRead", "ContentTooShortError"),  # http.client, urllib
        *("Timeout", "ConnectTimeout", "ReadTimeout", "ChunkedEncodingError"),  # requests
        *("NewConnectionError", "ConnectTimeoutError", "ReadTimeoutError"),  # urllib3
        *("TimeoutException", "WriteTimeout", "PoolTimeout", "ConnectError"),  # httpx
        *("ClientConnectionError", "ClientConnectorError", "ClientOSError"),  # aiohttp
        *("ServerDisconnectedError", "ServerTimeoutError", "ClientPayloadError"),
        *("ConnectionTimeoutError", "SocketTimeoutError", "FSTimeoutError"),
        *("EndpointConnectionError", "ConnectionClosedError"),  # botocore
    )
)
# Other libraries use these names for damaged data.
_TRANSIENT_IN_PACKAGE = re.compile(
    r"(?:httpx|httpcore)\d*\.(?:\w+\.)*(?:ReadError|WriteError|RemoteProtocolError)"
    r"|urllib3\.exceptions\.ProtocolError"
)
# Subclasses or causes of the types above, which say that a peer is gone or a setting is wrong.
_LASTING_TYPES = frozenset(
    ("FtrainError", "BrokenPipeError", "SSLCertVerificationError", "OfflineModeIsEnabled")
)
_ERRNOS = (
    *(errno.EIO, errno.ESTALE, errno.ETIMEDOUT, errno.ECONNREFUSED, errno.ECONNRESET),
    *(errno.ECONNABORTED, errno.ENOTCONN, errno.ENETDOWN, errno.ENETUNREACH, errno.ENETRESET),
    *(errno.EHOSTDOWN, errno.EHOSTUNREACH),
)
_ERRNO = re.compile(r"(?:\[[Ee]rrno |\(os error )(\d+)[\])]")  # Python and Arrow; Rust
_HTTP_STATUS = re.compile(
    r"HTTP Error (\d{3})\b"  # urllib
    r"|\b(\d{3}) (?:Client|Server) Error\b"  # requests
    r"|(?:Client|Server) error '(\d{3}) "  # httpx
    r"|\b(\d{3}), message=.*, url="  # aiohttp
    r"|too many (\d{3}) error responses"  # urllib3
    r"|An error occurred \((\d{3})\) when calling"  # botocore
    r"|AWS Error \w+ \(HTTP status (\d{3})\)"  # Arrow
    r"|Server returned non-2xx status code: (\d{3})\b"  # obstore
)
_TRANSIENT_MESSAGE = re.compile(
    r"DataLoader timed out after"
    # S3's names for those statuses, from botocore and from Arrow
    r"|An error occurred \((?:SlowDown|ServiceUnavailable|InternalError|RequestTimeout"
    r"|TooManyRequests(?:Exception)?|Throttling(?:Exception)?|RequestLimitExceeded)\)"
    r"|AWS Error (?:NETWORK_CONNECTION|SLOW_DOWN|SERVICE_UNAVAILABLE|INTERNAL_FAILURE"
    r"|THROTTLING|REQUEST_TIMEOUT)"
    # obstore, unless the cause is in the settings for TLS
    r"|(?s:\A(?!.*Invalid(?:Certificate|ContentType)).*"
    r"HTTP error: (?:error sending request|request or response body error|error decoding response))"
    # WebDataset's pipe from curl.  Its exit code 22 is the same for 404 and 503.
    r"|\A\(\(\[?['\"]curl\b[^|]*: exit (?:6|7|18|28|52|55|56) \(read\)"
)
_DEAD_WORKER = "DataLoader worker (pid"  # its connection to the rank breaks too
_TRACEBACK = "Traceback (most recent call last):\n"
_CAUSE = "\nThe above exception was the direct cause of the following exception:\n"
_CONTEXT = "\nDuring handling of the above exception, another exception occurred:\n"
_JOINT = re.compile(f"({_CAUSE}|{_CONTEXT})")
_TYPE_LINE = re.compile(r"^([A-Za-z_][\w.<>]*)(?:: |$)", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Raised:
    """One exception of a chain."""

    types: tuple[str, ...]  # its class and the known base classes, with their modules
    message: str
    explicit: bool = False  # it names the next one of the chain as its cause

    @property
    def names(self) -> list[str]:
        """The names of ``types`` without their modules."""
        return [one.rpartition(".")[2] for one in self.types]


def is_transient(chain: Sequence[Raised]) -> bool:
    """Whether an error can pass.  ``chain`` has it first, and then what led to it."""
    found = False
    for raised in _causes(list(_unwrapped(chain))):
        if "StoreUnreachableError" in raised.names:  # in a restore from checkpoint.remote
            return True
        if (status := _http_status(raised)) is not None:
            return found or status in (408, 429) or 500 <= status < 600
        # A broken pipe is a connection error only if a network client says so.
        if "BrokenPipeError" in raised.names:
            return found
        if _LASTING_TYPES.intersection(raised.names) or raised.message.startswith(_DEAD_WORKER):
            return False
        found = found or _can_pass(raised)
    return found


def _can_pass(raised: Raised) -> bool:
    if _TRANSIENT_TYPES.intersection(raised.names) or _TRANSIENT_MESSAGE.search(raised.message):
        return True
    if any(map(_TRANSIENT_IN_PACKAGE.fullmatch, raised.types)):
        return True
    return any(int(number) in _ERRNOS for number in _ERRNO.findall(raised.message))


def _http_status(raised: Raised) -> int | None:
    found = _HTTP_STATUS.search(raised.message)
    return int(found[found.lastindex or 0]) if found else None


def _causes(chain: Sequence[Raised]) -> Iterator[Raised]:
    """The chain, up to a bug or a lost peer that has merely happened in an ``except`` block."""
    for raised, inner in zip(chain, [*chain[1:], None], strict=False):
        yield raised
        if inner is None or raised.explicit or (inner.message and inner.message in raised.message):
            continue
        name = raised.names[0]
        if name in SCRIPT_TYPES or classify(f"{name}: {raised.message}") is ErrorClass.PEER:
            return


def _unwrapped(chain: Sequence[Raised]) -> Iterator[Raised]:
    """The chain, with the worker's own exceptions in the place of a DataLoader's copy."""
    for raised in chain:
        if not (WORKER_ERROR.search(raised.message) and (inner := _parse(raised.message))):
            yield raised
            continue
        # The copy has the original's class, and so its base classes, if torch could construct it.
        first = inner[0]
        if first.names[0] == raised.names[0]:
            inner[0] = Raised(raised.types, first.message, first.explicit)
        yield from inner
        return


def _parse(message: str) -> list[Raised]:
    """The exceptions in the traceback that a DataLoader quotes, from the last one raised."""
    parts = _JOINT.split(message.partition("\nOriginal ")[2])
    chain = []
    for joint, part in zip(["", *parts[1::2]], parts[::2], strict=True):
        text = part.rpartition(_TRACEBACK)[2]
        if found := _TYPE_LINE.search(text):
            chain.append(Raised((found[1],), text[found.end() :].strip(), joint == _CAUSE))
    return chain[::-1]

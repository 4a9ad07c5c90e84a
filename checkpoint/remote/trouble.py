"""Translates an object store's failures into typed errors, and retries requests."""

from __future__ import annotations

import errno
import random
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

from ftrain.checkpoint.remote.protocol.limits import Limits
from ftrain.comms.errors import (
    FtrainError,
    ObjectStoreError,
    StoreFullError,
    StoreMissingError,
    StoreRefusedError,
    StoreUnreachableError,
)

_T = TypeVar("_T")
DETAILS = "; details: "  # what follows has the user's own names, so it decides no error's type
_DETAIL_CHARACTERS_MAX = 400
_RANDOM = random.SystemRandom()  # a rank's own random numbers must not change

# By the messages of backends/responses.py and of pyarrow, in this order.
_WRONG_REGION = re.compile(
    r"HTTP status 301|PermanentRedirect|AuthorizationHeaderMalformed|IllegalLocationConstraint"
)
_MISSING = re.compile(r"NoSuchBucket|InvalidBucketName|ContainerNotFound")
_FULL = re.compile(r"quota|InsufficientStorage|StorageFull|HTTP status 507|No space left", re.I)
_REFUSED = re.compile(
    r"HTTP status 40[13]|AccessControlException"
    r"|ExpiredToken|InvalidToken|TokenRefreshRequired"  # S3 sends these with HTTP status 400
    r"|UnsupportedAlgorithm"  # what rclone's server says to a request without a signature
)
_UNREACHABLE = re.compile(
    r"network error|RequestTimeout|timed out|Connection refused|ConnectException"
    r"|UnknownHostException",
    re.I,
)
_BUSY = re.compile(r"SlowDown|InternalError|HTTP status (409|429|5\d\d)")
_NO_CREDENTIALS = "no credentials: "
_NO_SCOPE = re.compile(r"Provided scope.* not authorized")  # Compute Engine's default only reads
_THROTTLED = "HTTP status 429"  # its message may speak of a quota
_CREDENTIALS = {
    "s3": "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    **dict.fromkeys(("gs", "gcs"), "GOOGLE_APPLICATION_CREDENTIALS"),
    **dict.fromkeys(("az", "abfs", "abfss"), "AZURE_STORAGE_ACCOUNT_KEY, or a managed identity"),
}
_PLAIN_HTTP = "InvalidContentType"  # what TLS says when the answer is none of its own
_NO_HADOOP = re.compile(r"Unable to load lib(jvm|hdfs)")
_FULL_NUMBERS = frozenset({errno.ENOSPC, errno.EDQUOT})
_REFUSED_NUMBERS = frozenset({errno.EACCES, errno.EPERM, errno.EROFS})


class WrongRegionError(StoreMissingError):
    """The bucket is in another region than the one that was asked."""


class NoCredentialsError(StoreRefusedError):
    """No credentials were found.  It is retried, because their service may be down for a moment."""


@contextmanager
def explained(place: str) -> Iterator[None]:
    """Turn a backend's OSError into an :class:`ObjectStoreError` of the right kind."""
    try:
        yield
    except FtrainError:
        raise
    except OSError as error:
        raise translate_error(place, error) from error


def translate_error(place: str, error: BaseException) -> ObjectStoreError:
    """What ``error`` means and what to do; ``place`` is the URI without anything secret."""
    text, _, details = str(error).partition(DETAILS)
    number = error.errno if isinstance(error, OSError) else None
    detail = error_detail(error)
    if _NO_CREDENTIALS in text:
        return NoCredentialsError(f"{place} can't be used ({detail}): {give_access(place)}")
    if _WRONG_REGION.search(text):
        return WrongRegionError(
            f"the bucket of {place} is in another region ({detail}): name it in the URI, as in"
            " ?region=eu-west-1, or set AWS_REGION"
        )
    if _MISSING.search(text):
        return StoreMissingError(
            f"the bucket of {place} does not exist ({detail}): make it, or correct the URI"
        )
    if number in _FULL_NUMBERS or (_FULL.search(text) and _THROTTLED not in text):
        return StoreFullError(f"{place} is full ({detail}): make room there, or raise its quota")
    if number in _REFUSED_NUMBERS or _REFUSED.search(text):
        advice = give_access(place)
        if _NO_SCOPE.search(details):
            advice = "give the machine the access scope storage-rw or cloud-platform"
        return StoreRefusedError(f"{place} refuses access ({detail}): {advice}")
    if _UNREACHABLE.search(text):
        advice = "look at the network, and at the URI's endpoint"
        if place.startswith("s3:"):
            advice += " or AWS_ENDPOINT_URL"
        if _PLAIN_HTTP in text:
            advice = "if it has no TLS, write scheme=http into the URI"
        elif "InvalidCertificate" in text:
            advice = "name the certificate of the server's CA in SSL_CERT_FILE"
        elif place.startswith("file:"):
            advice = "check the mount"
        return StoreUnreachableError(f"{place} can't be reached ({detail}): {advice}")
    if _BUSY.search(text):
        return StoreUnreachableError(f"{place} can't serve now ({detail}): try again later")
    advice = "look at the store and at the URI"
    if "Object Lock" in text:
        advice = "set AWS_CHECKSUM_ALGORITHM=sha256"
    elif _NO_HADOOP.search(text):
        advice = "install Java and Hadoop's libhdfs, and set JAVA_HOME, HADOOP_HOME and CLASSPATH"
    return ObjectStoreError(f"{place} can't be used ({detail}): {advice}")


def give_access(place: str) -> str:
    """What to do when it is refused."""
    scheme = place.partition(":")[0]
    if scheme == "file":
        return "whoever runs this has to be allowed to list, read, write and delete there"
    where = f" ({_CREDENTIALS[scheme]})" if scheme in _CREDENTIALS else ""
    return (
        "give credentials that may list, read, write and delete there, where the store's own tools "
        f"look for them{where}"
    )


def error_detail(error: BaseException) -> str:
    """The telling part of a message, in one line."""
    text = str(error)
    if isinstance(error, OSError) and error.strerror:
        text = error.strerror
    lines = text.strip().splitlines() or [type(error).__name__]
    return lines[0][:_DETAIL_CHARACTERS_MAX].rstrip(" .")


def backoff_s(attempt: int, first_s: float, longest_s: float) -> float:
    """The pause after a failed attempt, counted from 1.  It doubles each time, up to a limit.

    It is shortened at random, so that processes that fail together do not come back together.
    """
    return min(longest_s, first_s * 2.0 ** (attempt - 1)) * _RANDOM.uniform(0.5, 1)


class Retrying:
    """Does operations again that failed for a reason that may pass; each failure is told.

    Thread-safe.
    """

    def __init__(self, limits: Limits, tell: Callable[[str], None]) -> None:
        self._limits = limits
        self._tell = tell
        self._never = threading.Event()

    def run(self, what: str, action: Callable[[], _T]) -> _T:
        """Retry ``action``, named by ``what`` ("reading x"); raises the last ObjectStoreError."""
        attempts = self._limits.attempts
        for attempt in range(1, attempts + 1):
            try:
                return action()
            except ObjectStoreError as error:
                may_pass = error.transient or isinstance(error, NoCredentialsError)
                if attempt == attempts or not may_pass:
                    raise
                pause_s = backoff_s(attempt, self._limits.pause_s, self._limits.pause_s_max)
                self._tell(
                    f"{what} failed, attempt {attempt} of {attempts}, again in {pause_s:.1f} s: "
                    f"{error}"
                )
            self._never.wait(pause_s)
        raise AssertionError("the last attempt returns or raises")

"""The two S3 requests that obstore can't make."""

from __future__ import annotations

import re
import ssl
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from http import HTTPStatus
from http.client import HTTPException
from typing import Any
from urllib.error import HTTPError

from ftrain.checkpoint.remote.backends.options import StoreSettings
from ftrain.checkpoint.remote.backends.responses import parse_error

_REGION = re.compile(r"[a-z0-9-]{1,63}")
_ERROR_BYTES_MAX = 4096


def ask_region(store: StoreSettings, timeout_s: float) -> str:
    """The bucket's region, or "".  S3 names it even in a refusal, but obstore hides headers."""
    request = urllib.request.Request(store.endpoint, method="HEAD")
    with _response(store, request, timeout_s) as response:
        region = str(response.headers.get("x-amz-bucket-region", ""))
    return region if _REGION.fullmatch(region) else ""


def read_range(store: StoreSettings, url: str, offset: int, nbytes: int, timeout_s: float) -> bytes:
    """Read from a server, such as rclone 1.75, that sends a range with status 200, not 206."""
    request = urllib.request.Request(
        url, headers={"Range": f"bytes={offset}-{offset + nbytes - 1}"}
    )
    with _response(store, request, timeout_s) as response:
        whole = offset == 0 and response.headers.get("Content-Length") == str(nbytes)
        ranged = response.headers.get("Content-Range", "").startswith(f"bytes {offset}-")
        failed = response.status >= HTTPStatus.MULTIPLE_CHOICES
        if not failed and (whole or ranged):
            return bytes(response.read())
        body = response.read(_ERROR_BYTES_MAX).decode(errors="replace")
    if failed:
        raise parse_error(f"status code: {response.status} {body}")
    raise OSError("the server does not support ranged reads")


@contextmanager
def _response(
    store: StoreSettings, request: urllib.request.Request, timeout_s: float
) -> Iterator[Any]:
    context = _tls_context(store.client_options.get("root_certificate"))
    try:
        try:
            response = urllib.request.urlopen(request, timeout=timeout_s, context=context)
        except HTTPError as refusal:
            response = refusal
        with response:
            yield response
    except (OSError, HTTPException) as error:
        raise OSError(f"network error: {error}") from error


@cache
def _tls_context(certificates: str | None) -> ssl.SSLContext:
    context = ssl.create_default_context(cadata=certificates)
    # Python would refuse a private CA without a key usage, which the store's other client accepts.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context

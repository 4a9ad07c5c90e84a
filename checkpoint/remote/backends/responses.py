"""Extracts the server's response from obstore's exceptions, which carry it only as text.

The rest of that text is dropped.  It has URLs, which may hold a secret or look like an error code.
"""

from __future__ import annotations

import html
import re
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus

from ftrain.checkpoint.remote.backends.library import obstore
from ftrain.checkpoint.remote.trouble import DETAILS

_METHOD = re.compile(r"Error performing ([A-Z]+) ")
_STATUS = re.compile(r"(?:status code: |\(code: )(\d{3})")  # the latter is from Azure's batches
_CODE = re.compile(r"<Code>(\w+)</Code>")
_MESSAGE = re.compile(r"<Message>([^<\n]+)")
_DETAILS = re.compile(r"<Details>([^<\n]+)")  # where GCS gives the reason
_CAUSE = re.compile(
    r'(?:message|error): "([^"]+)"|\b(InvalidCertificate\(\s*\w+|InvalidContentType)'
)
_URL = re.compile(r"https?://\S+")
_NO_BUCKET = frozenset({"NoSuchBucket", "ContainerNotFound"})


class RequestError(OSError):
    """A failed request.  ``status`` is 0 if there was no response."""

    method = ""
    status = 0
    code = ""

    @property
    def throttled(self) -> bool:
        """Whether the store asks for fewer requests."""
        return self.status in (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE)


class MissingObjectError(RequestError, FileNotFoundError):
    """The server has no such object."""


@contextmanager
def parsed_errors() -> Iterator[None]:
    """Turn obstore's exceptions into :class:`RequestError`."""
    try:
        yield
    except RequestError:
        raise
    except (obstore().exceptions.BaseError, FileNotFoundError) as error:
        raise parse_error(str(error)) from None


def parse_error(text: str) -> RequestError:
    """The error for a text with a status code and an XML body, or with a network failure."""
    summary, _, debug = text.partition("\n\nDebug source:")
    status = int(_find(_STATUS, summary) or 0)
    if "redirect without LOCATION" in summary:
        status = HTTPStatus.MOVED_PERMANENTLY.value
    code = _find(_CODE, summary)
    if status or code:
        words = code, f"HTTP status {status or 200}", _find(_MESSAGE, summary)
        detail = ", ".join(filter(None, words))
        if details := _find(_DETAILS, summary):
            detail = f"{detail.rstrip('.')}{DETAILS}{html.unescape(details)}"
    elif "HTTP error" in summary:
        detail = f"network error: {_network_cause(summary, debug)}"
    else:
        detail = summary
    if "Error performing token request" in summary:  # to Azure's identity service, not the store
        denied = status in (HTTPStatus.BAD_REQUEST, HTTPStatus.UNAUTHORIZED, HTTPStatus.NOT_FOUND)
        reason = "no credentials" if denied else "no key is set, and asking for a token failed"
        return RequestError(f"{reason}: {_URL.sub('…', detail)}")
    missing = status == HTTPStatus.NOT_FOUND and code not in _NO_BUCKET
    error = (MissingObjectError if missing else RequestError)(_URL.sub("…", detail))
    error.method = _find(_METHOD, summary)
    error.status = status
    error.code = code
    return error


def _network_cause(summary: str, debug: str) -> str:
    if "kind: Timeout" in debug or "TimedOut" in debug:
        return "timed out"
    if found := _CAUSE.search(debug):
        return found[1] or re.sub(r"\(\s*", " ", found[2])
    return summary.rpartition("HTTP error: ")[2]


def _find(pattern: re.Pattern[str], text: str) -> str:
    found = pattern.search(text)
    return found[1] if found else ""

"""``gs://`` URIs, with pyarrow's options and Google's application default credentials."""

from __future__ import annotations

import math
import warnings
from datetime import UTC, timedelta
from typing import Any
from urllib.parse import urlsplit

from ftrain.checkpoint.remote.backends.options import (
    StoreSettings,
    bucket_of,
    endpoint_override,
    uri_options,
)
from ftrain.checkpoint.remote.backends.timeouts import within
from ftrain.checkpoint.remote.filesystems import place_name
from ftrain.checkpoint.remote.protocol.limits import Limits
from ftrain.comms.errors import ConfigError

_RETRY_LIMIT = "retry_limit_seconds"
_FOR_NEW_BUCKETS = ("location", "project_id")  # accepted, but ftrain creates no buckets
_SCOPES = ("https://www.googleapis.com/auth/cloud-platform",)


def settings(uri: str, limits: Limits) -> StoreSettings:
    """The store for a URI."""
    options = uri_options(uri, (_RETRY_LIMIT, *_FOR_NEW_BUCKETS))
    parts = urlsplit(uri)
    if parts.password or parts.username not in (None, "", "anonymous"):
        raise ConfigError(
            f"{place_name(uri)}: the only user in a gs:// URI is 'anonymous': set"
            " GOOGLE_APPLICATION_CREDENTIALS instead"
        )
    retry_s = _seconds(uri, options[_RETRY_LIMIT]) if _RETRY_LIMIT in options else None
    endpoint = endpoint_override(options) or "https://storage.googleapis.com"
    anonymous = bool(parts.username)
    config = {"bucket": bucket_of(uri), "base_url": endpoint, "skip_signature": anonymous}
    # Always a provider: without one, obstore would look for credentials by itself.
    provider = _no_token if anonymous else _Tokens(limits)
    provider()  # fails here with its own message
    return StoreSettings("GCSStore", config, endpoint, provider, retry_timeout_s=retry_s)


def _seconds(uri: str, text: str) -> float:
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not 0 < seconds < timedelta.max.total_seconds():
        raise ConfigError(f"{place_name(uri)}: {_RETRY_LIMIT} is a positive number, not '{text}'")
    return seconds


def _no_token() -> dict[str, Any]:
    return {"token": "", "expires_at": None}


class _Tokens:
    """Provides obstore with google-auth's tokens.  obstore alone lacks federated identities."""

    refresh_threshold = timedelta(minutes=3)  # by then google-auth calls the token invalid

    def __init__(self, limits: Limits) -> None:
        self._timeout_s = limits.connect_timeout_s + limits.request_timeout_s
        self._found: Any = None

    def __call__(self) -> dict[str, Any]:
        return within(self._timeout_s, "getting Google credentials", self._read)

    def _read(self) -> dict[str, Any]:
        import google.auth
        from google.auth.exceptions import GoogleAuthError, TransportError
        from google.auth.transport.requests import Request

        try:
            if self._found is None:
                # Storage needs no quota project.
                warnings.filterwarnings("ignore", "Your application has authenticated using end")
                self._found, _ = google.auth.default(_SCOPES)
            if not self._found.valid:
                self._found.refresh(Request())
        except GoogleAuthError as error:
            lost = any(isinstance(cause, TransportError) for cause in (error, error.__cause__))
            kind = "network error" if lost or error.retryable else "no credentials"
            raise OSError(f"{kind}: {error}") from error
        expiry = self._found.expiry
        return {"token": self._found.token, "expires_at": expiry and expiry.replace(tzinfo=UTC)}
